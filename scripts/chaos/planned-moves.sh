#!/usr/bin/env bash
# Checks that a planned move of a leader or a follower loses, repeats and fails no record, and forces no election.
# Each case has its own three nodes and namespaces, as in gray.sh, and prints the counts of each producer.
#   scripts/chaos/planned-moves.sh [CASE...]   (all; a word such as `narrow` selects each case with that part)
#   scripts/chaos/planned-moves.sh --list
#     paused-follower  A reassignment removes a paused follower while acks=all records wait for it
#     share-locks      A member of a share group keeps its five records while a follower moves
#     narrow:MOVE      A leader receives 100 kB/s with acks=1, and its uplink has 1 Mbit/s. The move is its
#                      `degradation`, `drain` or `shutdown`. During the drain, `corelog explain` must name the handover
#     clients:MOVE     20 `follower-moves`, 20 preferred `elections` or 9 graceful `restarts`. librdkafka, Java, franz-go
#                      and Sarama write with their default settings. An idempotent librdkafka also sends records that
#                      are too large for another topic, so that it keeps raising its epoch
#   BROKER      the binary under test (builds and uses the release build)
#   KAFKA_LIBS  directory of Kafka 4.4 jars (downloaded once with Maven)
#   JOBS        cases that run at once (1)
#   OUT         folder for the logs of each case (target/planned-moves)
# The data is in memory. Needs root, ip, tc, nft, curl, a JDK, Maven and Go.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
CHAOS=$ROOT/scripts/chaos
source "$ROOT/scripts/lib/binaries.sh"
source "$ROOT/scripts/lib/python-client.sh"
export OUT=${OUT:-$TARGET/planned-moves} WRITERS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-planned-moves
if [ "${1:-}" != --list ]; then
  unshare --net --mount true || { echo "planned-moves.sh needs root" >&2; exit 77; }
  build_broker
  KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
  export CLASSPATH="$WRITERS:$KAFKA_LIBS/*"
  javac -proc:none -d "$WRITERS" "$CHAOS/planned-moves/Writer.java"
  # The Go modules of mirror.sh provide the versions of the clients.
  go build -C "$CHAOS/mirror/franz" -o "$WRITERS/franz-go" "$CHAOS/planned-moves/franz.go"
  go build -C "$CHAOS/mirror/readers" -o "$WRITERS/sarama" "$CHAOS/planned-moves/sarama.go"
fi
PYTHONPATH+=:$CHAOS/gray
exec "$PYTHON" -u "$CHAOS/planned-moves/moves.py" "$@"
