{{- define "tidegate.labels" -}}
app.kubernetes.io/name: tidegate
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .role }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
{{- end }}

{{- define "tidegate.selector" -}}
app.kubernetes.io/name: tidegate
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .role }}
{{- end }}

{{- define "tidegate.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- /* Returns the tables of the TOML text .config that match the pattern .keep, each with its header and its keys. */ -}}
{{- define "tidegate.tables" -}}
{{- $marked := regexReplaceAll `(?m)^[ \t]*\[` .config "\x00[" }}
{{- range splitList "\x00" $marked }}
{{- if regexMatch $.keep . }}{{ . }}{{ end }}
{{- end }}
{{- end }}

{{- /* Returns the address .key in the table .table of .config, or nothing. */ -}}
{{- define "tidegate.addressOf" -}}
{{- $table := include "tidegate.tables" (dict "config" .config "keep" (printf `^\[%s\]` .table)) }}
{{- $table | regexFind (printf `(?m)^\s*%s\s*=\s*["'][^"'\n]*:\d+` .key) | regexFind `[^"']+$` }}
{{- end }}

{{- define "tidegate.portOf" -}}
{{- include "tidegate.addressOf" . | regexFind `\d+$` }}
{{- end }}

{{- /* Kubernetes takes only strings here, and --set makes numbers and booleans. */ -}}
{{- define "tidegate.podAnnotations" -}}
tidegate/config: {{ .config | sha256sum }} # recreates the pod when the configuration changes
{{- range $name, $value := .extra }}
{{ $name | quote }}: {{ $value | quote }}
{{- end }}
{{- end }}

{{- /* All roles use the same pod and container security settings. */ -}}
{{- define "tidegate.podSecurity" -}}
automountServiceAccountToken: false
# Service links would set variables such as TIDEGATE_…_PORT, which Tidegate would read as configuration.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "tidegate.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* With a certificate, the cloud's port serves only HTTPS. The edge has a separate HTTPS port. */ -}}
{{- define "tidegate.scheme" -}}
{{- $tls := include "tidegate.tables" (dict "config" .root.Values.cloud.config "keep" `^\[tls\]`) }}
{{- $certified := regexMatch `(?m)^\s*certificate_file *=` $tls }}
{{- ternary "HTTPS" "HTTP" (and (ne .role "edge") $certified) }}
{{- end }}

{{- /* Overrides http.listen only if the probes cannot reach it: an IPv6-only cluster may need [::]. */ -}}
{{- define "tidegate.httpListen" -}}
{{- $side := index .root.Values .role }}
{{- $port := ternary "8800" (include "tidegate.apiPort" .root) (eq .role "edge") }}
{{- $listen := regexFind (printf `(?m)^[^#\n]*\blisten *= *["'][^"'\n]+:%s["']` $port) $side.config }}
{{- $unreached := or (not $listen) (regexMatch `["'](127\.|\[::1\])` $listen) }}
{{- $side.httpListen | default (ternary (printf "0.0.0.0:%s" $port) "" $unreached) }}
{{- end }}

{{- /*
Returns the ports of the gateway's TLS listener in .table, as YAML. Nothing maps ports on the host's network, so there
the gateway itself must listen on .hostPort. "override" is then the address that replaces the configured one.
*/ -}}
{{- define "tidegate.listener" -}}
{{- $address := include "tidegate.addressOf" (dict "config" .edge.config "table" .table "key" "tls_listen") }}
{{- $address = $address | default (printf "0.0.0.0:%d" .default) }}
{{- $port := regexFind `\d+$` $address }}
{{- $hostPort := .hostPort | default $port | toString }}
hostPort: {{ $hostPort }}
{{- if and .edge.hostNetwork (ne $hostPort $port) }}
containerPort: {{ $hostPort }}
override: {{ regexReplaceAll `\d+$` $address $hostPort | quote }}
{{- else }}
containerPort: {{ $port }}
{{- end }}
{{- end }}

{{- /* Liveness only requires a response, because a restart fixes neither a full disk nor an unreachable broker. */ -}}
{{- define "tidegate.probes" -}}
{{- $scheme := include "tidegate.scheme" . -}}
startupProbe:
  httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
  periodSeconds: 2
  failureThreshold: 60 # startup may have to read a large backlog
livenessProbe:
  httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: http, scheme: {{ $scheme }}}
  periodSeconds: 5
  timeoutSeconds: 5
{{- end }}
