# Functions for builds with another toolchain or lock file. Call them in the root of the checkout.

# enter_source_copy DIRECTORY: replaces DIRECTORY with a copy of the checkout, and changes to it.
enter_source_copy() {
  rm -rf "$1"
  git ls-files -z --cached --others --exclude-standard | cpio --quiet -0pdm "$1"
  cd "$1" || return
}

# use_conda_toolchain DIRECTORY: selects conda-forge's cross toolchain for AArch64, which is the oldest supported Rust.
# That Rust needs another lock file (see engine/docs/building.md), so this changes to a copy in DIRECTORY/source.
use_conda_toolchain() {
  local triple=aarch64-unknown-linux-gnu version toolchain
  version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
  toolchain=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-aarch64/rust-$version
  if ! [ -d "$toolchain/lib/rustlib/$triple" ]; then
    command -v micromamba >/dev/null || { echo "micromamba is missing; it fetches the cross toolchain" >&2; return 1; }
    micromamba create --quiet --yes --prefix "$toolchain" --channel conda-forge \
      "rust=$version" "rust-std-$triple=$version"
  fi
  export PATH=$toolchain/bin:$PATH CARGO_TARGET_DIR=$1 CARGO_INCREMENTAL=0
  export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=cc
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  enter_source_copy "$1/source"
  cargo update --quiet object_store --precise 0.14.2
}
