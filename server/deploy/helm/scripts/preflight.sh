# The hook before an upgrade or a rollback. Compares the new values with the installed StatefulSet, and fails if the
# change would stop a node that the cluster cannot spare. Changes nothing.
# shellcheck disable=SC2153,SC2154 # lib.sh sets `status` and `body`.
refuse() {
  echo "Refused, because $* (The override for helm rollback is --no-hooks.)"
  exit 1
}

# ask_cluster QUERY: returns the verdict of the first node that is in sync.
ask_cluster() {
  local id
  for ((id = 0; id < installed_nodes; id++)); do
    if ask "$NAME-$id" "/preflight?$1"; then return; fi
    if [ "$status" = 409 ]; then return 1; fi
  done
  body="no node could check that (the last answer was: $body)"
  return 1
}

check_spare_replicas() {
  local override="To accept an interruption, set safety.allowUnreplicated=true."
  ask_cluster restart || case $status in
    409) refuse "the pods would restart, and $body. Add replicas with 'corelog topic alter TOPIC --replicas N'." \
      "$override" ;;
    *) refuse "the pods would restart, and $body. The running nodes must match the CA and the metrics token in the" \
      "secrets. $override" ;;
  esac
  # After `kubectl scale` or allowRemoval, all pods can be in sync while a removed pod still owns replicas.
  local next=$((NODES > installed_nodes ? NODES : installed_nodes))
  ask_cluster "remove=$next" ||
    refuse "the pods would restart while $NAME-$next does not exist, but $body. Raise nodes, or run" \
      "'corelog node decommission $next'. $override"
}

ask_kubernetes "/apis/apps/v1/namespaces/$NAMESPACE/statefulsets/$NAME"
# Argo CD also runs this hook before the installation.
if [ "$status" = 404 ]; then exit; fi
installed_nodes=$(field replicas)
if [ "$status" != 200 ] || [ -z "$installed_nodes" ]; then
  refuse "the StatefulSet cannot be read: $body. To continue unchecked, set safety.skipPreflight=true."
fi
[ "$(field corelog/mode)" = "$MODE" ] || refuse "a release cannot change between one node and several."
if [ "$MODE" != cluster ]; then exit; fi
[ "$(field corelog/tls)" = "$HAS_TLS" ] || refuse "tls.enabled cannot change in a cluster."
# A cluster that is scaled to zero has nothing to stop.
if [ "$installed_nodes" = 0 ]; then exit; fi

is_under_way=false
if [ "$(field currentRevision)" != "$(field updateRevision)" ] && [[ $body != *' "type": "OnDelete"'* ]]; then
  is_under_way=true
fi
restarts_pods=false
# A rollout that waits for a pod also continues when that pod is removed.
if [ "$(field corelog/pods)" != "$PODS_CHECKSUM" ] || { $is_under_way && ((NODES < installed_nodes)); }; then
  restarts_pods=$IS_ROLLING
fi

for ((node = NODES; node < installed_nodes; node++)); do
  $ALLOW_REMOVAL || ask_cluster "remove=$node" ||
    refuse "$NAME-$node would be removed, but $body. Run 'corelog node decommission $node' first. To remove the pod" \
      "and lose its replicas, set safety.allowRemoval=true."
done

if $restarts_pods && ! $ALLOW_UNHEALTHY; then
  # Kubernetes stops the highest ordinal first, so that pod may be broken. Its startup probe guards the next step.
  first=$(((NODES < installed_nodes ? NODES : installed_nodes) - 1))
  reason=$(await_in_sync $first) || refuse "$NAME-$first would restart while $reason"
  # A rollout that is under way has been accepted, and must remain reversible.
  $ALLOW_UNREPLICATED || $is_under_way || check_spare_replicas
fi
echo "The change is accepted."
