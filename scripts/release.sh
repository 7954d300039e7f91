#!/usr/bin/env bash
# Builds all files of a release, for x86-64 and AArch64. Needs Debian on x86-64. See engine/docs/releasing.md.
#   scripts/release.sh           build the files from the current commit
#   scripts/release.sh --check   only check that Cargo, the chart, the changelog and TAG have the same version
#   scripts/release.sh --notes   print the changelog's section for this version
# Environment (defaults in parentheses):
#   SKIP_AARCH64=1   build the files only for x86-64, in half the time
#   BINARIES_X86_64, BINARIES_AARCH64
#                    directory with existing static binaries of this commit, corelog and loadgen (a new build)
#   OUT              output directory, which must be empty or missing (target/dist)
#   TAG              git tag of the release, which must be vVERSION (none)
#   PROFILE, PACKAGER, SOURCE_DATE_EPOCH  as for server/deploy/build.sh
set -euo pipefail
umask 022
ROOT=$(cd "$(dirname "$0")/.." && pwd)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$ROOT/target}")
OUT=$(realpath -m "${OUT:-$CARGO_TARGET_DIR/dist}")
declare -A BINARIES
BINARIES[x86_64]=${BINARIES_X86_64:+$(realpath -e "$BINARIES_X86_64")}
BINARIES[aarch64]=${BINARIES_AARCH64:+$(realpath -e "$BINARIES_AARCH64")}
cd "$ROOT"
source scripts/lib/steps.sh
source scripts/lib/conda.sh
source server/deploy/lib.sh
export CARGO_TARGET_DIR OUT PROFILE=${PROFILE:-release-lto}
VERSION=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
CHANGELOG=server/docs/changelog.md

fail() { echo "release.sh: $*" >&2; exit 1; }
expect_version() { [ "$2" = "$VERSION" ] || fail "$1 is '$2'; expected $VERSION, as in Cargo.toml"; }

check_versions() {
  local key
  for key in version appVersion; do
    expect_version "the chart's $key" "$(sed -n "s/^$key: //p" server/deploy/helm/Chart.yaml | tr -d '"')"
  done
  expect_version "the first section of $CHANGELOG" "$(awk '/^## / { print $2; exit }' $CHANGELOG)"
  [ "${TAG:-v$VERSION}" = "v$VERSION" ] || fail "the tag is '$TAG'; expected v$VERSION"
}

# enter_source_copy DIRECTORY: copies the checkout to DIRECTORY, and changes to it.
enter_source_copy() {
  git ls-files -z | cpio --quiet -0pdm "$1"
  cd "$1"
}

# Runs apt-get on private lists of source and arm64 packages, from this machine's mirrors.
private_apt() {
  apt-get -qq -o Dir::Etc::SourceList="$WORK/apt/sources.list" -o Dir::Etc::SourceParts=- -o Dir::Cache="$WORK/apt" \
    -o Dir::State::Lists="$WORK/apt/lists" -o Dir::State::Status=/dev/null -o Acquire::Languages=none \
    -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User="$(id -un)" "$@"
}

prepare_apt() {
  mkdir -p "$WORK/apt/lists/partial"
  # shellcheck disable=SC2016 # apt-get expands these fields.
  apt-get indextargets --format '$(REPO_URI) $(RELEASE) main' 'Origin: Debian' | sort -u |
    sed 's/.*/deb &\ndeb-src &/' >"$WORK/apt/sources.list"
  [ -s "$WORK/apt/sources.list" ] || fail "apt knows no Debian mirror; run apt-get update"
  private_apt update
}

# Selects the linker and the C library for AArch64.
prepare_cross_build() {
  local sysroot=$CARGO_TARGET_DIR/glibc-arm64-$GLIBC_VERSION
  # The cross compiler's own glibc gets no security updates, so link the arm64 build of this machine's glibc.
  (cd "$WORK" && private_apt download "libc6-dev=$GLIBC_VERSION")
  dpkg-deb --extract "$WORK"/libc6-dev_*.deb "$sysroot"
  export RUSTFLAGS="${RUSTFLAGS:-} -C link-arg=-B$sysroot/usr/lib/aarch64-linux-gnu"
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
}

# build_binaries ARCH DIRECTORY: fills DIRECTORY with the binaries and the record of their inputs.
build_binaries() (
  triple=$1-unknown-linux-gnu
  [ "$1" = x86_64 ] || prepare_cross_build
  STATIC_TARGET=$triple scripts/check/static-binary.sh
  mkdir -p "$2"
  cp "$CARGO_TARGET_DIR/$triple/$PROFILE"/{corelog,loadgen} Cargo.lock "$2/"
  echo "$GLIBC_VERSION" >"$2/glibc-version"
)

# build_packages ARCH: builds the packages and the bill of materials, and fetches the source of their glibc.
build_packages() (
  binaries=${BINARIES[$1]:-$CARGO_TARGET_DIR/dist-binaries/$1}
  if [ -z "${BINARIES[$1]}" ]; then
    GLIBC_VERSION=$(glibc_version x86_64)
  elif [ -f "$binaries/glibc-version" ]; then
    GLIBC_VERSION=$(<"$binaries/glibc-version")
  else
    GLIBC_VERSION=$(glibc_version "$1")
    echo "release.sh: $binaries/glibc-version is missing; assuming $GLIBC_VERSION, from this machine's compiler" >&2
  fi
  (cd "$WORK/glibc" && private_apt source --download-only "glibc=$GLIBC_VERSION") ||
    fail "cannot download the source of glibc $GLIBC_VERSION; upgrade libc6-dev, and let this script build the binaries"
  [ -n "${BINARIES[$1]}" ] || build_binaries "$1" "$binaries"

  export GLIBC_VERSION BINARY=$binaries/corelog LOADGEN=$binaries/loadgen
  [[ $(readelf --dynamic "$BINARY" "$LOADGEN") != *NEEDED* ]] || fail "a binary in $binaries is not static"
  scripts/check/planted-absent.sh "$BINARY"
  # The license texts and the bill of materials come from the lock file of this copy.
  enter_source_copy "$WORK/$1"
  [ ! -f "$binaries/Cargo.lock" ] || cp "$binaries/Cargo.lock" .
  python3 -B server/deploy/licenses/sbom.py "$1-unknown-linux-gnu" "$BINARY" "$LOADGEN" \
    >"$OUT/corelog-$VERSION-linux-$1.cdx.json"
  server/deploy/build.sh
  [ -f "$OUT/corelog-$VERSION-linux-$1.tar.gz" ] || fail "$BINARY is not version $VERSION for $1"
)

# The LGPL requires everything that a user needs to link the programs with another glibc.
build_source_archives() (
  enter_source_copy "$WORK/source"
  manifests=()
  for arch in "${ARCHITECTURES[@]}"; do
    cp "$WORK/$arch/Cargo.lock" "Cargo.lock.$arch"
    manifests+=(--sync "$WORK/$arch/Cargo.toml")
  done
  "$CARGO" vendor --quiet --locked --respect-source-config --versioned-dirs "${manifests[@]}" >/dev/null
  printf '\n[source.crates-io]\nreplace-with = "vendor"\n\n[source.vendor]\ndirectory = "vendor"\n' >>.cargo/config.toml
  write_archive . "corelog-$VERSION-source"
  write_archive "$WORK/glibc" "corelog-$VERSION-glibc-source"
)

case $* in
  '') check_versions ;;
  --check) check_versions; echo "$VERSION"; exit ;;
  --notes) check_versions; awk '/^## / { section++; next } section == 1' $CHANGELOG; exit ;;
  -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' scripts/release.sh; exit ;;
  *) fail "unknown argument '$*'; expected --check, --notes or none" ;;
esac
case ${SKIP_AARCH64:-0} in
  0) ARCHITECTURES=(x86_64 aarch64) ;;
  1) ARCHITECTURES=(x86_64) ;;
  *) fail "SKIP_AARCH64 is '$SKIP_AARCH64'; expected 0 or 1" ;;
esac
has_aarch64() { [[ ${ARCHITECTURES[*]} = *aarch64* ]]; }
has_aarch64 || [ -z "${BINARIES[aarch64]}" ] || fail "SKIP_AARCH64 and BINARIES_AARCH64 are both set; remove one"
[[ $(uname -m) = x86_64 && -f /etc/debian_version ]] || { echo "release.sh: needs Debian on x86-64" >&2; exit 77; }
[ "$PROFILE" = release-lto ] || echo "release.sh: WARNING: PROFILE is $PROFILE; do not publish these files" >&2
CHANGES=$(git status --porcelain)
[ -z "$CHANGES" ] || fail "commit or remove these files first:"$'\n'"$CHANGES"
mkdir -p "$OUT" "$CARGO_TARGET_DIR"
[ -z "$(ls -A "$OUT")" ] || fail "$OUT is not empty; remove it, or set OUT"
install_missing rpmbuild:rpm cpio:cpio
install_from_conda helm kubernetes-helm
if has_aarch64; then
  install_missing aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu aarch64-linux-gnu-gcc:libc6-dev-arm64-cross \
    qemu-aarch64:qemu-user
  [ -n "${BINARIES[aarch64]}" ] || rustup target add aarch64-unknown-linux-gnu
fi

WORK=$(mktemp -d -p "$CARGO_TARGET_DIR")
trap 'rm -rf "$WORK" "$STEP_DIR"' EXIT
mkdir "$WORK/glibc"
prepare_apt
for arch in "${ARCHITECTURES[@]}"; do build_packages "$arch"; done
write_archive "$OUT/image" "corelog-$VERSION-image"
rm -r "$OUT/image"
helm package server/deploy/helm --destination "$OUT"
build_source_archives
# GitHub replaces the tilde in a file name such as corelog_1.0.0~rc.1-1_amd64.deb, which would break SHA256SUMS.
(cd "$OUT" && for file in *~*; do [ ! -f "$file" ] || mv "$file" "${file//\~/-}"; done)
write_checksums
echo "release.sh: wrote version $VERSION for ${ARCHITECTURES[*]} to $OUT"
