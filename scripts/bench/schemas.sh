#!/usr/bin/env bash
# Measures the schema registry on one node. A part that misses a target fails the script.
#
# scripts/bench/schemas.sh [lookup] [validation]   (default: both)
#   lookup      registers many schemas and restarts the node. Then times the first lookup, which loads them (2 s),
#               the first registration, and lookups by id on one connection (a median below 1 ms)
#   validation  the broker's CPU per GB for the workload `mid`, with validation on and off in turn (at most 10 % more)
#
#   SCHEMAS  number of schemas for `lookup` (10000). Each 1,000 need 128 MiB of MEMORY
# BROKER, LOADGEN, BENCH_BIN, OUT, DATA, MEMORY, ROUNDS (8), SECONDS_EACH and QUIET_WAIT are as for scripts/bench.sh.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib ROUNDS=${ROUNDS:-8}
exec python3 -u "$ROOT/scripts/bench/schemas.py" "$@"
