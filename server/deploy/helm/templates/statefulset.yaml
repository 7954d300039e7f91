{{- $name := include "corelog.name" . }}
{{- $isCluster := gt (int .Values.nodes) 1 }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
{{- $addresses := list }}
{{- range .Values.external.addresses }}{{ $addresses = append $addresses (list .host (int .port)) }}{{ end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
  # The chart compares these with the values of an upgrade.
  annotations:
    corelog/mode: {{ ternary "cluster" "single-node" $isCluster }}
    corelog/tls: {{ .Values.tls.enabled | quote }}
spec:
  serviceName: {{ $name | quote }}
  replicas: {{ int .Values.nodes }}
  # Bootstrap needs all controllers, so no pod can become ready before the others have started.
  podManagementPolicy: Parallel
  # An update still replaces one pod at a time, and waits until that pod is in sync.
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{- include "corelog.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "corelog.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        # A change of the configuration restarts the pods.
        checksum/config: {{ list (include "corelog.sharedConfig" .) $addresses | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      # Service links would define variables that start with CORELOG_ or KAFKA_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      securityContext:
        {{- with .Values.podSecurityContext }}{{ toYaml . | nindent 8 }}{{ end }}
        seccompProfile:
          {{- with .Values.seccomp.localhostProfile }}
          type: Localhost
          localhostProfile: {{ quote . }}
          {{- else }}
          type: RuntimeDefault
          {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "preferred" }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "corelog.selector" . | nindent 20 }}
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "corelog.selector" . | nindent 18 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "corelog.selector" . | nindent 14 }}
      containers:
        - name: corelog
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --config=/etc/corelog/config/$(POD_NAME).toml
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- with .Values.env }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .Values.envFrom }}
          envFrom: {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: http, containerPort: 9644}
            {{- if $isCluster }}
            - {name: cluster, containerPort: 9093}
            {{- end }}
            {{- if $addresses }}
            - {name: external, containerPort: 9094}
            {{- end }}
          # /live succeeds while the node recovers its data or waits for the other nodes.
          startupProbe:
            httpGet: {scheme: {{ $scheme }}, port: http, path: /live}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 150
          livenessProbe:
            httpGet: {scheme: {{ $scheme }}, port: http, path: /live}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {scheme: {{ $scheme }}, port: http, path: "/ready?in-sync=1"}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/corelog}
            - {name: config, mountPath: /etc/corelog/config, readOnly: true}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/corelog/tls, readOnly: true}
            {{- end }}
            {{- with .Values.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name | quote }}
        {{- if .Values.tls.enabled }}
        - name: tls
          projected:
            # 0440
            defaultMode: 288
            sources:
              - secret:
                  name: {{ include "corelog.tlsSecret" . | quote }}
                  items:
                    - {key: {{ quote .Values.tls.certificateKey }}, path: node.pem}
                    - {key: {{ quote .Values.tls.caKey }}, path: ca.pem}
              - secret:
                  name: {{ include "corelog.metricsSecret" . | quote }}
                  items:
                    - {key: metrics.token, path: metrics.token}
        {{- end }}
        {{- with .Values.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
