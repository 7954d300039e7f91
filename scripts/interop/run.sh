#!/usr/bin/env bash
# Tests a broker with unmodified Kafka clients and tools. pom.xml gives the version of the Java clients and tools.
#   scripts/interop/run.sh [--kafka | HOST:PORT]
# Without an argument, starts BROKER on a free port with a temporary data directory. It then also
# kills the broker, restarts it and reads everything again.
# With --kafka, does the same with Apache Kafka of the clients' version, to show that the checks expect Kafka's
# behaviour. The checks of the secure cluster are skipped, because they use Corelog's flags and subcommands.
# Installs missing dependencies: kcat, a JDK, Node.js and Go with apt, and the clients from their package registries.
# The last line is "N passed, N failed, N skipped"; the status is non-zero if anything failed.
#   INTEROP_LINES     size of the corpus: a number of lines (200000), or all
#   INTEROP_ONLY      extended regex: run only the checks whose names match
#   INTEROP_JVM=each  start a JVM for each tool call (slow) instead of sharing one
#   INTEROP_DATA_DIR  data directory of the broker at HOST:PORT, for the dump-log check
#   INTEROP_RESTART_CORES  cores after the restart: same, other or a list (same or other, at random)
#   INTEROP_CACHE     cache directory for clients and jars ($XDG_CACHE_HOME/corelog-interop)
#   BROKER            broker binary (the release build, else the debug build)
#   BROKER_CMD        broker command template, with {data}, {port} and {cores} (runs BROKER)
set -uo pipefail
export LC_ALL=C.UTF-8
HERE=$(cd "$(dirname "$0")" && pwd); ROOT=$(cd "$HERE/../.." && pwd)
CACHE=${INTEROP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-interop}
WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-interop.XXXXXX"); RUN=$(basename "$WORK" | cut -d. -f2)
. "$HERE/lib.sh"; . "$HERE/real_input.sh"; . "$HERE/kcat.sh"; . "$HERE/tools.sh"; . "$HERE/clients.sh"; . "$HERE/share.sh"; . "$HERE/secure.sh"; . "$HERE/oauth.sh"
. "$HERE/protocol.sh"
source "$ROOT/scripts/lib/binaries.sh"
finish() { local rc=$?; tools_stop; broker_kill; secure_stop; if [ $rc = 0 ]; then rm -rf "$WORK"; else echo "left for inspection: $WORK" >&2; fi; }
trap finish EXIT
die() { echo "FAIL  $*"; tail -n 15 "$WORK/log" 2>/dev/null; FAILED=$((FAILED + 1)); tally; exit 1; }

need kcat kcat || die "kcat cannot be installed"
need javac default-jdk-headless || die "no JDK can be installed"
need mvn maven || die "maven cannot be installed"
[ -n "$(find /var/lib/apt/lists -name '*Packages*' -print -quit 2>/dev/null)" ] || apt_update || true
jars || die "Kafka's tools cannot be fetched"

IS_KAFKA=
if [ "${1:-}" = --kafka ]; then
  IS_KAFKA=1 BROKER_CMD="$HERE/kafka-server.sh $LIBS {data} {port} $("$ROOT/scripts/lib/free-port.py")"; shift
fi
if [ $# -gt 0 ]; then
  OWN_BROKER='' BOOTSTRAP=$1 DATA_DIR=${INTEROP_DATA_DIR:-}
else
  OWN_BROKER=1 BOOTSTRAP=127.0.0.1:$("$ROOT/scripts/lib/free-port.py") DATA_DIR=$WORK/data
  [ -n "$IS_KAFKA" ] || use_binary BROKER corelog release dev
  BROKER_CMD=${BROKER_CMD:-"$BROKER serve --data-dir {data} --listen 127.0.0.1:{port} --advertise 127.0.0.1:{port} --cores {cores}"}
  if [ "$(nproc)" -gt 1 ]; then CORES=0,1 OTHER=0; else CORES=0 OTHER=0; fi
  broker_start $CORES || die "the broker failed to start: $BROKER_CMD"
fi
echo "interop against $BOOTSTRAP${OWN_BROKER:+ (started here: ${BROKER_CMD%% *})}"
tools_start

kcat_checks
tools_checks
clients_checks
examples_checks
protocol_checks
share_checks
real_input
if [ -n "$OWN_BROKER" ]; then
  case ${INTEROP_RESTART_CORES:-} in
    '') [ $((RANDOM % 2)) = 0 ] || CORES=$OTHER ;;
    same) ;;
    other) CORES=$OTHER ;;
    *) CORES=$INTEROP_RESTART_CORES ;;
  esac
  restart() { broker_kill; broker_start "$CORES"; }
  echo "kill -9, restart with --cores $CORES"
  restart || die "the broker failed to restart"
  real_input_after_restart
  share_checks_after_restart " after kill -9"
  oauth_checks
  if [ -n "$IS_KAFKA" ]; then check "secure" skip "needs Corelog"; else secure_checks; fi
else
  share_checks_after_restart
  check "after kill -9" skip "the broker was not started here"
fi
tally
[ $FAILED = 0 ] && [ $PASSED -gt 0 ]
