# Sourced by scripts that run a broker on a loop device, to fill it, make it read-only or count its flushes. Cleans up
# on exit. Exits with status 77 if root or loop devices are unavailable.
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
source "$ROOT/scripts/lib/binaries.sh"
BROKER_PID='' DISKS=() LOOPS=()

skip() { echo "skipped: $*"; exit 77; }

clean_up() {
  set +e # otherwise a failing command would leave the disk mounted
  [ -z "$BROKER_PID" ] || { kill -9 "$BROKER_PID" 2>/dev/null; wait "$BROKER_PID" 2>/dev/null; }
  local of
  for of in "${DISKS[@]}"; do umount "$of" 2>/dev/null; done
  for of in "${LOOPS[@]}"; do losetup -d "/dev/$of" 2>/dev/null; done
  [ -z "${WORK:-}" ] || rm -rf "$WORK"
}
trap clean_up EXIT

# loop_disk SIZE: creates and mounts an ext4 image. Sets DISK (mount point), LOOP (device) and WORK (scratch directory).
# Call it again for another disk.
loop_disk() {
  local device number=${#DISKS[@]}
  [ "$(id -u)" = 0 ] || skip "loop devices need root"
  WORK=${WORK:-$(mktemp -d "${TMPDIR:-/tmp}/corelog-loop.XXXXXX")}
  { truncate -s "$1" "$WORK/image$number" && mkfs.ext4 -q -F -m 0 "$WORK/image$number"; } || skip "there is no mkfs.ext4"
  device=$(losetup -f --show "$WORK/image$number" 2>/dev/null) || skip "there are no loop devices"
  LOOP=${device#/dev/} DISK=$WORK/disk$number
  LOOPS+=("$LOOP")
  mkdir "$DISK"; mount "$device" "$DISK" || skip "mounting is not permitted"
  DISKS+=("$DISK")
}

# start_broker BINARY FLAG...: starts a broker on $DISK/data and a free $PORT, and waits until it listens. Logs to
# $WORK/log.
start_broker() {
  local binary=$1; shift
  PORT=$("$ROOT/scripts/lib/free-port.py")
  : >"$WORK/log" # truncate now, or the loop below could read the previous broker's log
  "$binary" --data-dir "$DISK/data" --listen "127.0.0.1:$PORT" "$@" >"$WORK/log" 2>&1 & BROKER_PID=$!
  for _ in $(seq 600); do
    ! grep -q "listening on" "$WORK/log" || return 0
    kill -0 $BROKER_PID 2>/dev/null || { wait $BROKER_PID; echo "the broker exited with status $?:"; cat "$WORK/log"; BROKER_PID=; return 1; }
    sleep 0.1
  done
  echo "the broker is not listening:"; cat "$WORK/log"; return 1
}

# Sends SIGTERM and returns the broker's exit status.
stop_broker() { local pid=$BROKER_PID; BROKER_PID=; kill -TERM "$pid"; wait "$pid"; }
