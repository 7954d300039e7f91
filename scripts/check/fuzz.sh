#!/usr/bin/env bash
# Runs the fuzz targets of engine/fuzz, starting from engine/fuzz/seeds and the corpus of earlier runs. An input that
# panics, hangs or exceeds the memory limit is saved and fails the run.
#   scripts/check/fuzz.sh [SECONDS]    fuzz each target for this long (60)
#   scripts/check/fuzz.sh TARGET FILE  replay a saved input
#   scripts/check/fuzz.sh check        only check that every target and the seed generator compile
#   TARGETS         targets to run ("frame request batch file remote mirror security"); the last four are slow to build
#   CARGO           cargo command
#   FUZZ_SANITIZER  address (default) or none
# Needs a C++ compiler, and installs cargo-fuzz on first use. Exits with status 77 if either is unavailable.
set -euo pipefail
cd "$(dirname "$0")/../../engine"
CARGO=${CARGO:-cargo}
if [ "${1:-}" = check ]; then
  # A check links nothing, so libFuzzer need not be compiled.
  CUSTOM_LIBFUZZER_PATH=/nonexistent/libfuzzer.a \
    exec "$CARGO" check --manifest-path fuzz/Cargo.toml --all-features --bins --examples
fi
command -v c++ >/dev/null || { echo "fuzz: skipped, there is no C++ compiler"; exit 77; }
if ! command -v cargo-fuzz >/dev/null && ! "$CARGO" install --locked --quiet --debug cargo-fuzz; then
  echo "fuzz: skipped, cargo-fuzz cannot be installed"; exit 77
fi
TARGETS=${TARGETS:-frame request batch file remote mirror security}
# cargo-fuzz takes --features only once.
FEATURES=
[[ ! " $TARGETS " =~ \ (file|remote|mirror)\  ]] || FEATURES=files
[[ " $TARGETS " != *" security "* ]] || FEATURES+=${FEATURES:+,}security
TRIPLE=$(rustc -vV | sed -n 's/^host: //p')
TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/fuzz/target}
mkdir -p "$TARGET_DIR"
# Overflow checks and debug assertions are on; see the profile in fuzz/Cargo.toml.
# RUSTC_BOOTSTRAP unlocks the sanitizer on stable Rust. The sanitizer enforces the limit on each allocation.
RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$TARGET_DIR "$CARGO" fuzz build ${FEATURES:+--features "$FEATURES"} \
  --sanitizer "${FUZZ_SANITIZER:-address}" --target "$TRIPLE"

# Limits each allocation to 64 MB. Targets that decompress get more, because a zstd window can be 128 MiB.
run() {
  local target=$1 malloc_mb=64; shift
  [ "$target" != batch ] && [ "$target" != file ] || malloc_mb=160
  ASAN_OPTIONS=detect_odr_violation=0:${ASAN_OPTIONS:-} "$TARGET_DIR/$TRIPLE/release/$target" \
    -rss_limit_mb=1024 -malloc_limit_mb="$malloc_mb" -timeout=10 -max_len=65536 -print_final_stats=1 \
    -artifact_prefix="$TARGET_DIR/fuzz-$target-" "$@"
}

case ${1:-60} in
  *[!0-9]*) run "$1" "$2"; exit ;;
esac
# Run all targets in parallel.
declare -A running
for target in $TARGETS; do
  mkdir -p "$TARGET_DIR/fuzz-corpus/$target"
  run "$target" -max_total_time="${1:-60}" "$TARGET_DIR/fuzz-corpus/$target" "fuzz/seeds/$target" \
    >"$TARGET_DIR/fuzz-$target.log" 2>&1 &
  running[$target]=$!
done
failed=0
for target in $TARGETS; do
  rc=0; wait "${running[$target]}" || rc=$?
  echo "--- fuzz: $target for ${1:-60} s, status $rc"
  grep -E '^==|panicked|^assertion|left:|right:|ERROR|Test unit|stat::number|^Done' "$TARGET_DIR/fuzz-$target.log" || rc=1
  [ $rc = 0 ] || failed=1
done
[ $failed = 0 ] || exit 1
echo "fuzz: passed"
