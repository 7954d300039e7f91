# Gives each pod the DNS name POD.corelog.NAMESPACE.svc. Clients bootstrap from corelog.NAMESPACE.svc:9092.
apiVersion: v1
kind: Service
metadata:
  name: corelog
  labels:
    app.kubernetes.io/name: corelog
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the other nodes.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: corelog
  ports:
    - name: kafka
      port: 9092
      targetPort: kafka
    - name: cluster
      port: 9093
      targetPort: cluster
