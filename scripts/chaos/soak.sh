#!/usr/bin/env bash
# Runs one broker under mixed load for a long time and checks for leaks, slowdown and data loss.
#   scripts/chaos/soak.sh [HOURS]      (2; fractions such as 0.05 are allowed)
#   scripts/chaos/soak.sh --self-test  only verify that the checks can fail; every run does this first
#
# The load repeats every minute. It averages about 25 MB/s and stays under 20 GB on disk, with `--memory 512MiB`:
#   - loadgen writes and verifies bursts of large batches and small records; the previous minute's topics are deleted
#   - idempotent producers, two transactional producers, and groups of both protocols with changing members
#   - recreated topics, a compacted topic with 1,000 keys, and a topic that retains only 4 MiB
#   - tailing consumers, slow consumers, and 200 connections that send a request every 30 s
#   - 1,200 nearly idle partitions, which together receive one record per second
#
# Kills (SIGKILL) start after the first hour, or halfway through a run shorter than two hours. They occur every five to
# ten minutes, or once or twice in a short run. The `check-history` program of engine/checker verifies the clients'
# event log, which includes any errors that loadgen found.
#
# One line of statistics is printed per minute (twelve lines in a run under 12 minutes). CPU cost is normalized by a
# calibration workload, because the speed of a shared machine varies. Minutes with a restart are excluded. Checks:
#   - memory is within 1.1 x --memory + 32 MiB, and neither memory nor the descriptor count grows
#   - from the first quarter to the last, CPU per GB changes by at most 10% and produce p99 rises at most 1.5 times
#   - no record is lost, duplicated or reordered
# Runs under 20 minutes report the memory and performance trends but do not check them.
# The last line is "soak: N passed, M failed". Exits with status 1 if any check failed.
#   BROKER, LOADGEN  binaries (the release build, else the debug build)
#   TMPDIR           directory for data and logs; the logs of a failed run are kept
#   SOAK_CACHE       directory of the Python environment ($XDG_CACHE_HOME/corelog-kill9)
#   CARGO            cargo command
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
PYTHON_CACHE=${SOAK_CACHE:-${PYTHON_CACHE:-}}
. "$ROOT/scripts/lib/python-client.sh"
for DIR in "$TARGET/release" "$TARGET/debug"; do [ ! -x "$DIR/corelog" ] || break; done
BROKER=${BROKER:-$DIR/corelog} LOADGEN=${LOADGEN:-$DIR/loadgen}
cd "$ROOT"
"${CARGO:-cargo}" build --quiet --release -p corelog-checker --bin check-history
[ -x "$LOADGEN" ] || { "${CARGO:-cargo}" build --quiet --release -p corelog-loadgen; LOADGEN=$TARGET/release/loadgen; }
exec "$PYTHON" "$ROOT/scripts/chaos/soak/run.py" "$@" --broker "$BROKER" --loadgen "$LOADGEN" \
  --checker "$TARGET/release/check-history"
