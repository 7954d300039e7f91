#!/usr/bin/env bash
# The checks that must pass before a merge. A step that cannot run fails.
# Ends with a table of steps and times. Longer checks are in nightly.sh.
# Needs root, for loop devices and to install Debian packages. The workspace tests run as an ordinary user.
#   scripts/ci.sh           run the default steps, which must end within 90 minutes on a slow machine with two CPUs
#   scripts/ci.sh extra     run the other steps, after the default ones have built the binaries
#   scripts/ci.sh STEP...   run the named steps; `scripts` stands for all steps that start the broker's binary
# Environment (defaults in parentheses):
#   BINARIES  folder with the binaries `corelog` and `loadgen` for those steps (target/debug)
#   CARGO     cargo command (cargo)
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
source scripts/lib/steps.sh
# CI builds a clean checkout once, so incremental state would never be reused.
export CARGO_INCREMENTAL=0
# One codegen unit avoids optimizing generic code several times.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
# Without io_uring, the tests that need it would be skipped.
export REQUIRE_IO_URING=1
# The scripts use the binaries that the step `optimize` builds. nightly.sh runs them on the release build.
BINARIES=$(realpath -m "${BINARIES:-${CARGO_TARGET_DIR:-target}/debug}")
export BROKER=$BINARIES/corelog LOADGEN=$BINARIES/loadgen

step_packages() {
  install_missing python3:python3-venv kcat:kcat javac:default-jdk-headless mvn:maven node:nodejs npm:npm go:golang-go \
    openssl:openssl sslscan:sslscan mkfs.ext4:e2fsprogs losetup:mount setpriv:util-linux
}
step_format() { "$CARGO" fmt --all --check; }
step_lint_scripts() { scripts/check/lint-scripts.sh; }
step_build() { test_unprivileged --workspace --no-run; }
step_test() { test_unprivileged --workspace; }
LONG_TESTS=(--no-fail-fast -- --ignored --skip manual_)
step_long_unit_tests() { test_unprivileged --workspace --lib --bins "${LONG_TESTS[@]}"; }
# The long tests and the scripts save more time with optimized libraries than the optimization takes. This has the
# settings of the profile `sim`, but reuses the dependencies that the step `build` has compiled.
test_optimized() { CARGO_PROFILE_DEV_OPT_LEVEL=2 test_unprivileged --workspace "$@"; }
step_optimize() { test_optimized --test '*' --no-run; }
step_long_tests() { test_optimized --exclude corelog-simulation --test '*' "${LONG_TESTS[@]}"; }
step_long_simulations() { test_optimized --test simulation "${LONG_TESTS[@]}"; }
# All other steps compile the crates with the features that the tests enable.
step_check() { "$CARGO" check --workspace; }
step_clippy() { "$CARGO" clippy --workspace --all-targets -- -D warnings; }
step_doc() { RUSTDOCFLAGS="-D warnings" "$CARGO" doc --workspace --no-deps --document-private-items; }
step_quick_models() { scripts/check/models.sh quick; }
step_flush_count() { timeout 900 scripts/check/flush-count.sh; }
# A short part of the nightly steps `no-io-uring` and `epoll`.
step_epoll() {
  CORELOG_IO=epoll timeout 900 scripts/check/flush-count.sh
  CORELOG_DIRECT_IO=off CYCLES=4 timeout 900 scripts/check/without-io-uring.py scripts/chaos/kill9.sh
}
step_bad_disk() { timeout 900 scripts/chaos/bad-disk.sh; }
step_loadgen() { timeout 900 scripts/check/loadgen.sh; }
step_tiered_s3() { timeout 900 scripts/check/tiered-s3.sh; }
step_scaling() { timeout 900 scripts/chaos/scaling.sh; }
step_monitoring() { timeout 600 scripts/check/monitoring.sh; }
step_console() { timeout 900 scripts/check/console.sh; }
step_migration() { timeout 900 scripts/chaos/mirror.sh migration; }
step_schemas() { timeout 900 scripts/check/schemas.sh; }
step_interop() { timeout 2100 scripts/interop/run.sh; }

DEFAULT_SCRIPTS=(epoll bad-disk tiered-s3 scaling monitoring migration interop)
# These steps do not fit into the default run. nightly.sh covers them too. The step `loadgen` measures the broker,
# so it must not run beside a background step.
EXTRA_SCRIPTS=(loadgen console schemas)
EXTRA_STEPS=("${EXTRA_SCRIPTS[@]}" quick-models doc)

for name in "$@"; do
  [[ $name == scripts || $name == extra || $(type -t "step_${name//-/_}") == function ]] ||
    { echo "unknown step '$name'" >&2; exit 2; }
done
for name in "$@"; do
  case $name in
    scripts) run_steps flush-count "${DEFAULT_SCRIPTS[@]}" "${EXTRA_SCRIPTS[@]}" ;;
    extra) run_steps "${EXTRA_STEPS[@]}" ;;
    *) run_steps "$name" ;;
  esac
done
if [ $# = 0 ]; then
  run_steps packages format lint-scripts build
  # Tests of real processes mostly wait, so CPU-bound steps take the idle time.
  run_steps_in_background clippy
  run_steps test long-unit-tests optimize long-tests
  wait
  # This step measures the broker, so it has the machine to itself.
  run_steps flush-count
  run_steps_in_background long-simulations check
  run_steps "${DEFAULT_SCRIPTS[@]}"
  echo "Not part of this run: ${EXTRA_STEPS[*]}. To run them: scripts/ci.sh extra"
fi
report
