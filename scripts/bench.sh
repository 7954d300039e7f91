#!/usr/bin/env bash
# Compares this repository's broker with Apache Kafka on this machine: same disk, same load generator, same records,
# turn by turn within one run (A B A B), so that the ratios hold where absolute figures do not.
#   scripts/bench.sh [WORKLOAD...]     large small100 small latency tail profile engine disk; without any: these
#     large     1 KB records, 64 KiB batches, 6 partitions, saturated; then each topic is read back from its start
#     small100  100 B records, 16 KiB batches, 6 partitions, saturated
#     small     100 B records, one record a request, 64 connections, 96 partitions, saturated
#     latency   as large, open loop, at half of the rate that Kafka reached in large
#     tail      as latency at half of that, with a consumer at the end of the log
#     profile   perf of the broker under large: where the time goes
#     engine    journal-bench: durable commits below the log
#     disk      fio: what the disk writes at 128 KiB, if fio is installed
#   and, if they are named, for logs that have grown old:
#     restart     100 000 partitions, a tenth of them with data (Kafka: 5 000): from kill -9 until a hundred of them answer
#     idle        large, a topic more and an ACL more, beside 100 000 idle partitions and beside ten
#     upkeep      latency at half of what the slower broker takes of large, without retention and compaction and with both at work
#     compaction  one log with 10 000 000 keys: time, processor time, bytes read and written
#   BASE=PROGRAM scripts/bench.sh [large small100 small]
# instead holds this repository's broker against another build of it (A B A B): the median of the rounds' ratios of processor
# time per GB, and its 90 % interval, which is the k-th smallest and greatest of them. It passes at 1.03, or if the interval
# contains 1. Each round's topic is deleted, and its files are gone, before the next begins. Needs no Kafka.
#   AGED=1 scripts/bench.sh [large small100 small]
# holds a broker that has lived through AGE_SECONDS (120) of mixed load against a fresh one: it does 0.9 of its work for the
# same processor time. NEW=PROGRAM gives another broker than this repository's for both.
# Needs Python 3; for Kafka a JDK, and Maven unless KAFKA_LIBS is set. Starts brokers of its own on free ports.
#   OUT          where results go (bench-results/DATE-CPUS)
#   DATA         directory on the disk to be measured, for the brokers' data ($TMPDIR/corelog-bench); 40 GB
#   SECONDS_EACH, WARMUP_EACH, ROUNDS  of each run (5, 2, 2; with BASE or AGED 8 rounds)
#   KAFKA_LIBS   folder of Kafka 4.1's jars; without it they are fetched once through Maven
#   GB, KEYS     what restart, upkeep and compaction write (10, 10 000 000)
#   TRACE=1      upkeep also tells where requests waited, by the kernel's events (perf, tracefs, root)
#   MEMORY       --memory of the broker (its default; Kafka has 1 GiB of heap, and the page cache beside it)
#   NICE         nice level of brokers and loadgen alike, such as -15 on a machine with other work (0)
#   QUIET_WAIT   seconds to wait before each run for others on the machine to be quiet (15)
#   TRIES        how often a run may be repeated that others disturbed; the least disturbed one counts (3)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
NEEDED="corelog loadgen journal-bench"; [ -z "${NEW:-}" ] || NEEDED=loadgen
for BIN in $NEEDED; do
  [ -x "$TARGET/release/$BIN" ] || (cd "$ROOT" && cargo build --release -p corelog -p corelog-loadgen)
done
if [ -n "${BASE:-}${AGED:-}" ]; then
  export BENCH_BIN="$TARGET/release" PYTHONDONTWRITEBYTECODE=1 ROUNDS="${ROUNDS:-8}"
  exec python3 "$ROOT/scripts/bench/compare_builds.py" "$@"
fi
source "$ROOT/scripts/lib/kafka-libs.sh"
export KAFKA_LIBS BENCH_BIN="$TARGET/release"
exec python3 "$ROOT/scripts/bench/bench.py" "$@"
