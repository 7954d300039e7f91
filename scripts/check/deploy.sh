#!/usr/bin/env bash
# Builds the packages and the container image, and tests everything in server/deploy without Docker or Kubernetes.
# Needs root, a Debian host, a Debian mirror and micromamba. Nothing is installed on the host except the test tools.
#   scripts/check/deploy.sh [CHECK...]   the default is all checks
# Checks:
#   lint            lintian and rpmlint, and the programs and license texts in every package
#   deb             install, run under systemd, reload, hang a core, upgrade and remove, in a booted Debian 12 container
#   tutorial        install the deb there, run the secure cluster of getting-started.md and loadgen, and remove the deb
#   rpm             install, run and remove, in a Debian 12 root directory
#   image           the entry point, under Corelog's seccomp profile and under Docker's default profile
#   examples        the containers of server/docs/testing-applications.md, started with Podman
#   chart           helm lint, the Kubernetes schemas, and the values that the Helm chart must refuse
# Environment (defaults in parentheses):
#   BINARY, LOADGEN  existing binaries of corelog and loadgen (a new static build)
#   RELEASE          output directory of scripts/release.sh, whose packages and image to test (new ones)
#   DEPLOY_CACHE     directory for the Debian root and the test tools ($XDG_CACHE_HOME/corelog-deploy)
set -euo pipefail
cd "$(dirname "$0")/../.."
case ${1:-} in -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' scripts/check/deploy.sh; exit ;; esac
if [ "$EUID" != 0 ] || ! command -v apt-get >/dev/null; then echo "deploy: needs root on a Debian host"; exit 77; fi
source scripts/lib/steps.sh
source scripts/lib/conda.sh
install_missing lintian:lintian rpmbuild:rpm rpmlint:rpmlint debootstrap:debootstrap systemd-nspawn:systemd-container \
  buildah:buildah podman:podman /usr/lib/podman/netavark:netavark /usr/lib/podman/aardvark-dns:aardvark-dns \
  iptables:iptables runc:runc kcat:kcat ip:iproute2 strip:binutils python3:python3-venv go:golang-go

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
PATH=$CACHE/venv/bin:$PATH
install_from_conda helm kubernetes-helm
source scripts/lib/prometheus.sh

# Not in /tmp, which may be a tmpfs without direct I/O.
WORK=$(mktemp -d /var/tmp/corelog-deploy.XXXXXX)
trap 'rm -rf --one-file-system "$WORK" "$STEP_DIR"' EXIT
# is_selected PATTERN: whether one of the checks to run matches.
CHECKS=$*
is_selected() { [[ -z $CHECKS || $CHECKS =~ $1 ]]; }
formats=(image)
if is_selected lint; then formats+=(tar); fi
if is_selected 'lint|deb|tutorial'; then formats+=(deb); fi
if is_selected 'lint|rpm'; then formats+=(rpm); fi
if [ -n "${RELEASE:-}" ]; then
  mkdir -p "$WORK/packages/image"
  cp "$RELEASE"/* "$WORK/packages/"
  tar -xf "$RELEASE"/corelog-*-image.tar.gz --strip-components=1 -C "$WORK/packages/image"
else
  OUT=$WORK/packages server/deploy/build.sh "${formats[@]}"
fi

# Buildah and Podman keep their images in the work directory.
export CONTAINERS_STORAGE_CONF=$WORK/storage.conf
printf '[storage]\ndriver = "overlay"\ngraphroot = "%s"\nrunroot = "%s"\n' "$WORK/storage" "$WORK/run" \
  >"$CONTAINERS_STORAGE_CONF"
if is_selected 'image|examples'; then
  # The module from which Docker takes its default seccomp profile.
  module=$(cd "$WORK" && go mod download -json github.com/moby/profiles/seccomp@v0.3.0)
  cp "$(sed -n 's/.*"Dir": "\(.*\)",/\1/p' <<<"$module")/default.json" "$WORK/docker-seccomp.json"
  # The base image is the Debian root, so that no registry is needed.
  DEBIAN=$CACHE/debian CONTEXT=$WORK/packages/image unshare --mount bash -e >"$WORK/build.log" 2>&1 <<'END' ||
base=$(buildah from scratch)
buildah add "$base" "$DEBIAN" /
buildah commit --rm "$base" localhost/debian-base
buildah build --isolation chroot --build-arg BASE=localhost/debian-base --tag localhost/corelog "$CONTEXT" </dev/null
END
    { cat "$WORK/build.log"; exit 1; }
fi

# The namespaces keep the default ports and all mounts off the host, and end every process when the check exits.
unshare --net --mount --pid --fork --kill-child --mount-proc \
  python3 -B scripts/check/deploy.py "$WORK" "$CACHE/debian" "$@"
