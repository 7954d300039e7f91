#!/usr/bin/env bash
# Compares throughput with one data directory and with two, each on its own throttled loop device. Prints MB/s of 1 KB
# records per round, and the median ratio.
# Needs root for loop devices and cgroup I/O limits; exits with status 77 if they are unavailable.
#   MB_PER_SECOND    write limit per disk (100)
#   ROUNDS           number of rounds (5)
#   SECONDS_EACH     measured seconds per run (5)
#   BROKER, LOADGEN  binaries (the release-lto build, and the loadgen in the broker's directory)
#   TMPDIR           directory for 8 GB of disk images; use /dev/shm so that they do not share a physical disk
set -euo pipefail
source "$(dirname "$0")/../lib/loop-disk.sh"
use_binary BROKER corelog release-lto
LOADGEN=${LOADGEN:-$(dirname "$BROKER")/loadgen}
use_binary LOADGEN loadgen release-lto
RATE=$((${MB_PER_SECOND:-100} * 1000000))
loop_disk 4G; loop_disk 4G

# A cgroup (v1 or v2) limits its processes to RATE bytes per second on each disk.
GROUP=$WORK/group
mkdir "$GROUP"
if mount -t cgroup -o blkio none "$GROUP" 2>/dev/null; then
  ADD=$GROUP/corelog-two-disks/cgroup.procs LIMIT_FILE=$GROUP/corelog-two-disks/blkio.throttle.write_bps_device VALUE=$RATE
elif mount -t cgroup2 none "$GROUP" 2>/dev/null && echo +io >"$GROUP/cgroup.subtree_control"; then
  ADD=$GROUP/corelog-two-disks/cgroup.procs LIMIT_FILE=$GROUP/corelog-two-disks/io.max VALUE=wbps=$RATE
else
  skip "cgroup I/O limits are unavailable"
fi
# Child processes inherit the cgroup. Remove the cgroup before deleting the directory that it is mounted in.
leave() {
  set +e
  [ -z "$BROKER_PID" ] || { kill -9 "$BROKER_PID"; wait "$BROKER_PID"; BROKER_PID=; } 2>/dev/null
  echo $$ >"$GROUP/cgroup.procs"; rmdir "$GROUP/corelog-two-disks"; umount "$GROUP"
  clean_up
}
trap leave EXIT
mkdir "$GROUP/corelog-two-disks"
for LOOP in "${LOOPS[@]}"; do echo "$(cat "/sys/block/$LOOP/dev") $VALUE" >"$LIMIT_FILE"; done

echo $$ >"$ADD"

# round FLAG...: runs a broker with these flags and sets FOUND to its MB/s.
round() {
  start_broker "$BROKER" --http off --cores 0,1 --journal 256MiB "$@" || exit 1
  "$LOADGEN" produce --bootstrap "127.0.0.1:$PORT" --topic t --create 8 --duration "${SECONDS_EACH:-5}" --warmup 2 --json "$WORK/json" >"$WORK/output" 2>&1 || { cat "$WORK/output"; exit 1; }
  stop_broker
  rm -rf "${DISKS[0]}/data" "${DISKS[1]}/data"
  FOUND=$(python3 -c 'import json,sys; print(json.load(open(sys.argv[1]))["mb_per_s"])' "$WORK/json")
}
for number in $(seq "${ROUNDS:-5}"); do
  round; one=$FOUND
  round --data-dir "${DISKS[0]}/data"; two=$FOUND
  echo "$one $two" >>"$WORK/found"
  printf 'round %s: one disk %.0f MB/s, two %.0f MB/s\n' "$number" "$one" "$two"
done
python3 - "$WORK/found" <<'END'
import statistics, sys
pairs = [[float(field) for field in line.split()] for line in open(sys.argv[1])]
print(f"two disks reach {statistics.median(two / one for one, two in pairs):.2f} times the throughput of one (median of {len(pairs)} rounds)")
END
