{{- /*
`helm upgrade --reuse-values` omits the defaults of values that the installed chart did not have. The templates must
therefore work without any value that is newer than 0.1.0, as in `(.Values.sasl).secretName`.
*/}}

{{- define "corelog.name" -}}
{{ .Values.name | default .Release.Name }}
{{- end }}

{{- /* Without the cluster's domain, which is not always cluster.local. The pods' search path adds it. */}}
{{- define "corelog.domain" -}}
{{ include "corelog.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- /* The names of the service, separated by commas. */}}
{{- define "corelog.serviceNames" -}}
{{- $name := include "corelog.name" . }}
{{- $domain := include "corelog.domain" . -}}
{{ $domain }},{{ $name }},{{ $name }}.{{ .Release.Namespace }},{{ $domain }}.cluster.local
{{- end }}

{{- define "corelog.mode" -}}
{{ ternary "cluster" "single-node" (gt (int .Values.nodes) 1) }}
{{- end }}

{{- define "corelog.updateStrategy" -}}
{{ .Values.updateStrategy | default "RollingUpdate" }}
{{- end }}

{{- define "corelog.serviceAccount" -}}
{{- if .Values.serviceAccountName }}{{ .Values.serviceAccountName }}
{{- else if (.Values.rack).nodeLabel }}{{ include "corelog.name" . }}-node
{{- end }}
{{- end }}

{{- /* The variables of the files in scripts/. */}}
{{- define "corelog.scriptSettings" -}}
{{- $safety := .Values.safety | default dict -}}
NAME={{ include "corelog.name" . }}
NAMESPACE={{ .Release.Namespace }}
DOMAIN={{ include "corelog.domain" . }}
NODES={{ int .Values.nodes }}
MODE={{ include "corelog.mode" . }}
HAS_TLS={{ .Values.tls.enabled }}
SCHEME={{ ternary "https" "http" .Values.tls.enabled }}
PODS_CHECKSUM={{ include "corelog.podsChecksum" . }}
IS_ROLLING={{ eq (include "corelog.updateStrategy" .) "RollingUpdate" }}
ALLOW_UNHEALTHY={{ $safety.allowUnhealthy | default false }}
ALLOW_DEGRADED={{ $safety.allowDegraded | default false }}
ALLOW_UNREPLICATED={{ $safety.allowUnreplicated | default false }}
ALLOW_REMOVAL={{ $safety.allowRemoval | default false }}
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
{{- if .Values.storage.journalSize }}{{ $_ := set $fixed "journal-dir" "/var/lib/corelog-journal/journal" }}{{ end }}
{{- $protocols := printf "%s:%s" $protocol $protocol }}
{{- $superUsers := "User:CN=admin" }}
{{- if (.Values.sasl).secretName }}
  {{- $_ := set $fixed "listen" (print $fixed.listen ",SASL_SSL://:9095") }}
  {{- $protocols = print $protocols ",SASL_SSL:SASL_SSL" }}
  {{- $superUsers = print $superUsers ";User:admin" }}
{{- end }}
{{- if .Values.external.addresses }}
  {{- $external := ternary "SASL_SSL" $protocol (.Values.external.sasl | default false) }}
  {{- $_ := set $fixed "listen" (print $fixed.listen ",EXTERNAL://:9094") }}
  {{- $_ := set $defaults "listener.security.protocol.map" (print $protocols ",EXTERNAL:" $external) }}
{{- end }}
{{- if .Values.tls.enabled }}
  {{- $_ := set $fixed "tls-cert" "/etc/corelog/tls/node.pem" }}
  {{- $_ := set $fixed "tls-ca" "/etc/corelog/tls/ca.pem" }}
  {{- $_ := set $fixed "metrics-auth" "/etc/corelog/tls/metrics.token" }}
  {{- $_ := set $defaults "authorizer.class.name" "org.apache.kafka.metadata.authorizer.StandardAuthorizer" }}
  {{- $_ := set $defaults "super.users" $superUsers }}
{{- else }}
  {{- $_ := set $fixed "insecure" true }}
  {{- $_ := set $defaults "console-host" (include "corelog.serviceNames" . | splitList ",") }}
  {{- if eq (int .Values.nodes) 1 }}{{ $_ := set $defaults "console" "on" }}{{ end }}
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
{{- if (.Values.rack).nodeLabel }}{{ $reserved = concat $reserved (list "rack" "broker.rack") }}{{ end }}
{{- range $key, $value := .Values.config }}
  {{- if or (hasKey $fixed $key) (has $key $reserved) }}
    {{- fail (printf "config has %s, which the chart sets; use the values nodes, storage, tls, sasl, rack and external" $key) }}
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
