#!/usr/bin/env bash
# Builds the packages for one architecture, x86-64 or AArch64. See server/docs/deployment.md.
#   server/deploy/build.sh [FORMAT...]   the default is all formats
# Formats:
#   tar    corelog and loadgen, with the sample configuration, the systemd unit, manual pages and completions
#   deb    a Debian package; needs dpkg-deb
#   rpm    an RPM package; needs rpmbuild
#   image  the build context of the container image: docker build --tag corelog target/packages/image
# Environment (defaults in parentheses):
#   BINARY, LOADGEN    existing binaries of corelog and loadgen (a new static build for this machine). Binaries for
#                      another architecture need its binutils and qemu-user
#   PROFILE            cargo profile of a new build (release-lto)
#   OUT                output directory (target/packages)
#   PACKAGER           "NAME <ADDRESS>" in the packages (the copyright holder, without an address)
#   GLIBC_VERSION      version of the source package of glibc in static binaries (that of this machine's compiler)
#   SOURCE_DATE_EPOCH  time of the packaged files (that of the last commit)
set -euo pipefail
umask 022
DEPLOY=$(cd "$(dirname "$0")" && pwd)
ROOT=$(cd "$DEPLOY/../.." && pwd)
OUT=$(realpath -m "${OUT:-${CARGO_TARGET_DIR:-$ROOT/target}/packages}")
PACKAGER=${PACKAGER:-The Corelog authors}
source "$DEPLOY/lib.sh"

fail() { echo "build.sh: $*" >&2; exit 1; }
need() { command -v "$1" >/dev/null || fail "$1 is missing; install the package $2"; }

[ $# -gt 0 ] || set -- tar deb rpm image
for format in "$@"; do
  case $format in
    tar | image) ;;
    deb) need dpkg-deb dpkg ;;
    rpm) need rpmbuild "rpm or rpm-build" ;;
    -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' "$0"; exit ;;
    *) fail "unknown format '$format'; expected tar, deb, rpm or image" ;;
  esac
done
need readelf binutils
need python3 python3
[ "${BINARY:+set}" = "${LOADGEN:+set}" ] || fail "set both BINARY and LOADGEN, or neither"

mkdir -p "$OUT"
WORK=$(mktemp -d -p "$OUT")
trap 'rm -rf "$WORK"' EXIT
if [ -z "${BINARY:-}" ]; then
  PROFILE=${PROFILE:-release-lto} "$ROOT/scripts/check/static-binary.sh" | tee "$WORK/build.log"
  BINARY=$(sed -n 's/^static: \(.*\) (.*/\1/p' "$WORK/build.log")
  LOADGEN=$(dirname "$BINARY")/loadgen
fi

machine_of() { LC_ALL=C readelf --file-header "$1" | sed -n 's/^ *Machine: *//p'; }
MACHINE=$(machine_of "$BINARY")
case $MACHINE in
  *X86-64) ARCH=x86_64 DEB_ARCH=amd64 ;;
  AArch64) ARCH=aarch64 DEB_ARCH=arm64 ;;
  *) fail "$BINARY is for the machine '$MACHINE'; expected x86-64 or AArch64" ;;
esac
[ "$(machine_of "$LOADGEN")" = "$MACHINE" ] || fail "$LOADGEN is not for $ARCH, as $BINARY is"
BINUTILS='' EMULATOR=()
if [ "$ARCH" != "$(uname -m)" ]; then
  BINUTILS=$ARCH-linux-gnu- EMULATOR=("qemu-$ARCH")
  need "${BINUTILS}strip" "binutils-${ARCH/_/-}-linux-gnu"
  need "qemu-$ARCH" qemu-user
fi
corelog() { "${EMULATOR[@]}" "$BINARY" "$@"; }

VERSION=$(corelog --version | cut -d' ' -f2)
NAME=corelog-$VERSION-linux-$ARCH
# Both package managers sort 1.0.0~rc.1 before 1.0.0.
PACKAGE_VERSION=${VERSION//-/\~}
DEB_DEPENDS="passwd, init-system-helpers (>= 1.54~)"
if [[ $(readelf --dynamic "$BINARY" "$LOADGEN") == *NEEDED* ]]; then
  echo "build.sh: a binary is not static, so the result runs only on systems like the one that built it" >&2
  DEB_DEPENDS+=", libc6, libgcc-s1"
fi
LINKAGE=dynamic
for binary in "$BINARY" "$LOADGEN"; do [[ $(readelf --dynamic "$binary") == *NEEDED* ]] || LINKAGE=static; done
if [ $LINKAGE = static ]; then
  GLIBC_VERSION=${GLIBC_VERSION:-$(glibc_version $ARCH)} || fail "cannot find the version of glibc; set GLIBC_VERSION"
  export GLIBC_VERSION
fi

# The files that all formats share, laid out as in the RPM package.
FILES=$WORK/files
SHARE=$FILES/usr/share
install -d "$FILES/usr/bin" "$SHARE"/{man/man1,bash-completion/completions,fish/vendor_completions.d,zsh/site-functions}
"${BINUTILS}strip" --remove-section=.comment -o "$FILES/usr/bin/corelog" "$BINARY"
"${BINUTILS}strip" --remove-section=.comment -o "$FILES/usr/bin/loadgen" "$LOADGEN"
chmod 755 "$FILES"/usr/bin/*
install -D -m 644 "$DEPLOY/corelog.toml" "$FILES/etc/corelog/corelog.toml"
install -D -m 644 "$DEPLOY/systemd/corelog.service" "$FILES/usr/lib/systemd/system/corelog.service"
install -D -m 644 "$ROOT/LICENSE" "$SHARE/licenses/corelog/LICENSE"
"$DEPLOY/licenses/collect.py" "$ARCH-unknown-linux-gnu" $LINKAGE >"$SHARE/licenses/corelog/THIRD-PARTY-LICENSES"
install -D -m 644 "$ROOT/.NOTICE" "$SHARE/doc/corelog/NOTICE"
# The pages need their pictures.
find "$ROOT/server/docs" -maxdepth 1 -type f -exec install -m 644 -t "$SHARE/doc/corelog" {} +
install -m 644 "$ROOT/loadgen/README.md" "$SHARE/doc/corelog/loadgen.md"
corelog man "$SHARE/man/man1"
gzip -9n "$SHARE"/man/man1/*.1
corelog completions bash >"$SHARE/bash-completion/completions/corelog"
corelog completions fish >"$SHARE/fish/vendor_completions.d/corelog.fish"
corelog completions zsh >"$SHARE/zsh/site-functions/_corelog"

build_tar() {
  write_archive "$FILES" "$NAME"
  # For turning the addresses in a backtrace into function names.
  "${BINUTILS}objcopy" --only-keep-debug "$BINARY" "$OUT/$NAME.debug"
}

build_deb() {
  local tree=$WORK/deb author=$PACKAGER control
  local doc=$tree/usr/share/doc/corelog
  cp -a "$FILES" "$tree"
  mv "$tree/usr/lib" "$tree/lib"
  mv "$tree"/usr/share/zsh/{site-functions,vendor-completions}
  mv "$tree/usr/share/licenses/corelog/THIRD-PARTY-LICENSES" "$doc/"
  rm -r "$tree/usr/share/licenses"
  install -m 644 "$DEPLOY/deb/copyright" "$doc/"
  install -D -m 644 "$DEPLOY/deb/lintian-overrides" "$tree/usr/share/lintian/overrides/corelog"
  if [[ $PACKAGER != *@* ]]; then
    cat "$DEPLOY/deb/lintian-overrides-no-address" >>"$tree/usr/share/lintian/overrides/corelog"
  fi
  gzip -9n <"$doc/changelog.md" >"$doc/changelog.gz"
  # The syntax of the changelog requires the angle brackets.
  [[ $author == *'>' ]] || author+=' <>'
  printf 'corelog (%s-1) stable; urgency=medium\n\n  * See changelog.gz.\n\n -- %s  %s\n' \
    "$PACKAGE_VERSION" "$author" "$(date -u -R -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc/changelog.Debian.gz"

  control=$(<"$DEPLOY/deb/control")
  control=${control/@VERSION@/"$PACKAGE_VERSION"}
  control=${control/@ARCHITECTURE@/"$DEB_ARCH"}
  control=${control/@PACKAGER@/"$PACKAGER"}
  control=${control/@DEPENDS@/"$DEB_DEPENDS"}
  control=${control/@INSTALLED_KIB@/"$(du -sk --apparent-size "$tree" | cut -f1)"}
  install -D -m 755 -t "$tree/DEBIAN" "$DEPLOY"/deb/{postinst,prerm,postrm}
  echo "$control" >"$tree/DEBIAN/control"
  echo /etc/corelog/corelog.toml >"$tree/DEBIAN/conffiles"
  (cd "$tree" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  dpkg-deb --root-owner-group --build "$tree" "$OUT/corelog_$PACKAGE_VERSION-1_$DEB_ARCH.deb" >/dev/null
}

build_rpm() {
  rpmbuild --quiet -bb --target "$ARCH-linux" \
    --define "_topdir $WORK/rpm" --define "_rpmdir $OUT" --define "packager $PACKAGER" \
    --define '_build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' --define '_buildhost localhost' \
    --define 'source_date_epoch_from_changelog 0' --define 'clamp_mtime_to_source_date_epoch 1' \
    --define 'use_source_date_epoch_as_buildtime 1' \
    --define "corelog_version $PACKAGE_VERSION" --define "corelog_files $FILES" \
    "$DEPLOY/rpm/corelog.spec" >/dev/null
}

# Each architecture has its own folder, so that one context can build an image for both.
build_image() {
  local tree=$OUT/image/root-$DEB_ARCH
  rm -rf "$tree"
  install -D -t "$tree/usr/bin" "$FILES"/usr/bin/*
  install -D "$DEPLOY/container/entrypoint" "$tree/usr/bin/corelog-entrypoint"
  install -D "$DEPLOY/container/kafka-run" "$tree/etc/kafka/docker/run"
  # The scripts of Confluent's image that Testcontainers calls.
  install -D "$DEPLOY/container/confluent-configure" "$tree/etc/confluent/docker/configure"
  install -m 644 /dev/null "$tree/etc/confluent/docker/bash-config"
  ln -s ../../kafka/docker/run "$tree/etc/confluent/docker/run"
  ln -s ../../kafka/docker/run "$tree/etc/confluent/docker/launch"
  install -D -m 644 -t "$tree/etc/corelog" "$DEPLOY/corelog.toml"
  # A container without a memory limit shares its machine.
  sed -i 's/^memory = /#&/' "$tree/etc/corelog/corelog.toml"
  install -D -m 644 -t "$tree/usr/share/doc/corelog" "$SHARE"/licenses/corelog/* "$SHARE/doc/corelog/NOTICE"
  # Docker, Podman and Buildah all look for this name.
  install -m 644 "$DEPLOY/container/Containerfile" "$OUT/image/Dockerfile"
}

for format in "$@"; do "build_$format"; done
write_checksums
echo "build.sh: wrote $* to $OUT"
