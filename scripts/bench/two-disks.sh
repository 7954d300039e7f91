#!/usr/bin/env bash
# What a second disk gives: the same load to a broker with one data directory and with two, turn by turn, each on a disk of its own
# that takes no more than so many bytes a second. Prints MB/s of 1 KB records for each round, and the median ratio. Needs root
# (loop devices, the kernel's bound for a group of processes); exit status 77 says that it was skipped.
#   MB_PER_SECOND  what each disk takes (100)
#   ROUNDS, SECONDS_EACH  (5, 5)
#   BROKER, LOADGEN  the programs; default: this repository's, release before debug
#   TMPDIR         where the disks' files are, 8 GB; in memory (/dev/shm) the disks are sure not to be one
set -euo pipefail
source "$(dirname "$0")/../lib/loop-disk.sh"
own_broker
LOADGEN=${LOADGEN:-$(dirname "$BROKER")/loadgen} RATE=$((${MB_PER_SECOND:-100} * 1000000))
loop_disk 4G; loop_disk 4G

# A group of the kernel's first or second version, which holds whoever is in it to RATE on each disk.
GROUP=$WORK/group
mkdir "$GROUP"
if mount -t cgroup -o blkio none "$GROUP" 2>/dev/null; then
  ADD=$GROUP/corelog-two-disks/cgroup.procs BOUND=$GROUP/corelog-two-disks/blkio.throttle.write_bps_device VALUE=$RATE
elif mount -t cgroup2 none "$GROUP" 2>/dev/null && echo +io >"$GROUP/cgroup.subtree_control"; then
  ADD=$GROUP/corelog-two-disks/cgroup.procs BOUND=$GROUP/corelog-two-disks/io.max VALUE=wbps=$RATE
else
  skip "the kernel holds no processes to a rate"
fi
# What this script starts is in the group with it. The group goes before the folder that it is mounted in.
leave() {
  set +e
  [ -z "$BROKER_PID" ] || { kill -9 "$BROKER_PID"; wait "$BROKER_PID"; BROKER_PID=; } 2>/dev/null
  echo $$ >"$GROUP/cgroup.procs"; rmdir "$GROUP/corelog-two-disks"; umount "$GROUP"
  clean_up
}
trap leave EXIT
mkdir "$GROUP/corelog-two-disks"
for LOOP in "${LOOPS[@]}"; do echo "$(cat "/sys/block/$LOOP/dev") $VALUE" >"$BOUND"; done

echo $$ >"$ADD"

# round FLAG...: the MB/s of a broker with these, in $FOUND
round() {
  start_broker "$BROKER" --metrics off --cores 0,1 --journal 256MiB "$@" || exit 1
  "$LOADGEN" produce --bootstrap "127.0.0.1:$PORT" --topic t --create 8 --duration "${SECONDS_EACH:-5}" --warmup 2 --json "$WORK/json" >"$WORK/said" 2>&1 || { cat "$WORK/said"; exit 1; }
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
print(f"two disks take {statistics.median(two / one for one, two in pairs):.2f} times as much as one (median of {len(pairs)} rounds)")
END
