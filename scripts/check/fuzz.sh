#!/usr/bin/env bash
# Runs the fuzz targets of engine/fuzz, starting from engine/fuzz/seeds and the corpus of earlier runs. An input that
# panics, hangs or exceeds the memory limit is saved and fails the run.
#   scripts/check/fuzz.sh [SECONDS]    fuzz each target for this long (60)
#   scripts/check/fuzz.sh TARGET FILE  replay a saved input
#   scripts/check/fuzz.sh seeds        generate engine/fuzz/seeds again
#   TARGETS         targets to run ("frame request batch file remote mirror security"); the last four are slow to build
#   JOBS            targets that run at the same time (the number of CPUs)
#   CARGO           cargo command
#   FUZZ_SANITIZER  address (default) or none
#   FUZZ_BINARIES   directory with existing binaries of the targets (a new build)
# Needs a C++ compiler, and exits with status 77 without one.
set -euo pipefail
[ $# -lt 2 ] || INPUT=$(realpath "$2")
cd "$(dirname "$0")/../../engine"
CARGO=${CARGO:-cargo}
command -v c++ >/dev/null || { echo "fuzz: skipped, there is no C++ compiler"; exit 77; }
TARGETS=${TARGETS:-frame request batch file remote mirror security}
FEATURES=
[[ ! " $TARGETS " =~ \ (file|remote|mirror)\  ]] || FEATURES=files
[[ " $TARGETS " != *" security "* ]] || FEATURES+=${FEATURES:+,}security
TRIPLE=$(rustc -vV | sed -n 's/^host: //p')
TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/fuzz/target}
BINARIES=${FUZZ_BINARIES:-$TARGET_DIR/$TRIPLE/release}
export ASAN_OPTIONS=detect_odr_violation=0:${ASAN_OPTIONS:-}

# Runs a cargo command with the instrumentation for libFuzzer, which --target keeps out of the build scripts. Overflow
# checks and debug assertions are on; see the profile in fuzz/Cargo.toml.
instrumented() {
  local flags=(--cfg fuzzing -Cpasses=sancov-module)
  flags+=("-Cllvm-args=-sanitizer-coverage-"{level=4,inline-8bit-counters,pc-table,trace-compares})
  flags+=(-Cllvm-args=-simplifycfg-branch-fold-threshold=0)
  # RUSTC_BOOTSTRAP unlocks the sanitizer on stable Rust. The sanitizer enforces the limit on each allocation.
  [ "${FUZZ_SANITIZER:-}" = none ] || flags+=("-Zsanitizer=${FUZZ_SANITIZER:-address}")
  RUSTC_BOOTSTRAP=1 RUSTFLAGS="${flags[*]}" CARGO_TARGET_DIR=$TARGET_DIR \
    "$CARGO" "$@" --manifest-path fuzz/Cargo.toml --release --target "$TRIPLE" --features "$FEATURES"
}

# Limits each allocation to 64 MB. Targets that decompress get more, because a zstd window can be 128 MiB.
run() {
  local target=$1 malloc_mb=64; shift
  [ "$target" != batch ] && [ "$target" != file ] || malloc_mb=160
  "$BINARIES/$target" -rss_limit_mb=1024 -malloc_limit_mb="$malloc_mb" -timeout=10 -max_len=65536 \
    -print_final_stats=1 -len_control=100 -print_funcs=0 -artifact_prefix="$TARGET_DIR/fuzz-$target-" "$@"
}

# Fuzzes a target for $2 seconds, and prints its result. Slow inputs get fewer mutations than fast ones.
fuzz() {
  local target=$1 corpus=$TARGET_DIR/fuzz-corpus/$1 log=$TARGET_DIR/fuzz-$1.log result=passed TIMEFORMAT='cpu: %U %S'
  mkdir -p "$corpus"
  { time run "$target" -max_total_time="$2" -entropic_scale_per_exec_time=1 "$corpus" "fuzz/seeds/$target"; } \
    >"$log" 2>&1 || result="FAILED, see $log"
  awk -v target="$target" -v result="$result" '
    /^#[0-9]+.* cov: / { edges = $4; if ($2 == "INITED") initial = $4 }
    /^stat::number_of_executed_units/ { inputs = $2 }
    /^cpu: / { cpu = $2 + $3 }
    /^==|panicked at|^assertion|^ +(left|right):|Test unit/ { print }
    END {
      printf "fuzz: %-8s %9d inputs in %4d CPU s, %5d edges (%5d at the start): %s\n",
        target, inputs, cpu, edges, initial, result
    }' "$log"
  [ "$result" = passed ]
}

if [ "${1:-}" = seeds ]; then
  instrumented run --example seeds
  exit
fi
[ -n "${FUZZ_BINARIES:-}" ] || instrumented build --bins
case ${1:-60} in
  *[!0-9]*) run "$1" "${INPUT:?name the file to replay}"; exit ;;
esac
export -f run fuzz
export BINARIES TARGET_DIR
xargs -n 1 -P "${JOBS:-$(nproc)}" bash -c "fuzz \"\$0\" ${1:-60}" <<<"$TARGETS" || exit 1
echo "fuzz: passed"
