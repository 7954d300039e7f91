# See server/docs/kubernetes.md. values.schema.json rejects unknown keys.

image:
  # The image that you have built and pushed.
  repository: corelog
  # The default is the chart's appVersion.
  tag: ""
  # Such as sha256:0123... It takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # The names of secrets with registry credentials.
  pullSecrets: []

# 1, or at least 3. The first three nodes are the controllers. A release cannot change between one node and several.
nodes: 3

# RollingUpdate restarts the pods one by one. With OnDelete, a pod gets new values only when you delete it.
updateStrategy: RollingUpdate

# Overrides of the checks that keep an upgrade from stopping a node that the cluster needs.
safety:
  # Restart pods although another pod is down or not in sync. This can stop all writes.
  allowUnhealthy: false
  # Count a degraded broker as in sync, also for evictions. A change restarts the pods.
  allowDegraded: false
  # Restart pods although a topic has no more replicas than its min.insync.replicas.
  allowUnreplicated: false
  # Lower `nodes` without a decommission.
  allowRemoval: false
  # Omit the hook and its Role. Nothing then checks a scale-down, or the first restart of a rollout.
  skipPreflight: false

# The pod of that hook. It inherits podLabels, but not podAnnotations. An injected sidecar that never exits fails every
# upgrade, so use a native sidecar or turn the injection off, as with the label sidecar.istio.io/inject: "false".
preflight:
  podLabels: {}
  podAnnotations: {}

rack:
  # The label of the worker nodes that gives each broker its rack, usually topology.kubernetes.io/zone. The chart then
  # creates a ClusterRole that can read worker nodes.
  nodeLabel: ""

# The volumes of each node. Kubernetes does not allow these to change.
storage:
  size: 100Gi
  # The default is the cluster's default storage class.
  className: ""
  # The size of a second volume for the journals, such as 10Gi. It about doubles the rate of small batches on a volume
  # that is at its maximum bandwidth. A node loses all its data with either volume.
  journalSize: ""
  # The default is `className`.
  journalClassName: ""

# A node derives its cores and memory from the limits.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {cpu: "2", memory: 4Gi}
# Start a node only on CPUs of its own, to which it then pins its threads. Needs whole CPUs, requests that equal the
# limits, and kubelets with `cpuManagerPolicy: static`. On shared CPUs, a node with a CPU limit does not pin.
pinnedCores: false

# With TLS, clients need a certificate and ACLs, and User:CN=admin is a super user. Without TLS, every pod in the
# Kubernetes cluster has full access. A release with several nodes cannot change `enabled`.
tls:
  enabled: true
  # An existing secret. The default is NAME-tls.
  secretName: ""
  # The key of the secret that holds the private key and the certificate chain of all nodes.
  certificateKey: node.pem
  # The key of the secret that holds the CA certificates.
  caKey: ca.pem

sasl:
  # An existing secret whose key users.txt has the first SCRAM users, as NAME=PASSWORD lines. It adds a SASL_SSL
  # listener on port 9095, and makes User:admin a super user. The file applies only while the cluster has no users.
  secretName: ""

metrics:
  # With TLS, an existing secret whose key metrics.token holds the bearer token. The default is the TLS secret.
  secretName: ""
  # Needs the Prometheus Operator.
  podMonitor:
    enabled: false
    labels: {}
  # The alert rules, as a PrometheusRule. Needs podMonitor.
  alerts:
    enabled: false
    labels: {}
  # The dashboard, as a ConfigMap for Grafana's sidecar. The default label is grafana_dashboard: "1".
  dashboard:
    enabled: false
    labels: {}

# Access from outside Kubernetes, through one service per node.
external:
  # One entry per node, in order; none for no access. Clients connect to `host` and `port`. For example:
  #   - {host: kafka-0.example.org, port: 9094, annotations: {}}
  # A change after the third entry restarts no pod, so delete the pod whose address you have changed.
  addresses: []
  # Whether external clients log in with a password in place of a certificate.
  sasl: false
  # LoadBalancer, NodePort, or ClusterIP behind your own TCP proxy. `port` is the port of the service. With NodePort, it
  # is the node port too.
  type: LoadBalancer
  # For every service. An address can add its own.
  annotations: {}
  loadBalancerSourceRanges: []
  # Local keeps the clients' IP addresses, but only the worker node that runs the pod then accepts connections.
  externalTrafficPolicy: Cluster
  # Allows external access without TLS.
  insecure: false

seccomp:
  # The path of server/deploy/container/seccomp.json below /var/lib/kubelet/seccomp on every worker node. That profile
  # allows io_uring. By default, the pods have the runtime's profile, and use epoll if it blocks io_uring.
  localhostProfile: ""

# Flags without their dashes, and Kafka's broker settings, as in corelog.toml. A change restarts the nodes one by one.
#   log.retention.hours: 72
config: {}

# For secrets and further files, such as the credentials of tiered storage. These have the format of Kubernetes.
env: []
envFrom: []
volumes: []
volumeMounts: []
# The image, resources and securityContext default to those of the node's container.
initContainers: []
# An existing service account.
serviceAccountName: ""

# The name of the StatefulSet and its service. The default is the name of the release. It cannot change. Set it in a
# subchart, where the parent may use the name of the release.
name: ""

# Whether the nodes must run on different worker nodes: required or preferred.
antiAffinity: required
nodeAffinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise, every start changes the owner of every file.
  fsGroupChangePolicy: OnRootMismatch
