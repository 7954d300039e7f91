{{- /* Refuses values with which the pods would not start, or an upgrade would not finish. Renders nothing. */}}
{{- $name := include "corelog.name" . }}
{{- $nodes := int .Values.nodes }}
{{- $external := .Values.external }}

{{- /* Kubernetes appends 11 characters to the name in a label of at most 63. */}}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,50}[a-z0-9])?$" $name) }}
  {{- fail (printf "the name is %s; set the value name to a letter and up to 51 letters, digits and dashes" $name) }}
{{- end }}
{{- if eq $nodes 2 }}
  {{- fail "nodes is 2; expected 1, or at least 3, because a quorum of two tolerates no failure" }}
{{- end }}

{{- if and (.Values.sasl).secretName (not .Values.tls.enabled) }}
  {{- fail "sasl.secretName needs tls.enabled" }}
{{- end }}
{{- if and $external.sasl (not (.Values.sasl).secretName) }}
  {{- fail "external.sasl needs the first users in sasl.secretName" }}
{{- end }}
{{- with get (.Values.config | default dict) "listener.security.protocol.map" }}
  {{- $entries := regexFindAll "\\bEXTERNAL:\\w+" (toJson . | nospace | upper) -1 }}
  {{- if and $external.sasl (ne (join "," $entries) "EXTERNAL:SASL_SSL") }}
    {{- fail "external.sasl needs EXTERNAL:SASL_SSL in the listener.security.protocol.map of config, or no such map" }}
  {{- end }}
{{- end }}
{{- if and (.Values.metrics.alerts).enabled (not .Values.metrics.podMonitor.enabled) }}
  {{- fail "metrics.alerts.enabled needs metrics.podMonitor.enabled, because the rules select its job" }}
{{- end }}

{{- if .Values.pinnedCores }}
  {{- if not (regexMatch "^[1-9][0-9]*(000m)?$" (toString ((.Values.resources).limits).cpu)) }}
    {{- fail "pinnedCores needs a whole number of CPUs in resources.limits.cpu" }}
  {{- end }}
  {{- $pod := (include "corelog.pod" . | fromYaml).spec }}
  {{- range $container := concat $pod.containers $pod.initContainers }}
    {{- range list "cpu" "memory" }}
      {{- $limit := dig "resources" "limits" . "" $container | toString }}
      {{- if or (not $limit) (ne $limit (dig "resources" "requests" . $limit $container | toString)) }}
        {{- fail (printf "pinnedCores needs an equal request and limit of %s for the container %s" . $container.name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with $external.addresses }}
  {{- if ne (len .) $nodes }}
    {{- fail (printf "external.addresses has %d entries; expected one for each of the %d nodes" (len .) $nodes) }}
  {{- end }}
  {{- if not (or $.Values.tls.enabled $external.insecure) }}
    {{- fail "external access without TLS gives everyone full access; set tls.enabled, or external.insecure" }}
  {{- end }}
  {{- $seen := list }}
  {{- range . }}
    {{- $port := printf "port %d" (int .port) }}
    {{- $address := ternary $port (printf "%s of %s" $port .host) (eq $external.type "NodePort") }}
    {{- if has $address $seen }}
      {{- fail (printf "external.addresses has %s twice; a client must be able to reach each node" $address) }}
    {{- end }}
    {{- $seen = append $seen $address }}
  {{- end }}
{{- end }}

{{- /* `lookup` finds nothing in `helm template`. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $installed := .metadata.annotations | default dict }}
  {{- $wasCluster := eq (get $installed "corelog/mode") "cluster" }}
  {{- if ne $wasCluster (gt $nodes 1) }}
    {{- fail "a release cannot change between one node and several; install another release, and copy the data" }}
  {{- end }}
  {{- if and $wasCluster (ne (get $installed "corelog/tls") (toString $.Values.tls.enabled)) }}
    {{- fail "tls.enabled cannot change, because a restarted node could not connect to the other nodes" }}
  {{- end }}
{{- end }}
