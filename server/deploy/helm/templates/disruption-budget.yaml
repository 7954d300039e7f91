{{- if gt (int .Values.nodes) 1 -}}
# A pod counts as available only while it is in sync, so a node drain waits until the previous pod has caught up.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "corelog.name" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "corelog.selector" . | nindent 6 }}
{{- end }}
