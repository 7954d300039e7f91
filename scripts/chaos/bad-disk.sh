#!/usr/bin/env bash
# Tests the broker on a read-only disk, a full disk and a filesystem with no free inodes. The broker must report a clear
# error, keep every acknowledged record, and accept writes again without a restart once space is freed.
# Needs root for loop devices; exits with status 77 if they are unavailable.
#   ROUNDS  number of times to fill the disk (2)
#   BROKER  broker binary (the release build, else the debug build)
set -euo pipefail
source "$(dirname "$0")/../lib/loop-disk.sh"
source "$ROOT/scripts/lib/python-client.sh"
use_binary BROKER corelog release dev
loop_disk 256M
FLAGS=(--memory 64MiB --journal 32MiB)

echo "--- a read-only disk"
mount -o remount,ro "$DISK"
if start_broker "$BROKER" "${FLAGS[@]}" >"$WORK/output"; then echo "FAILED: the broker started on a read-only disk"; exit 1; fi
grep "^corelog: .*$DISK/data.*Read-only file system" "$WORK/output" || { cat "$WORK/output"; echo "FAILED: the expected error message is missing"; exit 1; }
mount -o remount,rw "$DISK"

echo "--- a directory that becomes read-only between two starts"
start_broker "$BROKER" "${FLAGS[@]}"; stop_broker
mount -o remount,ro "$DISK"
if start_broker "$BROKER" "${FLAGS[@]}" >"$WORK/output"; then echo "FAILED: the broker started on a read-only disk"; exit 1; fi
grep "^corelog: .*Read-only file system.*must be writable" "$WORK/output" || { cat "$WORK/output"; echo "FAILED: the expected error message is missing"; exit 1; }
mount -o remount,rw "$DISK"

FLAGS+=(--set log.retention.check.interval.ms=1000)
full() { "$PYTHON" "$ROOT/scripts/chaos/full_disk.py" "$PORT" "$WORK/acknowledged" "$@" || { echo "FAILED; broker log:"; tail "$WORK/log"; exit 1; }; }
start_broker "$BROKER" "${FLAGS[@]}"
for round in $(seq "${ROUNDS:-2}"); do
  way=deletion; [ $((round % 2)) = 1 ] || way=retention
  echo "--- a full disk, round $round: freeing space by $way"
  # Every round after the first also restarts the broker on the full disk.
  if [ "$round" = 1 ]; then
    full fill
  else
    full kill "$BROKER_PID"; wait "$BROKER_PID" || true
    start_broker "$BROKER" "${FLAGS[@]}"
    full verify
  fi
  full "$way"
done

echo "--- a filesystem with no free inodes"
kill -9 "$BROKER_PID"; wait "$BROKER_PID" || true
mkdir "$DISK/others"
"$PYTHON" - "$DISK/others" <<'END'
import errno, itertools, sys
try:
    for number in itertools.count():
        open(f"{sys.argv[1]}/{number}", "x").close()
except OSError as error:
    assert error.errno == errno.ENOSPC, error
END
start_broker "$BROKER" "${FLAGS[@]}"
full verify
rm -r "$DISK/others"
stop_broker
echo "bad-disk: passed"
