#!/usr/bin/env bash
# The checks that must pass before a merge. Every step always runs, and a step that cannot run fails.
# Ends with a table of steps and times. Longer checks are in nightly.sh.
# Needs root, for loop devices and to install Debian packages. The workspace tests run as an ordinary user.
#   CARGO  cargo command (default: cargo)
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
source scripts/lib/steps.sh
# CI builds a clean checkout once, so incremental state would never be reused.
export CARGO_INCREMENTAL=0
# One codegen unit avoids compiling generic code several times.
export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
# Without io_uring, the tests that need it would be skipped.
export REQUIRE_IO_URING=1

step_packages() {
  install_missing python3:python3-venv kcat:kcat javac:default-jdk-headless mvn:maven node:nodejs npm:npm go:golang-go \
    openssl:openssl sslscan:sslscan mkfs.ext4:e2fsprogs losetup:mount setpriv:util-linux
}
step_format() { "$CARGO" fmt --all --check; }
step_test() { RUSTC_WRAPPER=$PWD/scripts/lib/unoptimized-tests.sh test_unprivileged --workspace; }
step_build() { "$CARGO" build --release --package corelog; }
step_planted_absent() { scripts/check/planted-absent.sh "${CARGO_TARGET_DIR:-target}/release/corelog"; }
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
# Uses the loadgen binary that the test step has built.
step_loadgen() {
  local target=${CARGO_TARGET_DIR:-target}
  BROKER=$target/release/corelog LOADGEN=$target/debug/loadgen timeout 900 scripts/check/loadgen.sh
}
step_tiered_s3() { timeout 900 scripts/check/tiered-s3.sh; }
step_scaling() { timeout 900 scripts/chaos/scaling.sh; }
step_monitoring() { timeout 600 scripts/check/monitoring.sh; }
step_console() { timeout 900 scripts/check/console.sh; }
step_migration() { timeout 900 scripts/chaos/mirror.sh migration; }
step_schemas() { timeout 900 scripts/check/schemas.sh; }
step_interop() { timeout 2100 scripts/interop/run.sh; }

run_steps packages format
# Neither build keeps all CPUs busy, and many tests wait, so the release build takes the idle time.
run_steps_in_background build
run_steps test
wait
run_steps planted-absent flush-count loadgen
# The remaining client tests mostly wait, so the CPU-bound steps run at the same time.
run_steps_in_background clippy doc quick-models
run_steps epoll bad-disk tiered-s3 scaling monitoring console migration schemas interop
report
