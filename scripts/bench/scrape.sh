#!/usr/bin/env bash
# Measures the time of a /metrics scrape on one broker with many partitions and lagging groups, first with the default
# settings and then with the optional families. Fails if a scrape takes a second or more.
# Usage: scripts/bench/scrape.sh [TOPICS [PARTITIONS_PER_TOPIC [GROUPS]]]   (1000 100 1000)
#   BROKER        broker binary (the release-lto build)
#   CLUSTER_PORT  first of three ports (24800)
#   MEMORY        the broker's --memory (4GiB)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release-lto
export CLUSTER_PORT=${CLUSTER_PORT:-24800}
exec "$PYTHON" "$ROOT/scripts/bench/scrape.py" "$@"
