#!/usr/bin/env bash
# Runs the procedures of server/docs/scaling.md under load: grows one node to three and then five, rebalances,
# decommissions a running node and a dead one, and restarts every node. Fails if the producer or the consumer group sees
# an error, or if an acknowledged record is lost, duplicated or reordered.
#   BROKER        the binary under test (builds and uses the release build)
#   CLUSTER_PORT  the first of 50 ports (28000)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
exec "$PYTHON" -B "$ROOT/scripts/chaos/scaling.py"
