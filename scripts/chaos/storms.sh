#!/usr/bin/env bash
# Checks that many connections at once do not disturb the quorum of three nodes. Runs in its own network namespace,
# whose TCP counters show the connection attempts and the overflows of the accept queues.
#   scripts/chaos/storms.sh [CASE...]   (all)
#     links    with SHARDS shards each and a cluster secret, topics are created, and a node is killed and restarted
#     clients  CLIENTS TLS clients connect at once, three times
#   BROKER   the binary under test (builds and uses the release build)
#   SHARDS   shards of each node in `links`. They share this machine's CPUs (40)
#   CLIENTS  number of clients in `clients` (5000)
# Needs unshare and ip.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
unshare --map-root-user --net true || { echo "cannot create a network namespace; run as root" >&2; exit 77; }
source "$ROOT/scripts/lib/binaries.sh"
build_broker
ulimit -n "$(ulimit -Hn)"
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib
exec unshare --map-root-user --net python3 -u "$ROOT/scripts/chaos/storms.py" "$@"
