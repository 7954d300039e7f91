#!/usr/bin/env bash
# Measures how long a large consumer group takes to rebalance, alternating between Corelog and Apache Kafka.
# In each trial, a group reads a topic with a low produce rate and goes through these events:
#   start  all members join, spread over 5 s
#   join   one more member joins
#   leave  one member leaves cleanly
#   kill   one member disappears, and its session must expire
# An event lasts until the final assignment change, after which each partition has one owner and each member has a
# partition. The report also shows record delays, and how many members had to stop reading a partition that they kept.
#   scripts/bench/rebalance.sh [PROTOCOL...]   (all by default)
#     eager        classic protocol, range assignor
#     cooperative  classic protocol, cooperative-sticky assignor
#     consumer     KIP-848, the broker's uniform assignor
# Fails if a group does not stabilize or a partition has two owners. Needs Go, a JDK, and Maven unless KAFKA_LIBS is set.
#   OUT         results directory (bench-results/DATE-CPUS/group-MEMBERS)
#   MEMBERS     group size (200)
#   PARTITIONS  partitions of the topic (400)
#   ROUNDS      trials per broker and protocol, about three minutes each (3)
#   EVENTS      joins, leaves and kills per trial (3 of each)
#   BROKERS     brokers to run, in order (corelog kafka)
#   SESSION     session timeout in seconds (10); other group settings are Kafka's defaults
#   QUIET       seconds without a change until a group counts as stable (7); must exceed the 5 s heartbeat interval
#   BROKER      broker binary (the release-lto build)
#   COMMIT      commit of BROKER, for the report (HEAD)
#   KAFKA_LIBS  directory of Kafka 4.1 jars (downloaded once with Maven)
#   NICE        nice level of the brokers and clients, such as -15 on a busy machine (0)
#   HOLD        pause between trials while this file exists
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
usage() { sed -n '2,/^set /{/^#/s/^# \?//p}' "$0"; }
die() { echo "rebalance: $*" >&2; exit 1; }
needs() { command -v "$1" >/dev/null || die "$1 is needed (Debian: $2)"; }
case "${1:-}" in -h | --help) usage; exit ;; esac
needs go golang-go
needs java default-jdk-headless

CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench
source "$ROOT/scripts/lib/kafka-libs.sh"
compgen -G "$KAFKA_LIBS/kafka-server-4*.jar" >/dev/null || die "no Kafka 4 jars found in KAFKA_LIBS"

source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release-lto
COMMIT=${COMMIT:-$(git -C "$ROOT" rev-parse --short HEAD 2>/dev/null || echo '?')}

PROGRAM=$CACHE/rebalance-$(cat "$ROOT"/scripts/bench/rebalance/* | sha256sum | cut -c1-16)
[ -x "$PROGRAM" ] || (mkdir -p "$CACHE" && cd "$ROOT/scripts/bench/rebalance" && go build -o "$PROGRAM" .) ||
  die "scripts/bench/rebalance cannot be built"

NICE=${NICE:-0}
if [ "$NICE" != 0 ]; then
  renice -n "$NICE" -p $$ >/dev/null || die "a nice level of $NICE is not allowed"
  # With autogroup scheduling, a process's nice level applies only within its session, so set the session's too.
  [ ! -e /proc/$$/autogroup ] || echo "$NICE" >/proc/$$/autogroup
fi
MEMBERS=${MEMBERS:-200}
# Each member opens several connections.
ulimit -n "$(ulimit -H -n)"
WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-rebalance.XXXXXX")
CHILD=
# shellcheck disable=SC2329 # The trap calls it.
finish() { [ -z "$CHILD" ] || { kill "$CHILD" && wait "$CHILD"; } 2>/dev/null || true; rm -rf "$WORK"; }
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
"$PROGRAM" -corelog "$BROKER" -kafka-libs "$KAFKA_LIBS" -data "$WORK" -commit "$COMMIT" -hold "${HOLD:-}" -nice "$NICE" \
  -out "${OUT:-$ROOT/bench-results/$(date +%F)-$(nproc)cpus/group-$MEMBERS}" -members "$MEMBERS" \
  -partitions "${PARTITIONS:-400}" -rounds "${ROUNDS:-3}" -events "${EVENTS:-3}" -session "${SESSION:-10}" \
  -quiet "${QUIET:-7}" -brokers "${BROKERS:-corelog kafka}" ${1:+-protocols "$*"} &
CHILD=$!
rc=0; wait "$CHILD" || rc=$?
CHILD=
exit $rc
