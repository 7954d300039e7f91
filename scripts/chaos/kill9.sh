#!/usr/bin/env bash
# Repeatedly kills and restarts the broker under idempotent producers, sometimes on different cores, then verifies every
# record. Arguments are passed to kill9.py, which describes the report.
# The last line is "0 lost, 0 duplicated, 0 reordered", or the violations and a non-zero status.
#   CYCLES        number of kills (100)
#   CORES_LISTS   core lists to choose from, separated by ';' ("0;0,1", or "0" on one CPU)
#   BROKER        broker binary (the release build, else the debug build)
#   BROKER_CMD    broker command template, with {data}, {port} and {cores} (runs BROKER)
#   PYTHON_CACHE  directory of the Python environment ($XDG_CACHE_HOME/corelog-kill9)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
[ -n "${BROKER_CMD:-}" ] || use_binary BROKER corelog release dev
BROKER_CMD=${BROKER_CMD:-"$BROKER serve --data-dir {data} --listen 127.0.0.1:{port} --advertise 127.0.0.1:{port} --cores {cores}"}
if [ "$(nproc)" -gt 1 ]; then DEFAULT_CORES="0;0,1"; else DEFAULT_CORES=0; fi
exec "$PYTHON" "$ROOT/scripts/chaos/kill9.py" --broker "$BROKER_CMD" --cores "${CORES_LISTS:-$DEFAULT_CORES}" \
  --cycles "${CYCLES:-100}" "$@"
