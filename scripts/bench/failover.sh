#!/usr/bin/env bash
# How long clients wait when a node of three dies or stands still; failover/run.py says what is measured, and takes the arguments.
#   scripts/bench/failover.sh --kills 100 --pauses 30 --out FILE      some 30 minutes
#   BROKER, CLUSTER_PORT, CLUSTER_FLAGS                         as for cluster.sh
#   KAFKA_LIBS                                                  Kafka 4.1's jars; else Maven fetches them once. A JDK is needed
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
. "$ROOT/scripts/lib/kafka-libs.sh"
export KAFKA_LIBS
[ -n "${BROKER:-}" ] || (cd "$ROOT" && cargo build --release --quiet)
export BROKER=${BROKER:-$ROOT/target/release/corelog} CLUSTER_PORT=${CLUSTER_PORT:-26000}
trap '"$ROOT/scripts/cluster.sh" wipe' EXIT
"$ROOT/scripts/cluster.sh" start 3
"$PYTHON" "$ROOT/scripts/bench/failover/run.py" "$@"
