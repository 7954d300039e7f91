#!/usr/bin/env bash
# A long life of one broker under uneven load: scripts/chaos/soak.sh [HOURS] (2; fractions are fine, 0.05 is what CI runs).
#
# The load, each minute the same: loadgen writes bursts of large batches and of small records, verifies all when it reads
# them back, and the topics of the minute before are deleted; idempotent producers, two transactional writers, groups of
# both protocols whose members come and go, topics made and deleted by the same names, a table of 1 000 keys that is compacted, a ring that keeps its newest 4 MiB, readers that are shown everything,
# slow readers, 200 connections that ask something each half minute; and 1 200 partitions that hold two small records each
# and are left alone but for one record a second. Some 25 MB/s in the mean, under 20 GB on disk, `--memory 512MiB`.
#
# The broker is left alone for the first hour, or in runs under two hours for their first half; then it is killed (kill -9)
# each five to ten minutes, in shorter runs once or twice. `engine/checker/src/bin/judge.rs` judges what the real clients sent, were
# answered and read; what loadgen finds wrong goes to the same log.
#
# A line by the minute (in runs under 12 minutes a twelfth of the run): memory, descriptors, processor time, MB/s produced,
# CPU per GB moved, the CPU time that a fixed piece of work took (the yardstick: others use the machine too), p99 of produce;
# from the broker's metrics, or /proc if it serves none. The verdicts: memory within 1.1 x --memory + 32 MiB and flat,
# descriptors flat, CPU per GB of the last quarter, by the yardstick, within 10 % of the first's, p99 at most 1.5 times, minutes
# with a kill or a start left out; nothing lost, duplicated, reordered. Runs under 20 minutes only tell what takes time.
# The last line is "soak: N passed, M failed"; the status is 1 if any failed.
#   scripts/chaos/soak.sh --self-test   only that verdicts can fail; each run begins with it
#   BROKER, LOADGEN   the programs (this repository's, release before debug)
#   TMPDIR            where data and logs go; of a run that failed the logs stay
#   SOAK_CACHE        where the Python environment is kept ($XDG_CACHE_HOME/corelog-kill9, which scripts/chaos/kill9.sh uses too)
#   CARGO             the cargo to use, for the judge
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
PYTHON_CACHE=${SOAK_CACHE:-${PYTHON_CACHE:-}}
. "$ROOT/scripts/lib/python-client.sh"
for DIR in "$TARGET/release" "$TARGET/debug"; do [ ! -x "$DIR/corelog" ] || break; done
BROKER=${BROKER:-$DIR/corelog} LOADGEN=${LOADGEN:-$DIR/loadgen}
cd "$ROOT"
"${CARGO:-cargo}" build --quiet --release -p corelog-checker --bin judge
[ -x "$LOADGEN" ] || { "${CARGO:-cargo}" build --quiet --release -p corelog-loadgen; LOADGEN=$TARGET/release/loadgen; }
export PYTHONDONTWRITEBYTECODE=1
exec "$PYTHON" "$ROOT/scripts/chaos/soak/run.py" "$@" --broker "$BROKER" --loadgen "$LOADGEN" \
  --judge "$TARGET/release/judge"
