# A three-node cluster. See "Kubernetes" in server/docs/deployment.md for the secret and the seccomp profile that it needs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - service.yaml
  - statefulset.yaml
  - disruption-budget.yaml
  # Needs the Prometheus Operator.
  # - pod-monitor.yaml
# The name of the ConfigMap includes a hash of the file, so that a change causes a rolling restart.
configMapGenerator:
  - name: corelog
    files: [corelog.toml]
images:
  - name: corelog
    # Set these to the image that you have pushed.
    newName: registry.example.org/corelog
    newTag: 0.1.0
