#!/usr/bin/env bash
# Starts Kubernetes in a sandbox of sandbox.py, and writes $KUBECONFIG. The logs are in /var/log.
# The arguments are the images of Docker that the kubelet gets.
set -euo pipefail
[ -d /run/tools ] || { echo "This script needs a sandbox. Run scripts/check/test_kubernetes.py." >&2; exit 1; }
ADDRESS=10.77.0.1
PODS=10.88.0.0/16
mkdir -m 700 /run/kubernetes
cd /run/kubernetes

# The image `pause` holds a pod's namespaces.
tar --create --directory /run/tools usr/bin/tini-static bin/busybox |
  docker import --change 'ENTRYPOINT ["/usr/bin/tini-static", "--", "/bin/busybox", "sleep", "365d"]' - pause:1
docker save pause:1 "$@" | ctr --namespace k8s.io images import -

start() { GOGC=400 setsid "$@" >"/var/log/$1.log" 2>&1 </dev/null & }
await() {
  local deadline=$((SECONDS + 300))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { tail /var/log/{etcd,kube*}.log; echo "timed out: $*"; exit 1; }
    sleep 2
  done
}

token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" >tokens.csv
openssl ecparam -name prime256v1 -genkey -noout -out accounts.key
cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: "https://$ADDRESS:6443", certificate-authority: $PWD/apiserver.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
END
chmod 600 "$KUBECONFIG"
start etcd --data-dir etcd
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --advertise-address $ADDRESS \
  --service-cluster-ip-range 10.96.0.0/24 --token-auth-file tokens.csv --authorization-mode RBAC \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
  --service-account-issuer https://kubernetes.default.svc --kubelet-preferred-address-types InternalIP \
  --enable-priority-and-fairness=false
await kubectl get --raw /readyz

control=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
start kube-controller-manager "${control[@]}" --root-ca-file apiserver.crt --flex-volume-plugin-dir "$PWD/plugins" \
  --node-monitor-grace-period 300s --pvclaimbinder-sync-period 3s
start kube-scheduler "${control[@]}"

cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "$PODS"}}]}
END
# Docker drops forwarded packets by default.
iptables --policy FORWARD ACCEPT
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
enforceNodeAllocatable: []
protectKernelDefaults: true
oomScoreAdj: 0
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $PWD/plugins
END
start kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip $ADDRESS \
  --node-labels topology.kubernetes.io/zone=zone-a
start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr $PODS --oom-score-adj 0 --conntrack-max-per-core 0 \
  --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0

# As with kubeadm, a name can keep the address of a deleted pod for 30 seconds.
cat >Corefile <<END
cluster.local {
  bind $ADDRESS
  kubernetes {
    kubeconfig $KUBECONFIG test
    ttl 30
  }
  cache 30
}
. {
  bind $ADDRESS
  template ANY ANY {
    rcode NXDOMAIN
  }
}
END
start coredns
# The test's clients resolve names like a pod in the namespace `streaming`.
printf 'search streaming.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n' >>/etc/resolv.conf
await kubectl wait node/worker --for condition=Ready
await kubectl get serviceaccount default
