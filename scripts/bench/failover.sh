#!/usr/bin/env bash
# Measures how long clients wait when one of three nodes is killed or paused. See failover/run.py for the method and
# arguments. Needs a JDK.
#   scripts/bench/failover.sh --kills 100 --pauses 30 --out FILE   (about 30 minutes)
#   BROKER                       broker binary (the release-lto build)
#   CLUSTER_PORT, CLUSTER_FLAGS  as in cluster.sh
#   KAFKA_LIBS                   directory of Kafka 4.1 jars (downloaded once with Maven)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
. "$ROOT/scripts/lib/kafka-libs.sh"
export KAFKA_LIBS
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release-lto
export CLUSTER_PORT=${CLUSTER_PORT:-26000}
trap '"$ROOT/scripts/cluster.sh" wipe' EXIT
"$ROOT/scripts/cluster.sh" start 3
"$PYTHON" "$ROOT/scripts/bench/failover/run.py" "$@"
