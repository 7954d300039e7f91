{{- define "corelog.preflightMetadata" -}}
name: {{ include "corelog.name" . }}-preflight
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "corelog.labels" . | nindent 2 }}
annotations:
  helm.sh/hook: pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- if not (.Values.safety).skipPreflight }}
{{- $name := include "corelog.name" . -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "corelog.preflightMetadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "corelog.preflightMetadata" . | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote $name }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "corelog.preflightMetadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-preflight}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-preflight, namespace: {{ .Release.Namespace | quote }}}
---
# Refuses an upgrade or a rollback that would stop a node that the cluster needs. Its log has the reason.
apiVersion: batch/v1
kind: Job
metadata: {{- include "corelog.preflightMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends a pod that cannot start, for example with a wrong image, before Helm's default timeout.
  activeDeadlineSeconds: 270
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        # The services and the disruption budget must not select this pod.
        app.kubernetes.io/name: corelog-preflight
        app.kubernetes.io/instance: {{ quote $name }}
        {{- with merge dict ((.Values.preflight).podLabels | default dict) (.Values.podLabels | default dict) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with (.Values.preflight).podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}-preflight
      enableServiceLinks: false
      {{- include "corelog.podSettings" . | trim | nindent 6 }}
      {{- with .Values.nodeAffinity }}
      affinity:
        nodeAffinity: {{- toYaml . | nindent 10 }}
      {{- end }}
      containers:
        - name: preflight
          {{- include "corelog.containerSettings" . | nindent 10 }}
          command:
            - bash
            - -c
            - |
              {{- include "corelog.scriptSettings" . | nindent 14 }}
              {{- .Files.Get "scripts/lib.sh" | nindent 14 }}
              {{- .Files.Get "scripts/preflight.sh" | trim | nindent 14 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {cpu: 500m, memory: 256Mi}
      {{- if .Values.tls.enabled }}
          volumeMounts:
            - {name: tls, mountPath: /etc/corelog/tls, readOnly: true}
      volumes:
        # Optional, because Argo CD runs the hook before the first installation has created any secret.
        - name: tls
          projected:
            sources:
              - secret:
                  name: {{ include "corelog.tlsSecret" . | quote }}
                  optional: true
                  items: [{key: {{ quote .Values.tls.caKey }}, path: ca.pem}]
              - secret:
                  name: {{ include "corelog.metricsSecret" . | quote }}
                  optional: true
                  items: [{key: metrics.token, path: metrics.token}]
      {{- end }}
{{- end }}
