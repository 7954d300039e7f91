#!/usr/bin/env bash
# Checks that the broker flushes the device for every acknowledgement, which a kill -9 test cannot show.
# A producer sends records one at a time with acks=all to a broker on a loop device. The device's flush count (field 16
# of /proc/diskstats) must rise by at least the number of records. As a control, a broker with journal flushes disabled
# must fail the same check.
# Needs root for loop devices; exits with status 77 if they are unavailable.
#   RECORDS        number of records (200)
#   BROKER         broker binary (the release build, else the debug build)
#   FAULTY_BROKER  broker binary that supports CORELOG_FAULT (BROKER if it does, else the one of `cargo test`,
#                  which is built unless BROKER is set)
set -euo pipefail
source "$(dirname "$0")/../lib/loop-disk.sh"
RECORDS=${RECORDS:-200}
source "$ROOT/scripts/lib/python-client.sh"
GIVEN_BROKER=${BROKER:-}
use_binary BROKER corelog release dev
if [ -z "${FAULTY_BROKER:-}" ] && grep -qs CORELOG_FAULT "$BROKER"; then FAULTY_BROKER=$BROKER; fi
FAULTY_BROKER=${FAULTY_BROKER:-$TARGET/debug/corelog}
loop_disk 512M
if ! grep -qs CORELOG_FAULT "$FAULTY_BROKER"; then
  [ -z "$GIVEN_BROKER" ] || { echo "$FAULTY_BROKER does not support CORELOG_FAULT; set FAULTY_BROKER to a test build"; exit 1; }
  "${CARGO:-cargo}" test --quiet --manifest-path "$ROOT/Cargo.toml" --package corelog --test process --no-run
fi

flushes() { awk -v device="$LOOP" '$3 == device { print $19 }' /proc/diskstats; }
[[ $(flushes) =~ ^[0-9]+$ ]] || skip "this kernel does not count flushes"
before=$(flushes); for _ in 1 2 3; do dd if=/dev/zero of="$DISK/probe" bs=4096 count=1 oflag=dsync conv=notrunc status=none; done
[ $(($(flushes) - before)) -ge 3 ] || skip "loop devices do not count flushes here"

# count BINARY: sets ACKNOWLEDGED and FLUSHES
count() {
  rm -rf "$DISK/data"
  start_broker "$1" --memory 64MiB --journal 64MiB || exit 1
  read -r ACKNOWLEDGED FLUSHES < <("$PYTHON" - "$PORT" "$RECORDS" "$LOOP" <<'P'
import sys
from confluent_kafka import Producer

port, records, device = sys.argv[1], int(sys.argv[2]), sys.argv[3]


def flushes():
    with open("/proc/diskstats") as stats:
        return next(int(line.split()[18]) for line in stats if line.split()[2] == device)


acknowledged = 0


def delivered(error, _message):
    global acknowledged
    acknowledged += error is None


producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}", "acks": "all", "linger.ms": 0})
# The first record creates the topic. Exclude the flushes that this causes.
producer.produce("flushes", b"first")
producer.flush(60)
before = flushes()
for number in range(records):
    producer.produce("flushes", b"%d" % number, on_delivery=delivered)
    producer.flush(60)
print(acknowledged, flushes() - before)
P
)
  stop_broker || { echo "the broker did not stop cleanly:"; cat "$WORK/log"; exit 1; }
}

count "$BROKER"
echo "$ACKNOWLEDGED acknowledged one at a time, $FLUSHES flushes of $LOOP"
[ "$ACKNOWLEDGED" = "$RECORDS" ] && [ "$FLUSHES" -ge "$RECORDS" ] || { echo "FAILED: fewer flushes than acknowledgements"; exit 1; }
export CORELOG_FAULT=unflushed:durable-write:1+
count "$FAULTY_BROKER"
echo "control, without the flush: $ACKNOWLEDGED acknowledged, $FLUSHES flushes"
[ "$ACKNOWLEDGED" = "$RECORDS" ] && [ "$FLUSHES" -lt "$RECORDS" ] || { echo "FAILED: the control run must acknowledge all records with fewer flushes"; exit 1; }
echo "flush-count: passed"
