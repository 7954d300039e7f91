#!/usr/bin/env bash
# Compares Corelog with Apache Kafka on this machine, using the same disk, load generator and records. Runs alternate
# between the brokers, so the ratios stay meaningful on a noisy machine.
#
# scripts/bench.sh [WORKLOAD...]
#   Default workloads:
#     large        1 KB records, 64 KiB batches, 6 partitions, saturated; then reads each topic from the start
#     small100     100 B records, 16 KiB batches, 6 partitions, saturated
#     small        one 100 B record per request, 64 connections, 96 partitions, saturated
#     latency      `large` in an open loop, at half of Kafka's saturated rate
#     tail         `latency` at half the rate, with a consumer at the log end
#     profile      CPU profile (perf) of the broker under `large`
#     engine       durable commits of the journal alone (journal-bench)
#     disk         raw write speed of the disk, if fio is installed
#   Workloads for long-lived logs, run only when named:
#     restart      time from kill -9 until 100 partitions respond, out of 100,000 (Kafka: 5,000); a tenth hold data
#     idle         `large`, topic creation and ACL creation with 100,000 idle partitions and with ten
#     maintenance  latency at half of the slower broker's `large` rate, with and without retention and compaction
#     compaction   time, CPU and disk I/O to compact one log with 10 million keys
#
# BASE=BINARY scripts/bench.sh [large small100 small]
#   Compares this build with another Corelog build. Passes if the median ratio of CPU time per GB is at most 1.03,
#   or if its 90% confidence interval contains 1. Each round's files are deleted before the next round.
# AGED=1 scripts/bench.sh [large small100 small]
#   Compares a broker that has run AGE_SECONDS (120) of mixed load with a fresh one. Passes if the aged broker
#   does at least 0.9 times the work per CPU second.
# Neither mode needs Kafka. In both, NEW=BINARY replaces this repository's build.
#
# Needs Python 3. Kafka needs a JDK, and Maven unless KAFKA_LIBS is set. The brokers are started on free ports.
#   OUT           results directory (bench-results/DATE-CPUS)
#   DATA          data directory on the disk under test; needs 40 GB ($TMPDIR/corelog-bench)
#   SECONDS_EACH  measured seconds per run (5)
#   WARMUP_EACH   warm-up seconds per run (2)
#   ROUNDS        runs per broker (2; with BASE or AGED, 8)
#   KAFKA_LIBS    directory of Kafka 4.1 jars (downloaded once with Maven)
#   GB, KEYS      data size and key count for restart, maintenance and compaction (10, 10000000)
#   TRACE=1       `maintenance` also traces disk and scheduler waits; needs perf, tracefs and root
#   MEMORY        Corelog's --memory (its default); Kafka gets a 1 GiB heap plus the page cache
#   NICE          nice level of the brokers and loadgen, such as -15 on a busy machine (0)
#   QUIET_WAIT    maximum seconds to wait for an idle machine before each run (15)
#   TRIES         maximum attempts of a run that other processes disturb; the least disturbed counts (3)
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
