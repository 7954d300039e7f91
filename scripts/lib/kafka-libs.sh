# Sets KAFKA_LIBS to a directory of Kafka 4.1 jars, downloaded once with Maven, unless it is already set.
# Source this file with ROOT set to the repository root.
if [ -z "${KAFKA_LIBS:-}" ]; then
  KAFKA_LIBS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/kafka
  if ! [ -f "$KAFKA_LIBS/.complete" ]; then
    command -v mvn >/dev/null || { echo "install Maven (Debian: maven) or set KAFKA_LIBS" >&2; exit 1; }
    mkdir -p "$KAFKA_LIBS"
    mvn -q -B -f "$ROOT/scripts/interop/pom.xml" dependency:copy-dependencies -DoutputDirectory="$KAFKA_LIBS"
    touch "$KAFKA_LIBS/.complete"
  fi
fi
