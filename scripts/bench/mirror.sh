#!/usr/bin/env bash
# Measures a mirror (engine/docs/mirroring.md) on one node. The source is on the same machine, without TLS.
#
# scripts/bench/mirror.sh [copy] [rate] [partitions]
#   copy        an unthrottled copy from Kafka 4.4, alternating with MirrorMaker 2 that writes into Corelog
#   rate        the measured rate of a copy from Kafka with --rate
#   partitions  the peak memory and the time to `mirror sync` with many partitions, from a Corelog source
#
#   COPY_MIB              size of the topic for `copy` and `rate` (1024)
#   RATE_MIB              --rate in MiB/s (32)
#   PARTITIONS            number of partitions for `partitions`, each with 100 KiB of records (10000)
#   PARTITIONS_MEMORY     --memory of the mirror's node in MiB, for `partitions` (512)
#   MIRROR_MAKER_VERSION  version of MirrorMaker, downloaded once with Maven (4.3.1)
#   BUDGETS=1             exit with status 1 if a target is missed
# BROKER, LOADGEN, BENCH_BIN, OUT, DATA, MEMORY and ROUNDS are as for scripts/bench.sh.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
VERSION=${MIRROR_MAKER_VERSION:-4.3.1}
MIRROR_MAKER_LIBS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/mirror-maker-$VERSION
if ! [ -f "$MIRROR_MAKER_LIBS/.complete" ]; then
  mvn -q -B -f "$ROOT/scripts/bench/mirror-maker/pom.xml" dependency:copy-dependencies \
    -DoutputDirectory="$MIRROR_MAKER_LIBS" -Dkafka.version="$VERSION"
  touch "$MIRROR_MAKER_LIBS/.complete"
fi
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib
export KAFKA_LIBS MIRROR_MAKER_LIBS
exec python3 -u "$ROOT/scripts/bench/mirror.py" "$@"
