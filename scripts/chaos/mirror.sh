#!/usr/bin/env bash
# Tests mirrors (engine/docs/mirroring.md) against Apache Kafka 4.4. A mirror logs in over SASL_SSL with only the ACLs
# that it needs. Every case except `migration` copies into three nodes, and kills brokers on both sides.
#   scripts/chaos/mirror.sh [CASE...]   (all)
#     migration        a producer and a group move from one Kafka node to one Corelog node
#     records          all codecs, LogAppendTime, aborted transactions, and a compacted, a trimmed and a tiered topic
#     failover         the source dies during transactions; old and new producer ids then write to the copy
#     divergence       an unclean election, a recreated topic, and retention that passes a paused mirror
#     failback         from Corelog to Corelog, and back with `attach`
#     groups-classic   Java, librdkafka and franz-go groups move before, during and after a promotion. Half of them
#                      restart, and the others keep running while their address is switched
#     groups-consumer  the same with group.protocol=consumer
#     streams          the exactly-once word count of kill-streams.sh moves
#     flink            the job of flink.sh moves with a savepoint
# The last line is "N passed, N failed". The logs of a failed case are kept.
#   BROKER        the binary under test (builds and uses the release build)
#   KAFKA_LIBS    directory of Kafka 4.4 jars (downloaded once with Maven)
#   TIMEOUT       seconds after which a wait counts as a hang (180)
#   MIRROR_CACHE  cache directory for the client programs ($XDG_CACHE_HOME/corelog-mirror)
# Needs a JDK and Maven, and Go for the groups.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
export KAFKA_LIBS
exec "$PYTHON" -u "$ROOT/scripts/chaos/mirror/cases.py" "$@"
