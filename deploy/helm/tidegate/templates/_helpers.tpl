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
{{- $tls := include "tidegate.tables" (dict "root" .root "keep" `^\[tls\]`) }}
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
