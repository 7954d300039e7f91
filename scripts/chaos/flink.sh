#!/usr/bin/env bash
# Runs a Flink job with keyed state and an exactly-once Kafka sink (see flink/RunningCount.java) under constant input.
# Each round kills the broker, then fails the job, then does both at once. After a failure, Flink restores a checkpoint,
# repeats its commits and aborts the later transactions. The committed output must have every input exactly once.
# The last line is "N passed, N failed, N skipped"; the status is non-zero if the counts are not exact.
#   BROKER       broker binary (builds and uses the release build)
#   PORT         the broker's port (a free one)
#   ROUNDS       number of rounds (5)
#   TIMEOUT      seconds to wait for the job to make progress or catch up (300)
#   FLINK_CACHE  cache directory for jars ($XDG_CACHE_HOME/corelog-flink)
set -uo pipefail
export LC_ALL=C.UTF-8
ROOT=$(cd "$(dirname "$0")/../.." && pwd); HERE=$ROOT/scripts/chaos/flink
ROUNDS=${ROUNDS:-5} TIMEOUT=${TIMEOUT:-300}
CACHE=${FLINK_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-flink}
WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-flink.XXXXXX"); DATA_DIR=$WORK/data
. "$ROOT/scripts/interop/lib.sh"
JOB='' GENERATOR=''
finish() {
  local status=$?
  kill -9 ${JOB:+"$JOB"} ${GENERATOR:+"$GENERATOR"} 2>/dev/null; broker_kill
  if [ $status = 0 ]; then rm -rf "$WORK"; else echo "left for inspection: $WORK" >&2; fi
}
trap finish EXIT
die() { echo "FAIL  $*"; tail -n 15 "$WORK/log" "$WORK/job.log" 2>/dev/null; FAILED=1; tally; exit 1; }

{ need kcat kcat && need javac default-jdk-headless && need mvn maven; } || die "dependencies cannot be installed"
LIBS=$CACHE/jars-$(cat "$HERE/pom.xml" "$HERE/RunningCount.java" | sha256sum | cut -c1-16)
if ! [ -f "$LIBS/.complete" ]; then
  rm -rf "$LIBS"; mkdir -p "$LIBS"
  mvn -q -B -f "$HERE/pom.xml" dependency:copy-dependencies -DoutputDirectory="$LIBS" >>"$WORK/log" 2>&1 ||
    die "Flink cannot be fetched"
  javac -proc:none -d "$LIBS" -cp "$LIBS/*" "$HERE/RunningCount.java" >>"$WORK/log" 2>&1 ||
    die "the job does not compile"
  touch "$LIBS/.complete"
fi
source "$ROOT/scripts/lib/binaries.sh"
build_broker
BROKER_CMD="$BROKER serve --data-dir {data} --listen 127.0.0.1:{port} --memory 512MiB --journal 64MiB"
BOOTSTRAP=127.0.0.1:${PORT:-$("$ROOT/scripts/lib/free-port.py")}

running_count() {
  exec java -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xmx1g -Djava.io.tmpdir="$WORK" \
    -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$LIBS:$LIBS/*" RunningCount "$1" "$BOOTSTRAP" "${@:2}"
}
events() { grep -c "^$1 " "$WORK/job.log"; }
has_events() { kill -0 "$JOB" 2>/dev/null || die "the job exited"; [ "$(events "$1")" -ge "$2" ]; }
await_events() { eventually "$TIMEOUT" has_events "$1" "$2" || die "the job did not report $1 within $TIMEOUT s"; }
# Waits for three more checkpoints, and then for a random part of the checkpoint interval.
await_progress() { await_events CHECKPOINT $(($(events CHECKPOINT) + 3)); sleep "0.$((RANDOM % 5))$((RANDOM % 10))"; }
# fail_job COMMAND...: makes a subtask fail, runs the command, and waits until Flink has restored a checkpoint.
fail_job() {
  local restores; restores=$(events RESTORED)
  touch "$WORK/fail"
  eventually "$TIMEOUT" test ! -e "$WORK/fail" || die "the job does not process records"
  "$@"
  await_events RESTORED $((restores + 1))
}
broker_crash() { broker_kill; sleep $((RANDOM % 3)); broker_start '' || die "the broker failed to restart"; }

broker_start '' || die "the broker failed to start"
(running_count create) >>"$WORK/log" 2>&1 || die "the topics cannot be created"
: >"$WORK/job.log"
(running_count run "$WORK/checkpoints" "$WORK/fail") >>"$WORK/job.log" 2>&1 & JOB=$!; disown
(running_count generate "$WORK/stop") >"$WORK/records" 2>>"$WORK/log" & GENERATOR=$!
for ((round = 1; round <= ROUNDS; round++)); do
  await_progress; broker_crash
  await_progress; fail_job true
  await_progress; fail_job broker_crash
  echo "round $round: $(events CHECKPOINT) checkpoints and $(events RESTORED) restores after $SECONDS s"
done
await_progress
touch "$WORK/stop"
wait "$GENERATOR" || die "the input was not written"
GENERATOR=
(running_count check "$(cat "$WORK/records")" "$TIMEOUT") 2>>"$WORK/log" || die "the output differs from the input"
PASSED=1
tally
