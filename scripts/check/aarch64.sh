#!/usr/bin/env bash
# Cross-compiles the broker for AArch64, runs tests under qemu-user, and checks that the broker uses the CRC
# instruction. The last line gives the path of this test build, for scripts/chaos/test_power_cut.py.
#   scripts/check/aarch64.sh [FILTER]   the simulation tests to run (wire::)
# Needs rustup, and the Debian packages gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user.
set -euo pipefail
cd "$(dirname "$0")/../.."
TRIPLE=aarch64-unknown-linux-gnu
WORK=$(realpath -m "${CARGO_TARGET_DIR:-target}/aarch64")
fail() { echo "FAILED: $*"; exit 1; }

rustup target add "$TRIPLE"
export CARGO_TARGET_DIR=$WORK CARGO_INCREMENTAL=0 CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu"
# Some tests limit the CPU time of a task.
export CPU_SLOWDOWN=20

BUILD=(--profile sim --target "$TRIPLE" --workspace --test simulation)
cargo build "${BUILD[@]}" --bin corelog
cargo test "${BUILD[@]}" -- --include-ignored "${1:-wire::}" | tee "$WORK/test.log"
grep -q '^running [1-9]' "$WORK/test.log" || fail "no test matches"

BROKER=$WORK/$TRIPLE/sim/corelog
FUNCTION=$(aarch64-linux-gnu-nm "$BROKER" | grep -o '\S*6crc32c10hw_aarch646crc32c17h\S*') ||
  fail "the broker has no hardware CRC function"
grep -qw crc32cx <(aarch64-linux-gnu-objdump --disassemble="$FUNCTION" "$BROKER") ||
  fail "the CRC instruction is not inlined; is target-feature=+crc missing from RUSTFLAGS?"
echo "$BROKER"
