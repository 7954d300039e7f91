#!/usr/bin/env bash
# Runs three nodes with TLS, ACLs and all features under faults, and checks for data loss, stalls, leaks and slowdown.
# engine/docs/testing.md describes the clients, the faults and the checks.
#   scripts/chaos/soak.sh [HOURS]      (2; fractions such as 0.05 are allowed)
#   scripts/chaos/soak.sh --self-test  only verify that the checks can fail; every run does this first
# A run of less than an hour reports the trends but does not check them. The first violation ends the run.
# The last line is "soak: N passed, M failed". Needs root, FUSE and loop devices.
#   ARCHIVE       release archive from server/deploy/build.sh with the binary under test
#   BROKER        the binary under test, without ARCHIVE (the release build)
#   CHECKER       the check-history program of engine/checker (a new release build)
#   SEED          seed for the order, targets and durations of the faults (random, and printed)
#   LOAD          factor for the rates of the clients (1, which is about 1 MB/s)
#   GAP_SECONDS   time from the recovery to the next fault (40). The trends need at least 30
#   FAULTS        faults to inject once each, in this order, instead of running for HOURS: all, gray, or names from
#                 soak/faults.py
#   OUT           folder of the report (target/soak/DATE-TIME)
#   TMPDIR        directory for data and logs, which are kept after a failure (/var/tmp)
#   SOAK_CACHE    cache directory for the clients ($XDG_CACHE_HOME/corelog-soak)
#   CARGO         cargo command
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
HERE=$ROOT/scripts/chaos/soak
STREAMS=$ROOT/scripts/chaos/kill-streams
source "$ROOT/scripts/lib/binaries.sh"
CACHE=${SOAK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-soak}
(
  source "$ROOT/scripts/lib/steps.sh"
  install_missing python3:python3-venv javac:default-jdk-headless mvn:maven ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs
)
PYTHON_CACHE=$CACHE source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/minio.sh"

# The packages that confluent-kafka's Avro serializer imports, and the library for the plots.
"$VENV/bin/pip" install --quiet --disable-pip-version-check attrs==26.1.0 authlib==1.10.0 cachetools==8.0.5 \
  certifi==2026.10.19.post1 fastavro==1.15.0 httpx2==2.18.4 matplotlib==3.11.2

digest() { cat "$@" | sha256sum | cut -c1-16; }
SOURCES=("$STREAMS/WordCount.java" "$HERE"/java/*.java)
JARS=$CACHE/jars-$(digest "$STREAMS/pom.xml")
CLASSES=$JARS/classes-$(digest "${SOURCES[@]}")
[ -f "$JARS/.complete" ] || mvn -q -B -f "$STREAMS/pom.xml" dependency:copy-dependencies -DoutputDirectory="$JARS"
[ -f "$CLASSES/.complete" ] || javac -d "$CLASSES" -cp "$JARS/*" "${SOURCES[@]}"
touch "$JARS/.complete" "$CLASSES/.complete"
[ -n "${CHECKER:-}" ] || cargo_build -p corelog-checker --bin check-history
use_binary CHECKER check-history release

export CLASSPATH="$CLASSES:$JARS/*" BROKER=${BROKER:-$(profile_dir "${PROFILE:-release}")/corelog}
export OUT=${OUT:-$TARGET/soak/$(date +%F-%H%M%S)} TMPDIR=${TMPDIR:-/var/tmp}
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
"$PYTHON" "$HERE/self_test.py"
[ "${1:-}" != --self-test ] || exit 0
if ! unshare --net --mount test -w /dev/fuse -a -w /dev/loop-control; then
  echo "the soak needs root, FUSE and loop devices" >&2
  exit 77
fi
exec unshare --net --mount "$PYTHON" -u "$HERE/run.py" "$@"
