{{- $name := include "corelog.name" . }}
{{- $external := .Values.external -}}
# Gives each pod the DNS name POD.NAME.NAMESPACE.svc. Clients bootstrap from NAME.NAMESPACE.svc:9092.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "corelog.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the other nodes.
  publishNotReadyAddresses: true
  selector: {{- include "corelog.selector" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
    - {name: http, port: 9644, targetPort: http}
    {{- if (.Values.sasl).secretName }}
    - {name: sasl, port: 9095, targetPort: 9095}
    {{- end }}
    {{- if gt (int .Values.nodes) 1 }}
    - {name: cluster, port: 9093, targetPort: cluster}
    {{- end }}
{{- range $id, $address := $external.addresses }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $id }}-ext
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "corelog.labels" $ | nindent 4 }}
  {{- with merge dict ($address.annotations | default dict) ($external.annotations | default dict) }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $external.type }}
  {{- if ne $external.type "ClusterIP" }}
  externalTrafficPolicy: {{ $external.externalTrafficPolicy }}
  {{- end }}
  {{- if and (eq $external.type "LoadBalancer") $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml $external.loadBalancerSourceRanges | nindent 4 }}
  {{- end }}
  # A pod is not ready while one of its replicas catches up, but it can lead other partitions meanwhile.
  publishNotReadyAddresses: true
  selector:
    {{- include "corelog.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  ports:
    - name: external
      port: {{ int $address.port }}
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ int $address.port }}
      {{- end }}
{{- end }}
