# The init container. Gives the pod its own copy of the configuration, so that a container that restarts during a
# rollout does not read the settings of another revision.
# shellcheck disable=SC2154 # lib.sh sets `status` and `body`.
fail() {
  echo "$*"
  exit 1
}

cd /etc/corelog/pod || exit
cp "../config/$POD_NAME.toml" corelog.toml
cp ../config/probe.sh ../config/settings.sh .

# A node does not create its journal directory, because on a host that could hide a missing mount.
if [ -d /var/lib/corelog-journal ]; then
  (umask 077 && mkdir -p /var/lib/corelog-journal/journal) || fail "Cannot create a directory on the journal volume."
fi

# This container has the resources of the node's container, so it gets as many CPUs.
if [ -n "${PINNED_CPUS:-}" ] && [ "$(nproc)" != "$PINNED_CPUS" ]; then
  fail "The pod may use $(nproc) CPUs of $WORKER; expected $PINNED_CPUS of its own. Give the kubelet" \
    "cpuManagerPolicy: static, or set pinnedCores=false."
fi

if [ -n "${RACK_LABEL:-}" ]; then
  ask_kubernetes "/api/v1/nodes/$WORKER"
  [ "$status" = 200 ] || fail "Cannot read the labels of the worker node $WORKER: $body"
  rack=$(field "$RACK_LABEL")
  [ -n "$rack" ] || fail "The worker node $WORKER has no label $RACK_LABEL. Add the label, or change rack.nodeLabel."
  printf '\nrack = "%s"\n' "$rack" >>corelog.toml
fi
