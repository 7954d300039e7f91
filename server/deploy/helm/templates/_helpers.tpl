{{- define "corelog.name" -}}
{{ .Values.name | default .Release.Name }}
{{- end }}

{{- /* Without the cluster's domain, which is not always cluster.local. The pods' search path adds it. */}}
{{- define "corelog.domain" -}}
{{ include "corelog.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "corelog.tlsSecret" -}}
{{ .Values.tls.secretName | default (printf "%s-tls" (include "corelog.name" .)) }}
{{- end }}

{{- define "corelog.metricsSecret" -}}
{{ .Values.metrics.secretName | default (include "corelog.tlsSecret" .) }}
{{- end }}

{{- /* These labels are in fields that cannot change, so they must not contain a version. */}}
{{- define "corelog.selector" -}}
app.kubernetes.io/name: corelog
app.kubernetes.io/instance: {{ include "corelog.name" . | quote }}
{{- end }}

{{- define "corelog.labels" -}}
{{ include "corelog.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- /* The settings that all nodes share, as lines of corelog.toml. They do not change when brokers are added. */}}
{{- define "corelog.sharedConfig" -}}
{{- $name := include "corelog.name" . }}
{{- $protocol := ternary "SSL" "PLAINTEXT" .Values.tls.enabled }}
{{- $defaults := dict "log-format" "json" "http" "0.0.0.0:9644" }}
{{- /* A subdirectory, because the root of a volume has lost+found, and may be world-writable. */}}
{{- $fixed := dict "data-dir" "/var/lib/corelog/data" "listen" (printf "%s://:9092" $protocol) }}
{{- if .Values.external.addresses }}
  {{- $_ := set $fixed "listen" (printf "%s://:9092,EXTERNAL://:9094" $protocol) }}
  {{- $_ := set $defaults "listener.security.protocol.map" (printf "%s:%s,EXTERNAL:%s" $protocol $protocol $protocol) }}
{{- end }}
{{- if .Values.tls.enabled }}
  {{- $_ := set $fixed "tls-cert" "/etc/corelog/tls/node.pem" }}
  {{- $_ := set $fixed "tls-ca" "/etc/corelog/tls/ca.pem" }}
  {{- $_ := set $fixed "metrics-auth" "/etc/corelog/tls/metrics.token" }}
  {{- $_ := set $defaults "authorizer.class.name" "org.apache.kafka.metadata.authorizer.StandardAuthorizer" }}
  {{- $_ := set $defaults "super.users" "User:CN=admin" }}
{{- else }}
  {{- $_ := set $fixed "insecure" true }}
{{- end }}
{{- if gt (int .Values.nodes) 1 }}
  {{- $controllers := list }}
  {{- range until 3 }}
    {{- $controllers = append $controllers (printf "%d@%s-%d.%s:9093" . $name . (include "corelog.domain" $)) }}
  {{- end }}
  {{- $_ := set $fixed "controllers" (join "," $controllers) }}
  {{- $_ := set $fixed "cluster-listen" ":9093" }}
  {{- $_ := set $defaults "default.replication.factor" 3 }}
  {{- /* A pod that starts on a new, empty volume gets its quorum vote back without an operator. */}}
  {{- $_ := set $defaults "controller.auto.replace.disk" true }}
{{- end }}
{{- $reserved := list "node-id" "controllers" "advertise" "cluster-advertise" "listeners" "advertised.listeners" }}
{{- range $key, $value := .Values.config }}
  {{- if or (hasKey $fixed $key) (has $key $reserved) }}
    {{- fail (printf "config has %s, which the chart sets; use the values nodes, tls and external" $key) }}
  {{- end }}
  {{- /* Helm reads the numbers in a values file as floating-point numbers, which are exact only below 2^53. */}}
  {{- if and (kindIs "float64" $value) (ge $value 9007199254740992.0) }}
    {{- fail (printf "Helm would round the value of %s in config; put it in quotes" $key) }}
  {{- end }}
  {{- $_ := set $defaults $key $value }}
{{- end }}
{{- /* JSON values are valid TOML, and have no exponent for a number such as 604800000. */}}
{{- range $key, $value := merge $fixed $defaults }}
{{ toJson $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
