#!/usr/bin/env bash
# Tests mirrors (engine/docs/mirroring.md) against Apache Kafka 4.4. A mirror logs in over SASL_SSL with only the ACLs
# that it needs. The cases from `records` to `flink` copy into three nodes, and kill brokers on both sides.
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
#     promoted         kafka-go, kafka-python 2.0.2, Sarama, KafkaJS, librdkafka and Java read exactly the produced
#                      records of promoted partitions, and wait quietly at a promotion that is the last event
#     procedures       the steps of migration.md from three Kafka brokers with TLS and SCRAM, then the failover and the
#                      fail-back of disaster-recovery.md. Each stage must keep the records, offsets and topic configs
#     killed-promotions  promotions into three nodes. A random node is killed at a random moment of each
#     quota            a backlog and live records share a quota of Kafka. The case prints both rates. A quota that is
#                      too small for one batch must be a problem in the status
# The last line is "N passed, N failed". The logs of a failed case are kept.
#   BROKER        the binary under test (builds and uses the release build)
#   PROMOTIONS    number of promotions in `killed-promotions` (30)
#   SEED          repeats the random choices of `killed-promotions` (random)
#   KAFKA_LIBS    directory of Kafka 4.4 jars (downloaded once with Maven)
#   TIMEOUT       seconds after which a wait counts as a hang (180)
#   MIRROR_CACHE  cache directory for the client programs ($XDG_CACHE_HOME/corelog-mirror)
# Needs a JDK and Maven, Go for the groups, and Go and npm for the promoted partitions.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
export KAFKA_LIBS
exec "$PYTHON" -u "$ROOT/scripts/chaos/mirror/cases.py" "$@"
