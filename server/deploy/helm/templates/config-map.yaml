{{- $name := include "corelog.name" . -}}
# One configuration file for each pod, and the pods' scripts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
data:
  settings.sh: | {{- include "corelog.scriptSettings" . | nindent 4 }}
  {{- range list "prepare.sh" "probe.sh" }}
  {{ . }}: |
    {{- $.Files.Get "scripts/lib.sh" | nindent 4 }}
    {{- $.Files.Get (print "scripts/" .) | trim | nindent 4 }}
  {{- end }}
  {{- range $id := until (int .Values.nodes) }}
  {{- $host := printf "%s-%d.%s" $name $id (include "corelog.domain" $) }}
  {{- $advertised := printf "%s://%s:9092" (ternary "SSL" "PLAINTEXT" $.Values.tls.enabled) $host }}
  {{- if ($.Values.sasl).secretName }}{{ $advertised = printf "%s,SASL_SSL://%s:9095" $advertised $host }}{{ end }}
  {{- with $.Values.external.addresses }}
    {{- $address := index . $id }}
    {{- $format := ternary "%s,EXTERNAL://[%s]:%d" "%s,EXTERNAL://%s:%d" (contains ":" $address.host) }}
    {{- $advertised = printf $format $advertised $address.host (int $address.port) }}
  {{- end }}
  {{ $name }}-{{ $id }}.toml: |
    node-id = {{ $id }}
    advertise = "{{ $advertised }}"
    {{- if gt (int $.Values.nodes) 1 }}
    cluster-advertise = "{{ $host }}:9093"
    {{- end }}
    {{- include "corelog.sharedConfig" $ | trim | nindent 4 }}
  {{- end }}
