apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: corelog
  labels:
    app.kubernetes.io/name: corelog
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: corelog
  podMetricsEndpoints:
    - port: http
      path: /metrics
      scheme: https
      authorization:
        credentials:
          name: corelog-tls
          key: metrics.token
      tlsConfig:
        # Prometheus connects to the pod's IP address. Every node certificate has this name.
        serverName: corelog-node
        ca:
          secret:
            name: corelog-tls
            key: ca.pem
