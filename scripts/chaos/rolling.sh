#!/usr/bin/env bash
# Runs the rolling procedures on three nodes under load, waiting only for /ready?in-sync=1 between nodes. Fails if the
# producer or the consumer group sees an error, or if an acknowledged record is lost, duplicated or reordered.
# Usage: scripts/chaos/rolling.sh [PROCEDURE...]   (default: restart replace-disks)
#   restart        stop and start each node
#   replace-disks  empty each node's disk, with controller.auto.replace.disk
#   upgrade        start with the previous build, upgrade two nodes, roll one back, upgrade all, then finalize
# Environment:
#   BROKER        the binary under test (builds and uses the release build)
#   OLD           for `upgrade`: the previous binary
#   OLD_REVISION  for `upgrade` without OLD: the git revision to build. The default is the last commit before
#                 Version::LATEST was raised
#   MIXED_TEST    for `upgrade`: a shell command to run while the cluster has both builds, such as a fault test. It can
#                 control the cluster with scripts/cluster.sh
#   CLUSTER_PORT, CLUSTER_FLAGS, CLUSTER_NET  as in cluster.sh
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
TARGET=$(cd "$ROOT" && realpath -m "${CARGO_TARGET_DIR:-target}")
[ $# -gt 0 ] || set -- restart replace-disks
[ -n "${BROKER:-}" ] || (cd "$ROOT" && cargo build --release --quiet)
if [[ " $* " == *" upgrade "* && -z "${OLD:-}" ]]; then
  revision=${OLD_REVISION:-$(git -C "$ROOT" log -1 --format=%H -G'const LATEST: Version' -- engine/src/version.rs)^}
  source=$TARGET/previous/$(git -C "$ROOT" rev-parse --short "$revision")
  mkdir -p "$source"
  git -C "$ROOT" archive "$revision" | tar -x -C "$source"
  (cd "$source" && CARGO_TARGET_DIR=$source/target cargo build --release --quiet)
  OLD=$source/target/release/corelog
fi
export OLD=${OLD:-} BROKER=${BROKER:-$TARGET/release/corelog} CLUSTER_PORT=${CLUSTER_PORT:-27000}
export CLUSTER_FLAGS=${CLUSTER_FLAGS:---memory 512MiB --journal 64MiB}
trap '"$ROOT/scripts/cluster.sh" wipe' EXIT
for procedure in "$@"; do
  "$PYTHON" -B "$ROOT/scripts/chaos/rolling.py" "$procedure"
  "$ROOT/scripts/cluster.sh" wipe
done
