#!/usr/bin/env bash
# Checks tiered storage against a real S3 server, MinIO: upload, eviction, reads, an outage, wrong credentials, and a
# restore after the loss of the disk. Installs MinIO from conda-forge with micromamba unless `minio` is on the PATH.
#   BROKER  broker binary (the release build)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/minio.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release
exec "$PYTHON" "$ROOT/scripts/check/tiered_store.py" "$BROKER" minio
