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
