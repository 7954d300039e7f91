# Kafka 4.1's jars for the scripts that compare this broker with it; sourced by them, with ROOT set. Gives KAFKA_LIBS, the
# folder of the jars: as it is if it is set, else fetched once through Maven.
if [ -z "${KAFKA_LIBS:-}" ]; then
  KAFKA_LIBS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/kafka
  if ! [ -f "$KAFKA_LIBS/.complete" ]; then
    command -v mvn >/dev/null || { echo "Maven is needed (Debian: maven), or KAFKA_LIBS" >&2; exit 1; }
    mkdir -p "$KAFKA_LIBS"
    mvn -q -B -f "$ROOT/scripts/interop/pom.xml" dependency:copy-dependencies -DoutputDirectory="$KAFKA_LIBS"
    touch "$KAFKA_LIBS/.complete"
  fi
fi
