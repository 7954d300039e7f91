# Runs Debian 12's Docker and containerd in a sandbox: private network, mount, PID, UTS and IPC namespaces. Needs ROOT,
# steps.sh, `set -e`, root and a Debian 12 host. Several sandboxes can run side by side.
#
#   install_container_tools
#   start_sandbox "$WORK/sandbox"        # not on a tmpfs
#   build_image corelog "$BROKER" "$LOADGEN"
#   in_sandbox docker run --rm corelog --version
#   stop_sandbox
#
# The sandbox is the machine `worker` at 10.77.0.1. It sees the host's files, except /run, /var/lib and /var/log, and
# its changes to /etc are private. It has no route to the outside, so no image can be pulled. The host's firewall,
# cgroups and sysctls stay as they are, so the CPU and memory limits of containers are not enforced.
CONTAINERS_CACHE=${CONTAINERS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-containers}

# Fills the cache. The engines are only unpacked, because their packages would start services on the host.
install_container_tools() {
  install_missing debootstrap:debootstrap jq:jq iptables:iptables ip:iproute2 unshare:util-linux strip:binutils \
    dmsetup:dmsetup
  mkdir -p "$CONTAINERS_CACHE"
  (
    cd "$CONTAINERS_CACHE" || exit
    flock 9
    rm -rf --one-file-system new
    if [ ! -d tools ]; then
      mkdir -m 755 new
      apt-get update -qq
      (cd new && apt-get download -qq docker.io containerd runc containernetworking-plugins tini busybox-static)
      for package in new/*.deb; do dpkg-deb --extract "$package" new; done
      rm new/*.deb
      mv new tools
    fi
    if [ ! -f base-image.tar ]; then
      # With the packages of the Containerfile and without a mirror, so that a build needs no network.
      unshare --mount debootstrap --variant=minbase --include=ca-certificates,curl bookworm new >debootstrap.log
      rm -r new/etc/apt/sources.list new/var/{cache/apt,lib/apt/lists}/* new/usr/share/{doc,locale,man}/*
      tar --create --directory new --file base-image.new .
      mv base-image.new base-image.tar
      rm -rf --one-file-system new
    fi
  ) 9>"$CONTAINERS_CACHE/lock"
}

# start_sandbox DIRECTORY: starts the engines, and imports the base image as debian:12-slim. Exports SANDBOX as the
# directory, whose folder `log` is the sandbox's /var/log. The sandbox ends with the calling shell at the latest.
start_sandbox() {
  local deadline=$((SECONDS + 180))
  mkdir -p "$1/log"
  SANDBOX=$(realpath "$1")
  export SANDBOX
  rm -f "$SANDBOX/ready"
  setpriv --pdeathsig KILL unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc \
    "$ROOT/scripts/lib/containers/init.sh" "$SANDBOX" "$CONTAINERS_CACHE/tools" >"$SANDBOX/log/init.log" 2>&1 &
  SANDBOX_JOB=$!
  until [ -e "$SANDBOX/ready" ]; do
    if ! kill -0 "$SANDBOX_JOB" 2>/dev/null || [ $SECONDS -gt $deadline ]; then
      echo "the container engines did not start:" >&2
      tail -n 20 "$SANDBOX"/log/*.log >&2
      return 1
    fi
    sleep 0.2
  done
  pgrep --parent "$SANDBOX_JOB" >"$SANDBOX/pid"
  in_sandbox docker import "$CONTAINERS_CACHE/base-image.tar" debian:12-slim >/dev/null
}

# Ends every process of the sandbox. Its directory can then be deleted.
stop_sandbox() {
  [ -n "${SANDBOX_JOB:-}" ] || return 0
  pkill -KILL --parent "$SANDBOX_JOB" || true
  wait "$SANDBOX_JOB" 2>/dev/null || true
  SANDBOX_JOB=
}

# in_sandbox COMMAND...: runs the command as root, in the current directory. The unpacked packages are in /run/tools.
# The user `tester` (1500) may use Docker too.
in_sandbox() {
  nsenter --target "$(<"$SANDBOX/pid")" --net --mount --pid --uts --ipc \
    env --chdir="$PWD" --unset=DOCKER_CONTEXT DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=/run/docker-config \
    PATH="/run/tools/usr/bin:/run/tools/usr/sbin:$PATH" no_proxy='*' NO_PROXY='*' "$@"
}

# build_image TAG CORELOG LOADGEN: builds Corelog's image from these binaries.
build_image() {
  BINARY=$2 LOADGEN=$3 OUT=$SANDBOX/packages "$ROOT/server/deploy/build.sh" image
  in_sandbox docker build --quiet --tag "$1" "$SANDBOX/packages/image"
}

# copy_to_kubernetes TAG...: gives Docker's images to the kubelet, with the image that holds a pod's namespaces. The
# kubelet also needs a network in /etc/cni/net.d.
copy_to_kubernetes() {
  tar --create --directory "$CONTAINERS_CACHE/tools" usr/bin/tini-static bin/busybox |
    in_sandbox docker import --change 'ENTRYPOINT ["/usr/bin/tini-static", "--", "/bin/busybox", "sleep", "365d"]' \
      - pause:1 >/dev/null
  in_sandbox docker save pause:1 "$@" | in_sandbox ctr --namespace k8s.io images import - >/dev/null
}
