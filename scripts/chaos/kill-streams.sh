#!/usr/bin/env bash
# Runs a Kafka Streams word count with exactly_once_v2 while killing the application and the broker at random times.
# Every word must be counted exactly once (see kill-streams/WordCount.java). Finally, an application with no local state
# must restore all counts from the compacted changelog.
# The last line is "N passed, N failed, N skipped"; the status is non-zero if the counts are not exact.
#   PROTOCOL       the application's group.protocol: classic (the default), or streams. With streams, a second instance
#                  runs too, and must finally take over from its standby tasks without restoring their state
#   RECORDS        input lines (1000000)
#   KILLS          number of kills of the application, and of the broker (20)
#   SEED           seed for the kill times (random, and printed)
#   CHECK_TIMEOUT  seconds to wait for the application to catch up or restore (600)
#   BROKER         broker binary (the release build, else the debug build)
#   BROKER_CMD     broker command template, with {data}, {port} and {cores} (runs BROKER).
#                  It gets SETTINGS as further arguments, each after --set unless it is interop/kafka-server.sh
#   KILL_STREAMS_CACHE  cache directory for jars ($XDG_CACHE_HOME/corelog-kill-streams)
set -uo pipefail
export LC_ALL=C.UTF-8
ROOT=$(cd "$(dirname "$0")/../.." && pwd); HERE=$ROOT/scripts/chaos/kill-streams
RECORDS=${RECORDS:-1000000} KILLS=${KILLS:-20} RANDOM=${SEED:=$$$RANDOM}
CACHE=${KILL_STREAMS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-kill-streams}
WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-kill-streams.XXXXXX"); DATA_DIR=$WORK/data
. "$ROOT/scripts/interop/lib.sh"
APPLICATION='' SECOND='' GENERATOR=''
finish() {
  local status=$?
  kill -9 ${APPLICATION:+"$APPLICATION"} ${SECOND:+"$SECOND"} ${GENERATOR:+"$GENERATOR"} 2>/dev/null; broker_kill
  if [ $status = 0 ]; then rm -rf "$WORK"; else echo "left for inspection: $WORK" >&2; fi
}
trap finish EXIT
die() { echo "FAIL  $*"; tail -n 15 "$WORK/log" "$WORK/application.log" 2>/dev/null; FAILED=1; tally; exit 1; }

{ need kcat kcat && need javac default-jdk-headless && need mvn maven; } || die "dependencies cannot be installed"
LIBS=$CACHE/jars-$(cat "$HERE/pom.xml" "$HERE/WordCount.java" | sha256sum | cut -c1-16)
if ! [ -f "$LIBS/.complete" ]; then
  rm -rf "$LIBS"; mkdir -p "$LIBS"
  mvn -q -B -f "$HERE/pom.xml" dependency:copy-dependencies -DoutputDirectory="$LIBS" >>"$WORK/log" 2>&1 ||
    die "Kafka Streams cannot be fetched"
  javac -d "$LIBS" -cp "$LIBS/*" "$HERE/WordCount.java" >>"$WORK/log" 2>&1 || die "the application does not compile"
  touch "$LIBS/.complete"
fi
source "$ROOT/scripts/lib/binaries.sh"
[ -n "${BROKER_CMD:-}" ] || use_binary BROKER corelog release dev
BROKER_CMD=${BROKER_CMD:-"$BROKER serve --data-dir {data} --listen 127.0.0.1:{port} --advertise 127.0.0.1:{port} --cores {cores}"}
SETTINGS=(group.initial.rebalance.delay.ms=0 log.retention.check.interval.ms=1000 log.cleaner.backoff.ms=1000
  group.streams.num.standby.replicas=1 group.streams.{min.,}session.timeout.ms=10000 group.streams.{min.,}heartbeat.interval.ms=1000)
if [[ $BROKER_CMD = *kafka-server.sh* ]]; then BROKER_CMD+=" ${SETTINGS[*]}"; else BROKER_CMD+=$(printf ' --set %s' "${SETTINGS[@]}"); fi
BOOTSTRAP=127.0.0.1:$("$ROOT/scripts/lib/free-port.py"); if [ "$(nproc)" -gt 1 ]; then ALL_CORES=("0,1" 0); else ALL_CORES=(0); fi
cores() { echo "${ALL_CORES[RANDOM % ${#ALL_CORES[@]}]}"; }
word_count() { exec java -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xmx512m -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$LIBS:$LIBS/*" WordCount "$1" "$BOOTSTRAP" "${@:2}"; }
application_start() { (word_count run "$WORK/state") >>"$WORK/application.log" 2>&1 & APPLICATION=$!; disown; }
second_start() { (word_count run "$WORK/second-state") >>"$WORK/second.log" 2>&1 & SECOND=$!; disown; }
second_has() { grep -qE "^TASKS $1" <<<"$(grep '^TASKS' "$WORK/second.log" | tail -n 1)"; }
second_restored() { awk '/^RESTORED/ { sum += $2 } END { print sum + 0 }' "$WORK/second.log"; }
broker_restart() { kill -TERM "$BROKER_PID"; wait "$BROKER_PID"; broker_start "$(cores)"; }
running() { [ "$(grep -c '^RUNNING' "$WORK/application.log")" -gt "$1" ]; }
# between_ms MIN MAX: sleeps for a random time.
between_ms() { local ms=$(($1 + RANDOM % ($2 - $1 + 1))); sleep "$(printf '%d.%03d' $((ms / 1000)) $((ms % 1000)))"; }

echo "seed $SEED: $RECORDS lines, $KILLS kills of the application and of the broker, at $BOOTSTRAP"
broker_start "$(cores)" || die "the broker failed to start"
(word_count create) >>"$WORK/log" 2>&1 || die "the topics cannot be created"
application_start
[ "${PROTOCOL:-}" != streams ] || second_start
# Spread the input over the expected duration of the kills.
(word_count generate 0 "$RECORDS" $((KILLS * 6 + 5))) >>"$WORK/log" 2>&1 & GENERATOR=$!
BEGAN=$SECONDS
for ((i = 1; i <= KILLS; i++)); do
  # Kill the application while it processes, while it restores, or while the broker is down.
  seen=$(grep -c '^RUNNING' "$WORK/application.log"); [ $((RANDOM % 3)) = 0 ] || eventually 60 running "$((seen > 0 ? seen - 1 : 0))" || true
  between_ms 1000 4000
  kill -0 "$APPLICATION" 2>/dev/null || die "the application exited unexpectedly before kill $i"
  case $((RANDOM % 3)) in
    0) kill -9 "$APPLICATION"; between_ms 0 1500; application_start; between_ms 500 3000; broker_kill; broker_start "$(cores)" ;;
    1) broker_kill; between_ms 0 500; kill -9 "$APPLICATION"; application_start; broker_start "$(cores)" ;;
    2) broker_kill; broker_start "$(cores)"; between_ms 0 3000; kill -9 "$APPLICATION"; application_start ;;
  esac || die "the broker failed to restart after kill $i"
  if [ -n "$SECOND" ] && [ $((i % 3)) = 0 ]; then kill -9 "$SECOND" || die "the second instance exited unexpectedly"; second_start; fi
  [ $((i % 5)) != 0 ] || echo "killed $i times each in $((SECONDS - BEGAN)) s"
done
wait $GENERATOR || die "the input was not written"
GENERATOR=
( word_count check "$RECORDS" "${CHECK_TIMEOUT:-600}" ) >"$WORK/verdict" 2>>"$WORK/log"; RC=$?
tail -n 1 "$WORK/verdict"
if [ $RC = 0 ]; then PASSED=1; else FAILED=1; fi
kill -0 "$APPLICATION" 2>/dev/null || { echo "FAIL  the application exited unexpectedly"; FAILED=1; }
if [ -n "$SECOND" ]; then
  eventually 120 second_has 'active [1-7] standby [1-4]' || die "the second instance has no standby tasks"
  # Let the standby tasks read the last commit.
  sleep 10; before=$(second_restored)
  kill -9 "$APPLICATION"; APPLICATION=$SECOND SECOND=
  eventually 120 second_has 'active 8 standby 0' || die "the second instance has not taken over"
  (word_count generate "$RECORDS" $((RECORDS + 4000)) 2) >>"$WORK/log" 2>&1 || die "more lines cannot be written"
  RECORDS=$((RECORDS + 4000))
  ( word_count check "$RECORDS" "${CHECK_TIMEOUT:-600}" ) 2>>"$WORK/log" || die "the counts are wrong after the takeover"
  restored=$(($(second_restored) - before)); echo "the standby took over and restored $restored records"
  # A partition of the compacted changelog has about 250 records.
  if [ "$restored" -lt 100 ]; then PASSED=$((PASSED + 1)); else FAILED=1; fi
fi
# A small amount of data stays in the journal until a clean shutdown, and the active segment is never compacted. To make
# the changelog compactable, restart twice and write more lines in between.
MORE=$((RECORDS + 4000))
{ broker_restart && (word_count generate "$RECORDS" $MORE 2) >>"$WORK/log" 2>&1; } || die "more lines cannot be written"
( word_count check $MORE "${CHECK_TIMEOUT:-600}" ) >"$WORK/verdict" 2>>"$WORK/log" || { tail -n 1 "$WORK/verdict"; FAILED=1; }
kill -9 "$APPLICATION"
broker_restart || die "the broker failed to restart"
( word_count restore $MORE "${CHECK_TIMEOUT:-600}" "$WORK/restored" ) >"$WORK/verdict" 2>>"$WORK/log"; RC=$?
tail -n 1 "$WORK/verdict"
if [ $RC = 0 ]; then PASSED=$((PASSED + 1)); else FAILED=1; fi
echo "$((SECONDS - BEGAN)) s"
tally
[ $FAILED = 0 ]
