#!/usr/bin/env bash
# Builds the packages and the container image, and tests everything in server/deploy without Docker or Kubernetes.
# Needs root, a Debian host and a Debian mirror. Nothing is installed on the host except the test tools.
#   scripts/check/deploy.sh [CHECK...]   the default is all checks
# Checks:
#   lint        lintian and rpmlint, and the schemas of Compose and Kubernetes
#   deb         install, run under systemd, reload, hang a core, upgrade and remove, in a booted Debian 12 container
#   rpm         install, run and remove, in a Debian 12 root directory
#   image       the entry point with its default settings, with and without io_uring in the seccomp profile
#   compose     the services of compose.yaml, started with runc
#   kubernetes  the pods of the StatefulSet, started with runc: bootstrap, rolling restart and loss of a volume
# Environment (defaults in parentheses):
#   BINARY        existing broker binary (a new static build)
#   DEPLOY_CACHE  directory for the Debian root and the Python tools ($XDG_CACHE_HOME/corelog-deploy)
set -euo pipefail
cd "$(dirname "$0")/../.."
case ${1:-} in -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' scripts/check/deploy.sh; exit ;; esac
[ "$EUID" = 0 ] && command -v apt-get >/dev/null || { echo "deploy: needs root on a Debian host"; exit 77; }
source scripts/lib/steps.sh
install_missing lintian:lintian rpmbuild:rpm rpmlint:rpmlint debootstrap:debootstrap systemd-nspawn:systemd-container \
  buildah:buildah runc:runc kcat:kcat ip:iproute2 strip:binutils python3:python3-venv

CACHE=${DEPLOY_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-deploy}
mkdir -p "$CACHE"
if [ ! -d "$CACHE/debian" ]; then
  rm -rf "$CACHE/debian.new"
  debootstrap --variant=minbase --include=systemd,dbus,man-db bookworm "$CACHE/debian.new" >"$CACHE/debootstrap.log"
  rm "$CACHE"/debian.new/var/cache/apt/archives/*.deb
  mv "$CACHE/debian.new" "$CACHE/debian"
fi
if [ ! -x "$CACHE/venv/bin/kubernetes-validate" ]; then
  python3 -m venv "$CACHE/venv"
  "$CACHE/venv/bin/pip" install --quiet --disable-pip-version-check check-jsonschema==0.39.0 kubernetes-validate==1.37.0
fi

# Not in /tmp, which may be a tmpfs without direct I/O.
WORK=$(mktemp -d /var/tmp/corelog-deploy.XXXXXX)
trap 'rm -rf --one-file-system "$WORK" "$STEP_DIR"' EXIT
OUT=$WORK/packages server/deploy/build.sh

# The base image is the Debian root, so that no registry is needed.
if [[ $# = 0 || $* =~ image|compose|kubernetes ]]; then
  buildah=(buildah --root "$WORK/storage" --runroot "$WORK/run" --storage-driver vfs)
  base=$("${buildah[@]}" from scratch)
  "${buildah[@]}" add --quiet "$base" "$CACHE/debian" / >/dev/null
  "${buildah[@]}" commit --quiet --rm "$base" localhost/debian-base >/dev/null
  "${buildah[@]}" build --isolation chroot --build-arg BASE=localhost/debian-base --tag localhost/corelog \
    "$WORK/packages/image" >"$WORK/build.log" 2>&1 || { cat "$WORK/build.log"; exit 1; }
  "${buildah[@]}" inspect --type image localhost/corelog >"$WORK/image.json"
  ln -s "$("${buildah[@]}" mount "$("${buildah[@]}" from localhost/corelog)")" "$WORK/image"
fi

# The namespaces keep the default ports and all mounts off the host, and end every process when the check exits.
PATH=$CACHE/venv/bin:$PATH unshare --net --mount --pid --fork --kill-child --mount-proc \
  python3 -B scripts/check/deploy.py "$WORK" "$CACHE/debian" "$@"
