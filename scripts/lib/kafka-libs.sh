# Sets KAFKA_LIBS to a directory of Kafka's jars, downloaded once with Maven, unless it is already set.
# The version is KAFKA_VERSION, or else 4.1.0, which the published benchmarks compare with.
# Source this file with ROOT set to the repository root.
if [ -z "${KAFKA_LIBS:-}" ]; then
  KAFKA_LIBS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/kafka${KAFKA_VERSION:+-$KAFKA_VERSION}
  if ! [ -f "$KAFKA_LIBS/.complete" ]; then
    command -v mvn >/dev/null || { echo "install Maven (Debian: maven) or set KAFKA_LIBS" >&2; exit 1; }
    mkdir -p "$KAFKA_LIBS"
    mvn -q -B -f "$ROOT/scripts/interop/pom.xml" dependency:copy-dependencies -DoutputDirectory="$KAFKA_LIBS" \
      -Dkafka.version="${KAFKA_VERSION:-4.1.0}"
    touch "$KAFKA_LIBS/.complete"
  fi
fi
