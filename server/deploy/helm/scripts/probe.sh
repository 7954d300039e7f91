# The probes of a node in a cluster. The argument is `startup` or `readiness`.
#
# Kubernetes stops the next pod of a rollout as soon as this one is ready, and ignores the pods with lower ordinals. The
# startup probe therefore holds a pod of a new revision until all pods are in sync. The node serves clients meanwhile.
# shellcheck disable=SC1091,SC2154 # lib.sh sets `body`.
PASSED_REVISION=/var/lib/corelog/passed-revision

source /etc/corelog/pod/settings.sh
# An override or a new number of nodes must reach a pod that is held already.
if [ -e /etc/corelog/config/settings.sh ]; then source /etc/corelog/config/settings.sh; fi

if [ "$1" = readiness ]; then
  is_in_sync "$POD_NAME"
  exit
fi

probe "$POD_NAME" /live || { echo "The node has not started yet. $body"; exit 1; }
if [ "$(cat $PASSED_REVISION 2>/dev/null)" = "$POD_REVISION" ]; then exit; fi
# The volume may be full or read-only. The pod is then checked again at its next start.
rm -f $PASSED_REVISION || true
if $IS_ROLLING && ! $ALLOW_UNHEALTHY && ! reason=$(await_in_sync "$NODES"); then
  echo "The rollout waits, because $reason"
  exit 1
fi
echo "$POD_REVISION" >$PASSED_REVISION || true
