#!/usr/bin/env bash
# Tests the Helm chart and the commands of server/docs/kubernetes.md on a real Kubernetes with one worker node, in
# private namespaces. Needs root, a Debian 12 host and micromamba.
#   scripts/check/kubernetes.sh [CASE...]   the default is all cases
# Cases:
#   development  one insecure node with its console and registry, pinned cores and the seccomp profile
#   access       racks, SCRAM through each name, node ports, metrics and permissions
#   upgrade      a rollout under loadgen, and a bad setting with its rollback
#   pending      an upgrade while a pod has no volume, and the overrides
#   failure      a pod of each ordinal fails during a rollout
#   degraded     a broker is degraded during a rollout
#   scaling      from three nodes to four and back, with a topic of one replica
#   cold-start   all pods are deleted together
#   from-0.1.0   an installation of that release's chart and broker is upgraded
# Environment (defaults in parentheses):
#   BROKER, LOADGEN  existing binaries (the release build)
#   BROKER_0_1_0     binary of release 0.1.0 (built once from this repository's history)
set -euo pipefail
cd "$(dirname "$0")/../.."
ROOT=$PWD
case ${1:-} in -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' scripts/check/kubernetes.sh; exit ;; esac
if [ "$EUID" != 0 ] || ! command -v apt-get >/dev/null; then echo "kubernetes: needs root on Debian"; exit 77; fi
source scripts/lib/steps.sh
source scripts/lib/binaries.sh
source scripts/lib/containers.sh
source scripts/lib/python-client.sh
use_binary BROKER corelog release
use_binary LOADGEN loadgen release
install_container_tools
install_missing openssl:openssl curl:curl
"$PYTHON" -m pip install --quiet --disable-pip-version-check PyYAML==6.0.2
TOOLS=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-kubernetes
[ -x "$TOOLS/bin/kubelet" ] ||
  micromamba create --yes --quiet --prefix "$TOOLS" --channel conda-forge kubernetes=1.34 kubernetes-helm=4 etcd coredns
PATH=$TOOLS/bin:$PATH

# Not in /tmp, which may be a tmpfs without direct I/O.
WORK=$(mktemp -d /var/tmp/corelog-kubernetes.XXXXXX)
trap 'stop_sandbox; rm -rf --one-file-system "$WORK" "$STEP_DIR"' EXIT
start_sandbox "$WORK/sandbox"
images=("registry.example.org/corelog:$(sed -n 's/^appVersion: //p' server/deploy/helm/Chart.yaml)")
build_image "${images[0]}" "$BROKER" "$LOADGEN"
if [[ $# = 0 || $* == *from-0.1.0* ]]; then
  use_release 0.1.0
  images+=(registry.example.org/corelog:released)
  build_image "${images[1]}" "$BROKER_0_1_0" "$LOADGEN"
  git archive --prefix=chart-0.1.0/ "$(scripts/saved-build.sh --commit 0.1.0):server/deploy/helm" |
    tar -x -C "$WORK"
fi
copy_to_kubernetes "${images[@]}"

export KUBECONFIG=/run/kubernetes/kubeconfig KUBECACHEDIR=/run/kubernetes/cache
in_sandbox scripts/check/kubernetes/start.sh
in_sandbox env --chdir="$WORK" "$PYTHON" "$ROOT/scripts/check/kubernetes/cases.py" "$@"
