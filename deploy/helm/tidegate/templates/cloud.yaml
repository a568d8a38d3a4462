{{- if .Values.cloud.enabled }}
{{- $who := dict "root" . "role" "cloud" }}
{{- with .Values.cloud }}
{{- if or .replicas .secret }}
{{- fail "cloud.replicas and cloud.secret no longer exist; use cloud.workers, cloud.keysSecret and cloud.trustSecret" }}
{{- end }}
{{- $isExposed := ne .service.type "ClusterIP" }}
{{- if and $isExposed (eq (include "tidegate.scheme" $who) "HTTP") }}
{{- fail "cloud.config has no certificate, so the API must stay in the cluster; add [tls], or set cloud.service.type to ClusterIP" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
data:
  cloud.toml: |
    {{- include "tidegate.cloudConfig" $who | nindent 4 }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep # the stored events outlive the release
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: {storage: {{ .storage.size }}}
---
# The control process. It stops before its successor starts, because only one node can mount the volume. The API and
# notifications pause meanwhile, and events wait in Pulsar or on the gateways.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
  template: {{- include "tidegate.cloudPod" $who | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
  {{- with .service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .service.type }}
  {{- if $isExposed }}
  externalTrafficPolicy: Local # keeps the clients' addresses, which the rate limits and the operator log use
  {{- end }}
  # A sink that is down makes the pod unready. Gateways and operators must still reach it.
  publishNotReadyAddresses: true
  selector: {{- include "tidegate.selector" $who | nindent 4 }}
  ports:
    - {name: http, port: {{ include "tidegate.apiPort" $ }}, targetPort: http}
    {{- with include "tidegate.brokerPort" $ }}
    - {name: broker, port: {{ . }}, targetPort: broker}
    {{- end }}
{{- end }}
{{- end }}
