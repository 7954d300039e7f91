# A pod counts as available only while it is in sync, so a node drain waits until the previous pod has caught up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: corelog
  labels:
    app.kubernetes.io/name: corelog
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: corelog
