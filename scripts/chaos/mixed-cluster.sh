#!/usr/bin/env bash
# Upgrades three nodes of the release 0.3.0 under load, as server/docs/upgrading.md describes. Kills nodes of both
# releases, rolls back, finalizes, and restores three copies of the bucket. mixed-cluster/run.py has the steps.
# The load has relaxed topics, transactions, tiering, mirrors and schemas. A reassignment runs through each phase.
# Fails if a record is lost, repeated or reordered, if an application sees an error, if access changes, or if a feature
# is idle on a node. Installs MinIO with micromamba unless `minio` is on the PATH. A failure keeps the logs and the data.
#   BROKER        the binary under test (builds and uses the release build)
#   BROKER_0_3_0  the binary of that release (built once from this repository's history)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/minio.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
use_release 0.3.0
exec "$PYTHON" -u "$ROOT/scripts/chaos/mixed-cluster/run.py"
