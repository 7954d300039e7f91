# Shared by the interop checks; sourced by run.sh, which sets WORK, CACHE, BOOTSTRAP and the limits.

# --- checks and assertions ---
PASSED=0 FAILED=0 SKIPPED=0

# check NAME COMMAND...: runs one check in a subshell under `set -e`. Status 0 passes and 77 skips. Any other status
# fails and prints the end of the output. The command may use $WORK/out and other files in $WORK.
check() {
  local name=$1 log=$WORK/check.log rc; shift
  if [ -n "${INTEROP_ONLY:-}" ] && ! [[ $name =~ $INTEROP_ONLY ]]; then return 0; fi
  : >"$log"
  ( set -e; "$@" ) >>"$log" 2>&1; rc=$?
  case $rc in
    0) PASSED=$((PASSED + 1)); echo "pass  $name" ;;
    77) SKIPPED=$((SKIPPED + 1)); echo "skip  $name: $(tail -1 "$log")" ;;
    *) FAILED=$((FAILED + 1)); echo "FAIL  $name (status $rc)"; grep -vx 'null\|Tools.Left\|' "$log" | tail -n 15 | cut -c1-400 | sed 's/^/      | /' ;;
  esac
  { echo "=== $name: $rc"; cat "$log"; } >>"$WORK/log"
}
tally() { echo "$PASSED passed, $FAILED failed, $SKIPPED skipped"; }
skip() { echo "$*"; exit 77; }

want() { grep -qE -- "$1" "$2" || { echo "expected /$1/ in:"; head -c 4000 "$2"; return 1; }; }
deny() { ! grep -qE -- "$1" "$2" || { echo "did not expect /$1/ in:"; head -c 4000 "$2"; return 1; }; }
same() { [ "$1" = "$2" ] || { echo "got '$1', expected '$2'"; return 1; }; }
# eventually SECONDS COMMAND...: retries the command until it succeeds or the time is up.
eventually() { local end=$((SECONDS + $1)); shift; until "$@"; do [ $SECONDS -lt $end ] || return 1; sleep 0.1; done; }

# --- dependencies ---
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }
apt_updated=
apt_update() { [ -n "$apt_updated" ] || { as_root apt-get update -qq && apt_updated=1; }; }
# need COMMAND PACKAGE: installs the Debian package if the command is missing.
need() {
  command -v "$1" >/dev/null && return 0
  echo "installing $2"
  apt_update && as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >>"$WORK/log" 2>&1
}
# Downloads Kafka's tools with Maven and compiles the Java programs. The result is cached by a hash of the sources.
jars() {
  local here stamp; here=$(dirname "${BASH_SOURCE[0]}")
  stamp=$(cat "$here/pom.xml" "$here/Tools.java" "$here"/clients/*.java | sha256sum | cut -c1-16)
  LIBS=$CACHE/jars-$stamp
  [ -f "$LIBS/.complete" ] && return 0
  rm -rf "$LIBS"; mkdir -p "$LIBS"
  echo "fetching Kafka's tools through Maven"
  mvn -q -B -f "$here/pom.xml" dependency:copy-dependencies -DoutputDirectory="$LIBS" >>"$WORK/log" 2>&1 || return 1
  javac -d "$LIBS" -cp "$LIBS/*" "$here/Tools.java" "$here"/clients/*.java && touch "$LIBS/.complete"
}

# --- Kafka's tools ---
JAVA_OPTIONS=(-XX:+UseSerialGC -Xmx512m -Dorg.slf4j.simpleLogger.defaultLogLevel=warn)
T=org.apache.kafka.tools

# One JVM runs all tools, controlled through two pipes (see Tools.java), so two tools cannot run in one pipeline.
# INTEROP_JVM=each starts a JVM per call instead.
tools_start() {
  [ "${INTEROP_JVM:-shared}" = shared ] || return 0
  if ! [ -p "$WORK/requests" ]; then mkfifo "$WORK/requests" "$WORK/responses"; exec 7<>"$WORK/requests" 8<>"$WORK/responses"; fi
  java "${JAVA_OPTIONS[@]}" -cp "$LIBS:$LIBS/*" Tools $$ <"$WORK/requests" >"$WORK/responses" 2>>"$WORK/tools.log" &
  echo $! >"$WORK/tools.pid"; disown # stops Bash from reporting its exit after the summary
}
tools_stop() { [ ! -s "$WORK/tools.pid" ] || kill -9 "$(cat "$WORK/tools.pid")" 2>/dev/null || true; }
# kafka CLASS ARGUMENT...: runs a Kafka tool with the caller's stdin, stdout and stderr.
kafka() {
  local rc fd=/proc/$BASHPID/fd
  if [ "${INTEROP_JVM:-shared}" = each ]; then timeout "${TOOL_LIMIT:-300}" java "${JAVA_OPTIONS[@]}" -cp "$LIBS/*" "$@"; return; fi
  # Use a subshell: this shell's stdout must not be redirected, even briefly, while the JVM opens it.
  (IFS=$'\x1f'; printf '%s\n' "$fd/0"$'\x1f'"$fd/1"$'\x1f'"$fd/2"$'\x1f'"$*" >&7)
  if ! read -r -t "${TOOL_LIMIT:-300}" -u 8 rc; then echo "$1 timed out; restarting the JVM"; tools_stop; tools_start; return 124; fi
  [ "$rc" = 0 ] || { echo "$1 exited with status $rc"; return "${rc%% *}"; }
}
topics() { kafka $T.TopicCommand --bootstrap-server "$BOOTSTRAP" "$@"; }
# create TOPIC [PARTITIONS] [ARGUMENT...]: creates a topic and waits until every partition has a leader. Apache Kafka
# responds before that. If it then rejects an idempotent producer's first batch but accepts the second, every retry of
# the first fails as out of order.
create() {
  topics --create --topic "$1" --partitions "${2:-1}" --replication-factor 1 "${@:3}" || return 1
  offsets --topic "$1" >"$WORK/created"
  [ "$(grep -c . "$WORK/created")" = "${2:-1}" ]
}
offsets() { kafka $T.GetOffsetShell --bootstrap-server "$BOOTSTRAP" "$@"; }
configs() { kafka $T.ConfigCommand --bootstrap-server "$BOOTSTRAP" "$@"; }
# By default the console producer times out after 1.5 s and drops a record after three retries. Raise both limits so
# that a slow machine passes. Dropped records are only logged, so check the log.
console_producer() {
  kafka $T.ConsoleProducer --bootstrap-server "$BOOTSTRAP" --message-send-max-retries 1000000 --request-timeout-ms 30000 "$@" 2>"$WORK/producer.err"
  cat "$WORK/producer.err"; deny ' ERROR ' "$WORK/producer.err"
}
# The console consumer exits only after its pending fetch completes, so keep the fetch wait short.
console_consumer() { kafka $T.consumer.ConsoleConsumer --bootstrap-server "$BOOTSTRAP" --timeout-ms 60000 --command-property fetch.max.wait.ms=20 "$@"; }
kc() { timeout "${TOOL_LIMIT:-300}" kcat -b "$BOOTSTRAP" "$@"; }

# --- starting and stopping the broker ---
# BROKER_CMD is a template with {data}, {port} and {cores}. OWN_BROKER is empty when testing an external broker.
broker_responds() { kill -0 "$BROKER_PID" 2>/dev/null || { echo "the broker exited: $(tail -3 "$WORK/broker.log")"; exit 1; }; kcat -b "$BOOTSTRAP" -L -m 2 >/dev/null 2>&1; }
broker_start() {
  local c=${BROKER_CMD:?}; c=${c//\{data\}/$DATA_DIR}; c=${c//\{port\}/${BOOTSTRAP##*:}}; c=${c//\{cores\}/$1}
  echo "--- $c" >>"$WORK/broker.log"
  # shellcheck disable=SC2086 # the template is a command line
  setsid $c </dev/null >>"$WORK/broker.log" 2>&1 &
  BROKER_PID=$!
  eventually 120 broker_responds || { echo "the broker does not respond"; tail -5 "$WORK/broker.log"; return 1; }
}
broker_kill() { [ -z "${BROKER_PID:-}" ] || { kill -9 "$BROKER_PID" 2>/dev/null || true; wait "$BROKER_PID" 2>/dev/null || true; BROKER_PID=; }; }
