{{- if .Values.cloud.enabled }}
{{- $who := dict "root" . "role" "cloud" }}
{{- with .Values.cloud }}
{{- $several := gt (int .replicas) 1 }}
{{- $sinks := rest (regexSplit `(?m)^\s*\[\[sink\]\]` .config -1) }}
{{- range $sinks | default (list "") }}
{{- if and $several (not (regexMatch `(?m)^\s*(kind\s*=\s*.(postgres|clickhouse)|shared\s*=\s*true)` .)) }}
{{- fail "cloud.replicas above 1 needs sinks that processes can share; use PostgreSQL, ClickHouse, or files with bucket and shared = true" }}
{{- end }}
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
    {{- .config | trim | nindent 4 }}
{{- if not $several }}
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
{{- end }}
---
# A single process stops before its successor starts, because only one node can mount the volume. Events wait in Pulsar
# meanwhile. Several processes each have a volume for their snapshots, and are replaced one by one.
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "Deployment" $several }}
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  replicas: {{ .replicas }}
  {{- if $several }}
  serviceName: tidegate-cloud
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .storage.size }}}
  {{- else }}
  strategy: {type: Recreate}
  {{- end }}
  selector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tidegate.labels" $who | nindent 8 }}
      annotations:
        tidegate/config: {{ .config | sha256sum }} # recreates the pod when the configuration changes
    spec:
      serviceAccountName: tidegate-cloud
      {{- include "tidegate.podSecurity" $who | nindent 6 }}
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      terminationGracePeriodSeconds: 45
      containers:
        - name: cloud
          image: {{ include "tidegate.image" $ | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [cloud, --config, /etc/tidegate/config/cloud.toml]
          {{- with include "tidegate.httpListen" $who }}
          env:
            - {name: TIDEGATE_HTTP_LISTEN, value: {{ . | quote }}}
          {{- end }}
          ports:
            - {name: http, containerPort: 8900}
          {{- include "tidegate.probes" $who | nindent 10 }}
          resources: {{- toYaml .resources | nindent 12 }}
          {{- include "tidegate.containerSecurity" $who | nindent 10 }}
          volumeMounts:
            - {name: config, mountPath: /etc/tidegate/config, readOnly: true}
            - {name: data, mountPath: /var/lib/tidegate-cloud}
            {{- if .secret }}
            - {name: secret, mountPath: /etc/tidegate/secret, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: tidegate-cloud}
        {{- if not $several }}
        - name: data
          persistentVolumeClaim: {claimName: tidegate-cloud}
        {{- end }}
        {{- with .secret }}
        - name: secret
          secret: {secretName: {{ . }}, defaultMode: 0440} # the group is the pod's fsGroup
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  selector: {{- include "tidegate.selector" $who | nindent 4 }}
  ports:
    - {name: http, port: 8900, targetPort: http}
---
# With one replica, "minAvailable: 1" would block node drains forever. While the pod moves, events wait in Pulsar.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
{{- if .networkPolicy.enabled }}
---
# Port 8900 serves events and the audit. This policy protects them in addition to the tokens.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tidegate-cloud
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {{- toYaml .networkPolicy.namespaceLabels | nindent 14 }}
      ports:
        - {protocol: TCP, port: http}
{{- end }}
{{- end }}
{{- end }}
