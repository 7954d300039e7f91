{{- if (.Values.metrics.alerts).enabled }}
{{- $name := include "corelog.name" . }}
{{- $rules := .Files.Get "monitoring/alerts.yml" | fromYaml }}
{{- /* Each selector gets the job of this release's PodMonitor, so that two releases do not alert for each other. */}}
{{- $job := printf "job=\"%s/%s\"" .Release.Namespace $name }}
{{- range $rules.groups }}
  {{- range .rules }}
    {{- $scoped := regexReplaceAll `\b(corelog|process)_\w+` .expr (printf "${0}{%s}" $job) | replace "}{" "," }}
    {{- $_ := set . "expr" (replace `job=~".*corelog.*"` $job $scoped) }}
  {{- end }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "corelog.labels" . | nindent 4 }}
    {{- with .Values.metrics.alerts.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
