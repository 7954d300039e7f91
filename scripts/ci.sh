#!/usr/bin/env bash
# The checks that must pass before a merge. A step that cannot run fails.
# Ends with a table of steps and times. Longer checks are in nightly.sh.
# Needs root, for loop devices and to install Debian packages. The workspace tests run as an ordinary user.
#   scripts/ci.sh           run all steps, which must end within 70 minutes on a slow machine with two CPUs
#   scripts/ci.sh STEP...   run the named steps; `checks` and `measuring-checks` start the broker's binary
# Environment (defaults in parentheses):
#   PROFILE   Cargo profile of an existing build for the named steps (none: the binaries of the step `build`)
#   CI_CACHE  folder for the build, whose dependencies the next run reuses ($XDG_CACHE_HOME/corelog-ci)
#   CARGO     cargo command (cargo)
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
ROOT=$PWD
source scripts/lib/steps.sh
source scripts/lib/binaries.sh
CI_CACHE=$(realpath -m "${CI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-ci}")
export CARGO_TARGET_DIR=$CI_CACHE/target CARGO_INCREMENTAL=0
# Both tiers and the scripts share one build. Its libraries have the settings of the profile `sim`, which saves more
# time than it takes. That does not hold for the test binaries, so lib/cpu-time.sh compiles them without optimization.
export CARGO_PROFILE_DEV_OPT_LEVEL=2 CARGO_PROFILE_DEV_CODEGEN_UNITS=1 UNOPTIMIZED_TESTS=1
# Without io_uring, the tests that need it would be skipped.
export REQUIRE_IO_URING=1
OTHER_WORKSPACES=(engine/model/Cargo.toml engine/fuzz/Cargo.toml)
LINT=scripts/check/test_lint.py
BINARIES=$CARGO_TARGET_DIR/debug
if [[ $# -gt 0 && " $* " != *' build '* && -n ${PROFILE:-} ]]; then BINARIES=$(profile_dir "$PROFILE"); fi
export BROKER=$BINARIES/corelog LOADGEN=$BINARIES/loadgen

# Makes the runs that share a cache take turns. A process of its own holds the lock until this script ends, because a
# broker that a failed step leaves behind would inherit the descriptor.
lock_cache() {
  mkdir -p "$CI_CACHE" && (
    flock --nonblock 9 || { echo "waiting for another run that uses $CI_CACHE" && flock 9; } || exit
    tail --pid=$$ --sleep-interval=0.2 -f /dev/null >/dev/null 2>&1 &
  ) 9<"$CI_CACHE"
}

# prepare_cache STEP...: deletes the parts of the cache that this run cannot use. A full run keeps only dependencies.
prepare_cache() {
  local inputs
  inputs=$({ rustc -vV; cat Cargo.toml Cargo.lock scripts/lib/cpu-time.sh; } | sha256sum)
  if [ "$(cat "$CI_CACHE/inputs" 2>/dev/null)" != "$inputs" ]; then
    # Cargo never deletes the files of old versions, and does not notice a change of the compiler's wrapper.
    rm -rf "$CARGO_TARGET_DIR" || return
  elif [ $# = 0 ] || [ "$(cat "$CI_CACHE/checkout" 2>/dev/null)" != "$ROOT" ]; then
    # Cargo compares modification times, so it could take the build of another checkout for a current one.
    "$CARGO" clean --quiet --workspace || return
    "$CARGO" clean --quiet --workspace --release --manifest-path engine/model/Cargo.toml \
      --target-dir "$CARGO_TARGET_DIR/model" || return
    rm -rf "$CARGO_TARGET_DIR/doc"
  fi
  rm -rf "$CARGO_TARGET_DIR/tmp" && mkdir -p "$CARGO_TARGET_DIR/tmp" &&
    echo "$inputs" >"$CI_CACHE/inputs" && echo "$ROOT" >"$CI_CACHE/checkout"
}

# The checks install further packages. These are needed by the build, or by two steps at once.
step_packages() { install_missing setpriv:util-linux openssl:openssl; }
step_format() {
  for manifest in Cargo.toml "${OTHER_WORKSPACES[@]}"; do "$CARGO" fmt --manifest-path "$manifest" --all --check; done
}
step_lint_scripts() { scripts/test.sh "$LINT"; }
step_build() { test_unprivileged --workspace --no-run; }
step_test() { test_unprivileged --workspace; }
# The long tests wait less than the others, and need more memory.
LONG_TESTS=(--no-fail-fast -- --ignored --skip manual_ --test-threads 3)
step_long_tests() { test_unprivileged --workspace --exclude corelog-simulation --tests "${LONG_TESTS[@]}"; }
step_long_simulations() { test_unprivileged --workspace --test simulation "${LONG_TESTS[@]}"; }
step_clippy() {
  # No other step compiles the planted bugs.
  "$CARGO" clippy --workspace --all-targets --features planted -- -D warnings
  for manifest in "${OTHER_WORKSPACES[@]}"; do
    # Clippy links nothing, so libFuzzer need not be compiled.
    CUSTOM_LIBFUZZER_PATH=/nonexistent/libfuzzer.a \
      "$CARGO" clippy --manifest-path "$manifest" --locked --all-features --all-targets -- -D warnings
  done
}
step_doc() { RUSTDOCFLAGS="-D warnings" "$CARGO" doc --workspace --no-deps --document-private-items; }
step_quick_models() { scripts/check/models.sh quick; }
step_checks() { timeout 3000 scripts/test.sh -m 'ci and not measuring' --ignore "$LINT"; }
# Nothing may run beside this step.
step_measuring_checks() { timeout 900 scripts/test.sh -m 'ci and measuring'; }

for name in "$@"; do
  [[ $(type -t "step_${name//-/_}") == function ]] || { echo "unknown step '$name'" >&2; exit 2; }
done
lock_cache && prepare_cache "$@" || exit 1
run_steps "$@"
if [ $# = 0 ]; then
  run_steps packages format
  # The end of the build leaves a CPU idle, and tests of real processes mostly wait. CPU-bound steps take that time.
  run_steps_in_background lint-scripts quick-models
  run_steps build test
  run_steps_in_background long-simulations
  run_steps long-tests
  # These two hold Cargo's lock, so they begin after the last foreground step that needs it.
  run_steps_in_background clippy doc
  run_steps checks
  wait
  run_steps measuring-checks
fi
report
