{{- $name := include "corelog.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
  # The chart compares these with the values of an upgrade.
  annotations:
    corelog/mode: {{ include "corelog.mode" . }}
    corelog/tls: {{ .Values.tls.enabled | quote }}
    corelog/pods: {{ include "corelog.podsChecksum" . | quote }}
spec:
  serviceName: {{ $name | quote }}
  replicas: {{ int .Values.nodes }}
  # Bootstrap needs all controllers, so no pod can become ready before the others have started.
  podManagementPolicy: Parallel
  # A rolling update still replaces one pod at a time. The preflight hook and the startup probe guard its steps.
  updateStrategy:
    type: {{ include "corelog.updateStrategy" . }}
  selector:
    matchLabels: {{- include "corelog.selector" . | nindent 6 }}
  template: {{- include "corelog.pod" . | nindent 4 }}
  volumeClaimTemplates:
    {{- $storage := .Values.storage }}
    {{- $claims := list (dict "name" "data" "size" $storage.size "class" $storage.className) }}
    {{- with $storage.journalSize }}
      {{- $class := $storage.journalClassName | default $storage.className }}
      {{- $claims = append $claims (dict "name" "corelog-journal" "size" . "class" $class) }}
    {{- end }}
    {{- range $claims }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ .name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .class }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .size }}
    {{- end }}
