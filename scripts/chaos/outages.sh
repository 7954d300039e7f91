#!/usr/bin/env bash
# Checks real clients while replicas are missing, and across stops and restores. Each case has its own three nodes and
# namespaces, as in gray.sh.
#   scripts/chaos/outages.sh [CASE...]   (all; a word such as `reads` selects each case with that part)
#   scripts/chaos/outages.sh --list
#     reads:FAULT      Below the minimum ISR, librdkafka, Java, a share group and Sarama read the committed records, also
#                      with read_committed and from a compacted topic. The fault is a `failover`, a `restart`, or a
#                      restart with `uncommitted` records in the log
#     cut-link         With Kafka's lag time, a leader is drained while its first follower is cut off
#     restore:ORDER    The nodes are copied in that order, and restored as server/docs/troubleshooting.md says
#     stops:KIND       Producers without idempotence lose and repeat nothing when the nodes stop `in-turn`, `at-once`,
#                      in a `rolling` restart at the minimum ISR, or as a `single` node
#     short-timeout    A slow handover makes a producer with a timeout of two seconds repeat no record of another topic
#   BROKER      the binary under test (builds and uses the release build)
#   KAFKA_LIBS  directory of Kafka 4.4 jars (downloaded once with Maven)
#   JOBS        cases that run at once (1)
#   OUT         folder for the logs of each case (target/outages)
# The data is in memory. Needs root, ip, tc, nft, a JDK, Maven and Go.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
CHAOS=$ROOT/scripts/chaos
source "$ROOT/scripts/lib/binaries.sh"
source "$ROOT/scripts/lib/python-client.sh"
export OUT=${OUT:-$TARGET/outages} GO_READERS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-outages/readers
if [ "${1:-}" != --list ]; then
  unshare --net --mount true || { echo "outages.sh needs root" >&2; exit 77; }
  build_broker
  KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
  export CLASSPATH="$KAFKA_LIBS/*"
  go build -C "$CHAOS/mirror/readers" -o "$GO_READERS" .
fi
PYTHONPATH+=:$CHAOS/gray
exec "$PYTHON" -u "$CHAOS/outages/outages.py" "$@"
