#!/usr/bin/env bash
# Checks that the broker and loadgen enable the same features in the engine and in all its dependencies. Otherwise,
# building one program after the other compiles the engine twice. The check compiles nothing.
#   CARGO  cargo command (default: cargo)
set -euo pipefail
cd "$(dirname "$0")/../.."
export LC_ALL=C

# engine_features PACKAGE: lists the crates and features of the engine's dependency tree in a build of PACKAGE.
# Cargo resolves features separately for build scripts and macros, so their dependencies are marked "build".
engine_features() {
  "${CARGO:-cargo}" tree --locked --quiet --color never --package "$1" --edges normal,build --no-dedupe \
    --charset ascii --format '{p};{f}' | awk '
    {
      match($0, /^[-|` ]*/)
      depth = RLENGTH / 4
      line = substr($0, RLENGTH + 1)
      if (line == "[build-dependencies]") { build[depth] = 1; next }
      build[depth] = build[depth - 1] || line ~ /\(proc-macro\)/
      in_engine[depth] = in_engine[depth - 1] || line ~ /^corelog-engine /
      if (!in_engine[depth]) next
      split(line, words, /[ ;]/)
      crate = words[1] " " words[2] (build[depth] ? " (build)" : "")
      print crate
      sub(/.*;/, "", line)
      for (n = split(line, features, ","); n > 0; n--) print crate ": feature " features[n]
    }' | sort -u
}

broker=$(engine_features corelog)
loadgen=$(engine_features corelog-loadgen)
[ -n "$broker" ] || { echo "shared-engine: cannot find corelog-engine in the output of cargo tree"; exit 1; }
if [ "$broker" != "$loadgen" ]; then
  echo "shared-engine: FAILED, the engine's dependencies differ between the broker and loadgen:"
  comm -23 <(echo "$broker") <(echo "$loadgen") | sed 's/^/  broker only:  /'
  comm -13 <(echo "$broker") <(echo "$loadgen") | sed 's/^/  loadgen only: /'
  echo "Update the list in loadgen/Cargo.toml: add the broker-only features and remove the loadgen-only features."
  echo "Crates marked (build) belong under [build-dependencies]."
  exit 1
fi
echo "shared-engine: the broker and loadgen share one build of the engine"
