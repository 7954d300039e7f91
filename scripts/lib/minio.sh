# Puts the S3 server MinIO on the PATH. Installs it from conda-forge with micromamba if it is not there.
if ! command -v minio >/dev/null; then
  MINIO_PREFIX=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-minio
  [ -x "$MINIO_PREFIX/bin/minio" ] || micromamba create --yes --quiet --prefix "$MINIO_PREFIX" --channel conda-forge minio-server
  PATH=$PATH:$MINIO_PREFIX/bin
fi
