{{- /* The ports are those of cloud.config, because the trust bundle and the tokens name them. */ -}}
{{- define "tidegate.apiPort" -}}
{{- include "tidegate.portOf" (dict "config" .Values.cloud.config "table" "http" "key" "listen") | default "8900" }}
{{- end }}

{{- define "tidegate.brokerPort" -}}
{{- include "tidegate.portOf" (dict "config" .Values.cloud.config "table" "broker" "key" "tls_listen") }}
{{- end }}

{{- /* Returns the cloud.toml of .role. A worker's lacks the jobs and the keys that only the control process has. */ -}}
{{- define "tidegate.cloudConfig" -}}
{{- if eq .role "worker" }}
{{- $common := include "tidegate.tables" (dict "config" .root.Values.cloud.config "keep" `^\[+(pulsar|cluster|http|tls|lane|control|join|log)\]`) }}
{{- $common = regexReplaceAll `(?m)^[ \t]*(controller_key|token_key_file)\s*=.*\n?` $common "" }}
{{- $sinks := include "tidegate.tables" (dict "config" .root.Values.cloud.config "keep" `(?s)^\[\[sink\]\].*\n\s*kind\s*=\s*.(postgres|clickhouse)`) }}
{{- if regexMatch `(?m)^\s*service\s*=\s*.embedded` $common }}
{{- fail "cloud.workers needs a Pulsar cluster; take cloud.config from \"tidegate init --pulsar\", or set cloud.workers to 0" }}
{{- end }}
{{- if not $sinks }}
{{- fail "cloud.workers needs a database; add a [[sink]] for PostgreSQL or ClickHouse to cloud.config, or set cloud.workers to 0" }}
{{- end }}
{{- printf "[cloud]\nrole = \"worker\"\n\n%s\n\n%s" (trim $common) (trim $sinks) }}
{{- else }}
{{- trim .root.Values.cloud.config }}
{{- end }}
{{- end }}

{{- /* The pod of the control process, whose .role is "cloud", or of a worker. */ -}}
{{- define "tidegate.cloudPod" -}}
{{- $cloud := .root.Values.cloud }}
{{- $isControl := eq .role "cloud" }}
{{- $hasBackupVolume := and $isControl $cloud.backupClaim -}}
metadata:
  labels: {{- include "tidegate.labels" . | nindent 4 }}
  {{- $annotations := dict "config" (include "tidegate.cloudConfig" .) "extra" $cloud.podAnnotations }}
  annotations: {{- include "tidegate.podAnnotations" $annotations | nindent 4 }}
spec:
  serviceAccountName: tidegate-cloud
  {{- include "tidegate.podSecurity" . | nindent 2 }}
    sysctls:
      - {name: net.ipv4.ip_unprivileged_port_start, value: "443"} # for "tidegate init --port 443"
  {{- with .root.Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with $cloud.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with $cloud.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  terminationGracePeriodSeconds: 45
  containers:
    - name: {{ .role }}
      image: {{ include "tidegate.image" .root | quote }}
      imagePullPolicy: {{ .root.Values.image.pullPolicy }}
      args: [cloud, --config, /etc/tidegate/cloud.toml]
      env:
        - {name: TIDEGATE_CLOUD_DATA_DIR, value: /var/lib/tidegate-cloud}
        {{- with include "tidegate.httpListen" (dict "root" .root "role" "cloud") }}
        - {name: TIDEGATE_HTTP_LISTEN, value: {{ . | quote }}}
        {{- end }}
        {{- with $cloud.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {name: http, containerPort: {{ include "tidegate.apiPort" .root }}}
        {{- with and $isControl (include "tidegate.brokerPort" .root) }}
        - {name: broker, containerPort: {{ . }}}
        {{- end }}
      {{- include "tidegate.probes" . | nindent 6 }}
      resources: {{- toYaml $cloud.resources | nindent 8 }}
      {{- include "tidegate.containerSecurity" . | nindent 6 }}
      # The files lie as "tidegate init" wrote them. The backup has only those in and below the directory of cloud.toml.
      volumeMounts:
        - {name: config, mountPath: /etc/tidegate, readOnly: true}
        - {name: keys, mountPath: /etc/tidegate/cloud, readOnly: true}
        - {name: data, mountPath: /var/lib/tidegate-cloud}
        {{- if $hasBackupVolume }}
        - {name: backup, mountPath: /mnt/backup/tidegate}
        {{- end }}
        {{- with $cloud.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: config
      projected:
        defaultMode: 0640 # the group is the pod's fsGroup
        sources:
          - configMap: {name: tidegate-{{ .role }}}
          - secret: {name: {{ $cloud.trustSecret }}}
    - name: keys
      secret:
        secretName: {{ $cloud.keysSecret }}
        defaultMode: 0640
        {{- if not $isControl }}
        # A worker gets only the files that its configuration names.
        {{- $settings := regexReplaceAll `#.*` (include "tidegate.cloudConfig" .) "" }}
        {{- $items := list }}
        {{- range regexFindAll `(\$CONFIG_DIR|/etc/tidegate)/cloud/[\w.-]+` $settings -1 }}
        {{- $items = append $items (dict "key" (base .) "path" (base .)) }}
        {{- end }}
        items: {{ uniq $items | toJson }}
        {{- end }}
    {{- if $isControl }}
    - name: data
      persistentVolumeClaim: {claimName: tidegate-cloud}
    {{- end }}
    {{- if $hasBackupVolume }}
    - name: backup
      persistentVolumeClaim: {claimName: {{ $cloud.backupClaim }}}
    {{- end }}
    {{- with $cloud.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
