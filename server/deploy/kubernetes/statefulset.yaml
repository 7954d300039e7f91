apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: corelog
  labels:
    app.kubernetes.io/name: corelog
spec:
  serviceName: corelog
  # Pods 0 to 2 are the controllers. Further pods join as brokers.
  replicas: 3
  # Bootstrap needs all controllers, so no pod can become ready before the others have started.
  podManagementPolicy: Parallel
  # An update still replaces one pod at a time, and waits until that pod is in sync.
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: corelog
  template:
    metadata:
      labels:
        app.kubernetes.io/name: corelog
    spec:
      automountServiceAccountToken: false
      # Service links would define variables that start with CORELOG_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        # RuntimeDefault blocks io_uring. Install ../container/seccomp.json under this name on every Kubernetes node.
        seccompProfile:
          type: Localhost
          localhostProfile: corelog.json
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: corelog
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: corelog
      containers:
        - name: corelog
          image: corelog
          args:
            # A flag and not a variable, so that the node fails instead of using the default id if the label is missing.
            - --node-id=$(POD_INDEX)
            - --controllers=0@corelog-0.$(DOMAIN):9093,1@corelog-1.$(DOMAIN):9093,2@corelog-2.$(DOMAIN):9093
            - --advertise=$(POD_NAME).$(DOMAIN):9092
            - --cluster-advertise=$(POD_NAME).$(DOMAIN):9093
            - --config=/etc/corelog/config/corelog.toml
          env:
            # Kubernetes sets this label from version 1.28.
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: corelog.$(POD_NAMESPACE).svc
          ports:
            - name: kafka
              containerPort: 9092
            - name: cluster
              containerPort: 9093
            - name: http
              containerPort: 9644
          # /live succeeds while the node recovers its data or waits for the other nodes.
          startupProbe:
            httpGet: {scheme: HTTPS, port: http, path: /live}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          livenessProbe:
            httpGet: {scheme: HTTPS, port: http, path: /live}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {scheme: HTTPS, port: http, path: "/ready?in-sync=1"}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          # The node derives --cores and --memory from the limits. With equal requests and whole CPUs, the static CPU
          # manager policy gives the pod CPUs of its own.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/corelog
            - name: config
              mountPath: /etc/corelog/config
              readOnly: true
            - name: tls
              mountPath: /etc/corelog/tls
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: corelog
        - name: tls
          secret:
            secretName: corelog-tls
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 100Gi
