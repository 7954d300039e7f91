# See server/docs/kubernetes.md. values.schema.json rejects unknown keys.

image:
  # The image that you have built and pushed.
  repository: corelog
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of secrets with registry credentials.
  pullSecrets: []

# 1, or at least 3. The first three nodes are the controllers. A release cannot change between one node and several.
nodes: 3

# The volume of each node. Kubernetes does not allow these to change.
storage:
  size: 100Gi
  # The default is the cluster's default storage class.
  className: ""

# A node derives its cores and memory from the limits. With equal requests and whole CPUs, the static CPU manager policy
# gives the pod CPUs of its own.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {cpu: "2", memory: 4Gi}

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

metrics:
  # With TLS, an existing secret whose key metrics.token holds the bearer token. The default is the TLS secret.
  secretName: ""
  # Needs the Prometheus Operator.
  podMonitor:
    enabled: false
    labels: {}

# Access from outside Kubernetes, through one service per node.
external:
  # One entry per node, in order; none for no access. Clients connect to `host` and `port`. For example:
  #   - {host: kafka-0.example.org, port: 9094, annotations: {}}
  addresses: []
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
# An existing service account.
serviceAccountName: ""

# The name of the StatefulSet and its service. The default is the name of the release. It cannot change.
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
