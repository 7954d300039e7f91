{{- /* The pod of a node. It must not depend on the number of brokers, because each change restarts all pods. */}}
{{- define "corelog.pod" -}}
{{- $name := include "corelog.name" . }}
{{- $isCluster := gt (int .Values.nodes) 1 }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled }}
{{- $rackLabel := (.Values.rack).nodeLabel }}
{{- $usersSecret := (.Values.sasl).secretName }}
{{- $addresses := list }}
{{- range $id, $address := .Values.external.addresses }}
  {{- if lt $id 3 }}{{ $addresses = append $addresses (list $address.host (int $address.port)) }}{{ end }}
{{- end -}}
metadata:
  labels:
    {{- include "corelog.selector" . | nindent 4 }}
    {{- with .Values.podLabels }}{{ toYaml . | nindent 4 }}{{ end }}
  annotations:
    kubectl.kubernetes.io/default-container: corelog
    # A change of the configuration restarts the pods.
    checksum/config: {{ list (include "corelog.sharedConfig" .) $addresses | toJson | sha256sum | quote }}
    {{- with .Values.podAnnotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- with include "corelog.serviceAccount" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  automountServiceAccountToken: false
  # Service links would define variables that start with CORELOG_ or KAFKA_.
  enableServiceLinks: false
  terminationGracePeriodSeconds: 120
  {{- include "corelog.podSettings" . | trim | nindent 2 }}
  affinity:
    {{- with .Values.nodeAffinity }}
    nodeAffinity: {{- toYaml . | nindent 6 }}
    {{- end }}
    podAntiAffinity:
      {{- if eq .Values.antiAffinity "preferred" }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "corelog.selector" . | nindent 16 }}
      {{- else }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "corelog.selector" . | nindent 14 }}
      {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "corelog.selector" . | nindent 10 }}
  initContainers:
    - name: prepare
      {{- include "corelog.containerSettings" . | nindent 6 }}
      command: [bash, /etc/corelog/config/prepare.sh]
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: WORKER, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        {{- with $rackLabel }}
        - {name: RACK_LABEL, value: {{ quote . }}}
        {{- end }}
        {{- if .Values.pinnedCores }}
        - {name: PINNED_CPUS, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
        {{- end }}
      # A pod reserves the larger of its init containers and its containers, so this costs nothing.
      {{- with .Values.resources }}
      resources: {{- toYaml . | nindent 8 }}
      {{- end }}
      volumeMounts:
        - {name: config, mountPath: /etc/corelog/config, readOnly: true}
        - {name: corelog-pod, mountPath: /etc/corelog/pod}
        {{- if .Values.storage.journalSize }}
        - {name: corelog-journal, mountPath: /var/lib/corelog-journal}
        {{- end }}
        {{- if $rackLabel }}
        - {name: corelog-account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        {{- end }}
    {{- range .Values.initContainers }}
    {{- $container := include "corelog.containerSettings" $ | fromYaml }}
    {{- $_ := set $container "resources" ($.Values.resources | default dict) }}
    {{- range $key, $value := . }}{{ $_ := set $container $key $value }}{{ end }}
    {{- list $container | toYaml | nindent 4 }}
    {{- end }}
  containers:
    - name: corelog
      {{- include "corelog.containerSettings" . | nindent 6 }}
      args:
        - --config=/etc/corelog/pod/corelog.toml
        {{- if $usersSecret }}
        - --scram-users=/etc/corelog/sasl/users.txt
        {{- end }}
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_REVISION, valueFrom: {fieldRef: {fieldPath: "metadata.labels['controller-revision-hash']"}}}
        {{- with .Values.env }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.envFrom }}
      envFrom: {{- toYaml . | nindent 8 }}
      {{- end }}
      ports:
        - {name: kafka, containerPort: 9092}
        - {name: http, containerPort: 9644}
        {{- if $isCluster }}
        - {name: cluster, containerPort: 9093}
        {{- end }}
        {{- if $addresses }}
        - {name: external, containerPort: 9094}
        {{- end }}
        {{- if $usersSecret }}
        - {name: sasl, containerPort: 9095}
        {{- end }}
      startupProbe:
        periodSeconds: 2
        {{- if $isCluster }}
        exec: {command: [bash, /etc/corelog/pod/probe.sh, startup]}
        timeoutSeconds: 120
        # A pod that holds a rollout is needed, so this probe must never restart it.
        failureThreshold: 2147483647
        {{- else }}
        httpGet: {scheme: {{ $scheme }}, port: http, path: /live}
        timeoutSeconds: 5
        failureThreshold: 150
        {{- end }}
      # /live succeeds while the node recovers its data or waits for the other nodes.
      livenessProbe:
        httpGet: {scheme: {{ $scheme }}, port: http, path: /live}
        periodSeconds: 10
        # A probe can wait 10 s behind the registry's clients, above all while the other nodes are down.
        timeoutSeconds: 15
        failureThreshold: 3
      readinessProbe:
        {{- if (.Values.safety).allowDegraded }}
        exec: {command: [bash, /etc/corelog/pod/probe.sh, readiness]}
        {{- else }}
        httpGet: {scheme: {{ $scheme }}, port: http, path: "/ready?in-sync=1"}
        {{- end }}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 2
      {{- with .Values.resources }}
      resources: {{- toYaml . | nindent 8 }}
      {{- end }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/corelog}
        {{- if .Values.storage.journalSize }}
        - {name: corelog-journal, mountPath: /var/lib/corelog-journal}
        {{- end }}
        - {name: config, mountPath: /etc/corelog/config, readOnly: true}
        {{- if .Values.tls.enabled }}
        - {name: tls, mountPath: /etc/corelog/tls, readOnly: true}
        {{- end }}
        - {name: corelog-pod, mountPath: /etc/corelog/pod, readOnly: true}
        {{- if $usersSecret }}
        - {name: corelog-sasl, mountPath: /etc/corelog/sasl, readOnly: true}
        {{- end }}
        {{- with .Values.volumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    - name: config
      configMap:
        name: {{ $name | quote }}
    {{- if .Values.tls.enabled }}
    - name: tls
      projected:
        # 0440
        defaultMode: 288
        sources:
          - secret:
              name: {{ include "corelog.tlsSecret" . | quote }}
              items:
                - {key: {{ quote .Values.tls.certificateKey }}, path: node.pem}
                - {key: {{ quote .Values.tls.caKey }}, path: ca.pem}
          - secret:
              name: {{ include "corelog.metricsSecret" . | quote }}
              items:
                - {key: metrics.token, path: metrics.token}
    {{- end }}
    - name: corelog-pod
      emptyDir: {medium: Memory, sizeLimit: 4Mi}
    {{- with $usersSecret }}
    - name: corelog-sasl
      secret:
        secretName: {{ quote . }}
        defaultMode: 288
        items: [{key: users.txt, path: users.txt}]
    {{- end }}
    {{- if $rackLabel }}
    # Only the init container gets the token.
    - name: corelog-account
      projected:
        sources:
          - serviceAccountToken: {path: token, expirationSeconds: 600}
          - configMap: {name: kube-root-ca.crt}
    {{- end }}
    {{- with .Values.volumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{- /* Changes if an upgrade can restart pods. */}}
{{- define "corelog.podsChecksum" -}}
{{ list (include "corelog.pod" . | fromYaml) (include "corelog.updateStrategy" .) | toJson | sha256sum }}
{{- end }}

{{- /* The pod of the preflight hook shares the remaining templates. */}}
{{- define "corelog.podSettings" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
securityContext:
  {{- with .Values.podSecurityContext }}{{ toYaml . | nindent 2 }}{{ end }}
  seccompProfile:
    {{- with .Values.seccomp.localhostProfile }}
    type: Localhost
    localhostProfile: {{ quote . }}
    {{- else }}
    type: RuntimeDefault
    {{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "corelog.containerSettings" -}}
{{- $image := .Values.image -}}
image: "{{ $image.repository }}:{{ $image.tag | default .Chart.AppVersion }}{{ with $image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}
