#!/usr/bin/env bash
# Checks that one sick node of three does not slow acks=all producers, and that `corelog explain` names the node.
# Each case has its own cluster and namespaces, prints one line, and ends by reading every acknowledged record.
#   scripts/chaos/gray.sh [CASE...]   (all; a word such as `loss` or `leader` selects each case with that part)
#   scripts/chaos/gray.sh --list
#     FAULT:ROLE         The fault lasts 40 s. From 20 s on, each producer's p90 is at most twice its healthy p90 plus
#                        10 ms. A `follower` leads no partition, a `leader` leads one topic, and so does a `controller`
#     catch-up:LIMIT     A node copies 400 MiB at 25 MB/s. The p50 of another topic stays below 50 ms
#     rejoin             A follower whose flush takes 15 ms rejoins the ISR within 10 s, under 500 records per second
#     controller-pauses  Writes to the other brokers succeed within 5 s of the start of a controller's pause
#   BROKER, LOADGEN  binaries (builds and uses the release build, and the loadgen in the broker's directory)
#   JOBS             cases that run at once (1). The `control` topic has no replica on the sick node, so its p90 shows
#                    whether the machine was too busy. The catch-up cases need more CPU, and run after the others
#   RETURN           1 also requires the node to be in all its ISRs within a minute of the end of its fault (0)
#   TRIALS           pauses in `controller-pauses` (20)
#   OUT              folder for the logs and the latencies of each case (target/gray)
# A p90 of `inf` means that a tenth of the records were still unacknowledged at the end of the fault.
# The data is in memory. Needs root, FUSE, loop devices, ip, tc, nft and mkfs.ext4.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/binaries.sh"
source "$ROOT/scripts/lib/python-client.sh"
if [ "${1:-}" != --list ]; then
  if ! unshare --net --mount test -w /dev/fuse -a -w /dev/loop-control; then
    echo "gray.sh needs root, FUSE and loop devices" >&2
    exit 77
  fi
  build_broker_and_loadgen
fi
export OUT=${OUT:-$TARGET/gray}
exec "$PYTHON" -u "$ROOT/scripts/chaos/gray/run.py" "$@"
