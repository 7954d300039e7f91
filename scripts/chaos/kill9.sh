#!/usr/bin/env bash
# Kills the broker CYCLES times under real idempotent producers, restarts it (with other cores in some of the runs),
# reads everything back and accounts for every record; see kill9.py for what is reported. Further arguments go there.
# The last line is "0 lost, 0 duplicated, 0 reordered", or the violations and a non-zero status.
#   CYCLES       how many kills (100)
#   CORES_LISTS  lists of cores, parted by ';' ("0;0,1", or "0" on one CPU)
#   BROKER_CMD   command of the broker, with {data}, {port}, {cores}; default: this repository's, release before debug
#   PYTHON_CACHE where the Python environment is kept ($XDG_CACHE_HOME/corelog-kill9)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
for BIN in "$TARGET/release/corelog" "$TARGET/debug/corelog"; do [ ! -x "$BIN" ] || break; done
BROKER_CMD=${BROKER_CMD:-"$BIN serve --data-dir {data} --listen 127.0.0.1:{port} --advertise 127.0.0.1:{port} --cores {cores}"}
if [ "$(nproc)" -gt 1 ]; then DEFAULT_CORES="0;0,1"; else DEFAULT_CORES=0; fi
while PORT=$((20000 + RANDOM % 12000)); (exec 9<>"/dev/tcp/127.0.0.1/$PORT") 2>/dev/null; do :; done
exec "$PYTHON" "$ROOT/scripts/chaos/kill9.py" --broker "$BROKER_CMD" --cores "${CORES_LISTS:-$DEFAULT_CORES}" \
  --cycles "${CYCLES:-100}" --port "$PORT" "$@"
