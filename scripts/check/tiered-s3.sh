#!/usr/bin/env bash
# Checks tiered storage against a real S3 server, MinIO: upload, eviction, reads, an outage, wrong credentials, and a
# restore after the loss of the disk. Installs MinIO from conda-forge with micromamba unless `minio` is on the PATH.
#   BROKER  broker binary (the release build)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
if ! command -v minio >/dev/null; then
  prefix=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-minio
  [ -x "$prefix/bin/minio" ] || micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge minio-server
  PATH=$PATH:$prefix/bin
fi
exec "$PYTHON" "$ROOT/scripts/check/tiered-s3.py" "${BROKER:-${CARGO_TARGET_DIR:-$ROOT/target}/release/corelog}"
