#!/usr/bin/env bash
# Cross-compiles the broker for AArch64 with the oldest supported Rust, runs tests under qemu-user, and checks that the
# broker uses the CRC instruction. The last line gives the path of this test build, for scripts/chaos/power-cut.py.
#   scripts/check/aarch64.sh [FILTER]   the simulation tests to run (wire::)
# Needs micromamba, and the Debian packages gcc-aarch64-linux-gnu, libc6-dev-arm64-cross, qemu-user and cpio.
set -euo pipefail
cd "$(dirname "$0")/../.."
TRIPLE=aarch64-unknown-linux-gnu
WORK=$(realpath -m "${CARGO_TARGET_DIR:-target}/aarch64")
VERSION=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
TOOLCHAIN=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-aarch64/rust-$VERSION
fail() { echo "FAILED: $*"; exit 1; }

if ! [ -d "$TOOLCHAIN/lib/rustlib/$TRIPLE" ]; then
  command -v micromamba >/dev/null || fail "micromamba is not installed; it fetches the cross toolchain"
  micromamba create --quiet --yes --prefix "$TOOLCHAIN" --channel conda-forge \
    "rust=$VERSION" "rust-std-$TRIPLE=$VERSION"
fi
export PATH=$TOOLCHAIN/bin:$PATH CARGO_TARGET_DIR=$WORK CARGO_INCREMENTAL=0
export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=cc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu"
# Some tests limit the CPU time of a task.
export CPU_SLOWDOWN=20

# Build a copy, because this toolchain needs another lock file; see engine/docs/building.md.
rm -rf "$WORK/source"
git ls-files -z --cached --others --exclude-standard | cpio --quiet -0pdm "$WORK/source"
cd "$WORK/source"
cargo update --quiet object_store --precise 0.14.2
cargo test --target "$TRIPLE" --package corelog --test simulation -- "${1:-wire::}" | tee "$WORK/test.log"
grep -q '^running [1-9]' "$WORK/test.log" || fail "no test matches"

BROKER=$WORK/$TRIPLE/debug/corelog
FUNCTION=$(aarch64-linux-gnu-nm "$BROKER" | grep -o '\S*6crc32c10hw_aarch646crc32c17h\S*') ||
  fail "the broker has no hardware CRC function"
grep -qw crc32cx <(aarch64-linux-gnu-objdump --disassemble="$FUNCTION" "$BROKER") ||
  fail "the CRC instruction is not inlined; is target-feature=+crc missing from RUSTFLAGS?"
echo "$BROKER"
