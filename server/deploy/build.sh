#!/usr/bin/env bash
# Builds the release files for this machine's architecture. See server/docs/deployment.md.
#   server/deploy/build.sh [FORMAT...]   the default is all formats
# Formats:
#   tar    the stripped binary with the sample configuration, the systemd unit, manual pages and completions
#   deb    a Debian package; needs dpkg-deb
#   rpm    an RPM package; needs rpmbuild
#   image  the build context of the container image: docker build --tag corelog target/packages/image
# Environment (defaults in parentheses):
#   BINARY             existing broker binary (a new static build)
#   PROFILE            cargo profile of a new build (release-lto)
#   OUT                output directory (target/packages)
#   PACKAGER           name and address in the packages
#   SOURCE_DATE_EPOCH  time of the packaged files (that of the last commit)
set -euo pipefail
umask 022
DEPLOY=$(cd "$(dirname "$0")" && pwd)
ROOT=$(cd "$DEPLOY/../.." && pwd)
OUT=$(realpath -m "${OUT:-${CARGO_TARGET_DIR:-$ROOT/target}/packages}")
PACKAGER=${PACKAGER:-Corelog maintainers <maintainers@corelog.example>}
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$ROOT" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH

fail() { echo "build.sh: $*" >&2; exit 1; }
need() { command -v "$1" >/dev/null || fail "$1 is missing; install the package $2, or name other formats"; }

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
need strip binutils

mkdir -p "$OUT"
WORK=$(mktemp -d -p "$OUT")
trap 'rm -rf "$WORK"' EXIT
if [ -z "${BINARY:-}" ]; then
  PROFILE=${PROFILE:-release-lto} "$ROOT/scripts/check/static-binary.sh" | tee "$WORK/build.log"
  BINARY=$(sed -n 's/^static: \(.*\) (.*/\1/p' "$WORK/build.log")
fi
VERSION=$("$BINARY" --version | cut -d' ' -f2)
NAME=corelog-$VERSION-linux-$(uname -m)
# Both package managers sort 1.0.0~rc.1 before 1.0.0.
PACKAGE_VERSION=${VERSION//-/\~}
DEB_DEPENDS="passwd, init-system-helpers (>= 1.54~)"
if [[ $(readelf --dynamic "$BINARY") == *NEEDED* ]]; then
  echo "build.sh: $BINARY is not static, so the result runs only on systems like this one" >&2
  DEB_DEPENDS+=", libc6, libgcc-s1"
fi

# The files that all formats share, laid out as in the RPM package.
FILES=$WORK/files
SHARE=$FILES/usr/share
install -d "$FILES/usr/bin" "$SHARE"/{man/man1,bash-completion/completions,fish/vendor_completions.d,zsh/site-functions}
strip --remove-section=.comment -o "$FILES/usr/bin/corelog" "$BINARY"
chmod 755 "$FILES/usr/bin/corelog"
install -D -m 644 "$DEPLOY/corelog.toml" "$FILES/etc/corelog/corelog.toml"
install -D -m 644 "$DEPLOY/systemd/corelog.service" "$FILES/usr/lib/systemd/system/corelog.service"
install -D -m 644 "$ROOT/LICENSE" "$SHARE/licenses/corelog/LICENSE"
install -D -m 644 "$ROOT/.NOTICE" "$SHARE/doc/corelog/NOTICE"
install -m 644 "$ROOT"/server/docs/*.md "$SHARE/doc/corelog/"
"$BINARY" man "$SHARE/man/man1"
gzip -9n "$SHARE"/man/man1/*.1
"$BINARY" completions bash >"$SHARE/bash-completion/completions/corelog"
"$BINARY" completions fish >"$SHARE/fish/vendor_completions.d/corelog.fish"
"$BINARY" completions zsh >"$SHARE/zsh/site-functions/_corelog"

build_tar() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" \
    --transform="s,^\.,$NAME," --directory="$FILES" . | gzip -n >"$OUT/$NAME.tar.gz"
  # For turning the addresses in a backtrace into function names.
  objcopy --only-keep-debug "$BINARY" "$OUT/$NAME.debug"
}

build_deb() {
  local tree=$WORK/deb architecture control
  local doc=$tree/usr/share/doc/corelog
  architecture=$(dpkg --print-architecture)
  cp -a "$FILES" "$tree"
  mv "$tree/usr/lib" "$tree/lib"
  mv "$tree"/usr/share/zsh/{site-functions,vendor-completions}
  rm -r "$tree/usr/share/licenses"
  install -m 644 "$DEPLOY/deb/copyright" "$doc/"
  install -D -m 644 "$DEPLOY/deb/lintian-overrides" "$tree/usr/share/lintian/overrides/corelog"
  gzip -9n <"$doc/changelog.md" >"$doc/changelog.gz"
  printf 'corelog (%s-1) stable; urgency=medium\n\n  * See changelog.gz.\n\n -- %s  %s\n' \
    "$PACKAGE_VERSION" "$PACKAGER" "$(date -u -R -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc/changelog.Debian.gz"

  control=$(<"$DEPLOY/deb/control")
  control=${control/@VERSION@/"$PACKAGE_VERSION"}
  control=${control/@ARCHITECTURE@/"$architecture"}
  control=${control/@PACKAGER@/"$PACKAGER"}
  control=${control/@DEPENDS@/"$DEB_DEPENDS"}
  control=${control/@INSTALLED_KIB@/"$(du -sk --apparent-size "$tree" | cut -f1)"}
  install -D -m 755 -t "$tree/DEBIAN" "$DEPLOY"/deb/{postinst,prerm,postrm}
  echo "$control" >"$tree/DEBIAN/control"
  echo /etc/corelog/corelog.toml >"$tree/DEBIAN/conffiles"
  (cd "$tree" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  dpkg-deb --root-owner-group --build "$tree" "$OUT/corelog_$PACKAGE_VERSION-1_$architecture.deb" >/dev/null
}

build_rpm() {
  rpmbuild --quiet -bb --define "_topdir $WORK/rpm" --define "_rpmdir $OUT" --define "packager $PACKAGER" \
    --define '_build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' --define '_buildhost localhost' \
    --define 'source_date_epoch_from_changelog 0' --define 'clamp_mtime_to_source_date_epoch 1' \
    --define 'use_source_date_epoch_as_buildtime 1' \
    --define "corelog_version $PACKAGE_VERSION" --define "corelog_files $FILES" "$DEPLOY/rpm/corelog.spec"
}

build_image() {
  install -D -t "$OUT/image" "$FILES/usr/bin/corelog"
  install -m 644 "$DEPLOY/corelog.toml" "$ROOT/LICENSE" "$SHARE/doc/corelog/NOTICE" "$OUT/image/"
  # Docker, Podman and Buildah all look for this name.
  install -m 644 "$DEPLOY/container/Containerfile" "$OUT/image/Dockerfile"
}

for format in "$@"; do "build_$format"; done
cd "$OUT"
find . -maxdepth 1 -type f -name 'corelog*' -printf '%P\0' | LC_ALL=C sort -z | xargs -0 -r sha256sum >SHA256SUMS
echo "build.sh: wrote $* to $OUT"
