#!/usr/bin/env bash
# Runs the rolling procedures on three nodes under load, waiting only for /ready?in-sync=1 between nodes. Fails if the
# producer or the consumer group sees an error, or if an acknowledged record is lost, duplicated or reordered.
# Usage: scripts/chaos/rolling.sh [PROCEDURE...]   (default: restart replace-disks)
#   restart        stop and start each node
#   replace-disks  empty each node's disk, with controller.auto.replace.disk
# Environment:
#   BROKER        the binary under test (builds and uses the release build)
#   CLUSTER_PORT, CLUSTER_FLAGS, CLUSTER_NET  as in cluster.sh
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
[ $# -gt 0 ] || set -- restart replace-disks
build_broker
export CLUSTER_PORT=${CLUSTER_PORT:-27000}
export CLUSTER_FLAGS=${CLUSTER_FLAGS:---memory 512MiB --journal 64MiB}
trap '"$ROOT/scripts/cluster.sh" wipe' EXIT
for procedure in "$@"; do
  "$PYTHON" -B "$ROOT/scripts/chaos/rolling.py" "$procedure"
  "$ROOT/scripts/cluster.sh" wipe
done
