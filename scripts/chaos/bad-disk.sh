#!/usr/bin/env bash
# A data directory that cannot be written, and a disk that runs full under real producers: a sentence, an error, and
# nothing acknowledged is lost; when there is room again, the broker takes records again without a restart; and it starts on a
# filesystem that takes no more files. Needs root (loop devices); exit status 77 says that it was skipped.
#   ROUNDS  how often the disk is filled (2)
#   BROKER  the broker; default: this repository's, release before debug
set -euo pipefail
source "$(dirname "$0")/../lib/loop-disk.sh"
own_broker; python_client; loop_disk 256M
FLAGS=(--memory 64MiB --journal 32MiB)

echo "--- a read-only disk"
mount -o remount,ro "$DISK"
if start_broker "$BROKER" "${FLAGS[@]}" >"$WORK/said"; then echo "FAILED: it starts"; exit 1; fi
grep "^corelog: .*$DISK/data.*Read-only file system" "$WORK/said" || { cat "$WORK/said"; echo "FAILED: no sentence"; exit 1; }
mount -o remount,rw "$DISK"

echo "--- a directory that becomes read-only between two starts"
start_broker "$BROKER" "${FLAGS[@]}"; stop_broker
mount -o remount,ro "$DISK"
if start_broker "$BROKER" "${FLAGS[@]}" >"$WORK/said"; then echo "FAILED: it starts"; exit 1; fi
grep "^corelog: .*must be writable.*Read-only file system" "$WORK/said" || { cat "$WORK/said"; echo "FAILED: no sentence"; exit 1; }
mount -o remount,rw "$DISK"

FLAGS+=(--set log.retention.check.interval.ms=1000)
full() { "$PYTHON" "$ROOT/scripts/chaos/full_disk.py" "$PORT" "$WORK/acknowledged" "$@" || { echo "FAILED; the broker says:"; tail "$WORK/log"; exit 1; }; }
start_broker "$BROKER" "${FLAGS[@]}"
for round in $(seq "${ROUNDS:-2}"); do
  way=deletion; [ $((round % 2)) = 1 ] || way=retention
  echo "--- a full disk, round $round: room by $way"
  # A restart on the full disk, in every round but the first.
  if [ "$round" = 1 ]; then
    full fill
  else
    full kill "$BROKER_PID"; wait "$BROKER_PID" || true
    start_broker "$BROKER" "${FLAGS[@]}"
    full look
  fi
  full "$way"
done

echo "--- a filesystem that takes no more files"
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
full look
rm -r "$DISK/others"
stop_broker
echo "bad-disk: passed"
