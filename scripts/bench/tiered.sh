#!/usr/bin/env bash
# Measures tiered storage against MinIO on this machine.
#
# scripts/bench/tiered.sh [read] [interference] [join]
#   read          a consumer reads the history from the store, compared with a parallel download by curl
#   interference  produce p99 at half load: alone, beside that consumer at 50 MB/s, and while the store hangs
#   join          the time until a new replica is in sync, with 95% of the partition in the store and without tiering
#
#   GB            size of the history for `read` and `interference` (5)
#   JOIN_GB       size of the partition for `join` (2)
#   PERF=1        `read` also profiles the broker; needs perf
# BROKER, LOADGEN, BENCH_BIN, OUT, DATA, ROUNDS and SECONDS_EACH are as for scripts/bench.sh.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/minio.sh"
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib
exec python3 "$ROOT/scripts/bench/tiered.py" "$@"
