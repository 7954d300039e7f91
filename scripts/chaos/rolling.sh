#!/usr/bin/env bash
# Runs the rolling procedures on three nodes under load, waiting only for /ready?in-sync=1 between nodes. Fails if the
# producer or the consumer group sees an error, or if an acknowledged record is lost, duplicated or reordered.
# Usage: scripts/chaos/rolling.sh [PROCEDURE...]   (default: restart replace-disks)
#   restart        stop and start each node
#   replace-disks  empty each node's disk, with controller.auto.replace.disk
#   upgrade        start with the older build, upgrade two nodes, kill one and roll it back, upgrade all, then finalize.
#                  The load also has transactions and a compacted topic
# Environment:
#   BROKER        the binary under test (builds and uses the release build)
#   OLD           for `upgrade`: the binary of the previous release. Without it, BROKER is upgraded to NEXT
#   NEXT          for `upgrade` without OLD: a test build, which has a next version (builds one with the feature `sim`)
#   NEW_FLAGS     for `upgrade`: flags that only the newer build gets
#   MIN_LEVEL     for `upgrade`: the lowest corelog.version that the finalized cluster may have (1)
#   MIXED_TEST    for `upgrade`: a shell command to run while the cluster has both builds, such as a fault test. It can
#                 control the cluster with scripts/cluster.sh
#   CLUSTER_PORT, CLUSTER_FLAGS, CLUSTER_NET  as in cluster.sh
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
[ $# -gt 0 ] || set -- restart replace-disks
build_broker
if [[ " $* " == *" upgrade "* && -z "${OLD:-}" && -z "${NEXT:-}" ]]; then
  (cd "$ROOT" && CARGO_TARGET_DIR=$TARGET/next cargo build --release --quiet -p corelog --features engine/sim)
  NEXT=$TARGET/next/release/corelog
fi
export OLD=${OLD:-} CLUSTER_PORT=${CLUSTER_PORT:-27000}
export CLUSTER_FLAGS=${CLUSTER_FLAGS:---memory 512MiB --journal 64MiB}
trap '"$ROOT/scripts/cluster.sh" wipe' EXIT
for procedure in "$@"; do
  builds=()
  if [[ $procedure == upgrade && -z $OLD ]]; then
    # Each build takes the highest version that it has.
    builds=(OLD="$BROKER" BROKER="$NEXT" CLUSTER_SET=corelog.version.max=255)
  fi
  env "${builds[@]}" "$PYTHON" -B "$ROOT/scripts/chaos/rolling.py" "$procedure"
  "$ROOT/scripts/cluster.sh" wipe
done
