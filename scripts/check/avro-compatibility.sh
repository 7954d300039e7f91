#!/usr/bin/env bash
# Compares the schema registry's Avro code with Apache Avro's Java library on random pairs of schemas: the verdict on
# compatibility, the broken rules, the printed text, the refusal of invalid schemas, and the binary form of a value.
#   PAIRS         the number of pairs (20000)
#   SEED          selects the pairs (1)
#   AVRO_VERSION  the version of the Java library (1.12.1)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
: "${CARGO:=cargo}" "${AVRO_VERSION:=1.12.1}"
libs=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/avro-$AVRO_VERSION
if ! [ -f "$libs/.complete" ]; then
  command -v mvn >/dev/null || { echo "install Maven (Debian: maven)" >&2; exit 1; }
  mvn -q -B -f "$ROOT/scripts/check/avro/pom.xml" dependency:copy-dependencies -DoutputDirectory="$libs" \
    -Davro.version="$AVRO_VERSION" >&2
  touch "$libs/.complete"
fi
cases=$(mktemp)
trap 'rm -f "$cases"' EXIT
java -Dslf4j.internal.verbosity=ERROR -cp "$libs/*" "$ROOT/scripts/check/avro/Verdicts.java" \
  "${SEED:-1}" "${PAIRS:-20000}" >"$cases"
cd "$ROOT"
"$CARGO" run --quiet -p corelog-schemas --example avro_verdicts <"$cases"
