# Puts the S3 server MinIO on the PATH. Needs ROOT.
source "$ROOT/scripts/lib/conda.sh"
install_from_conda minio minio-server
