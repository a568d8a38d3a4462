{{- if .Values.edge.enabled }}
{{- $who := dict "root" . "role" "edge" }}
{{- with .Values.edge }}
{{- $https := include "tidegate.listener" (dict "edge" . "table" "http" "default" 8843 "hostPort" .httpsPort) | fromYaml }}
{{- $mqtts := include "tidegate.listener" (dict "edge" . "table" "mqtt" "default" 8883 "hostPort" .mqttsPort) | fromYaml }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tidegate-edge
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidegate-edge
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
data:
  edge.toml: |
    {{- .config | trim | nindent 4 }}
---
# Exactly one pod per gateway: a second process cannot start on the same data directory.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: tidegate-edge
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  minReadySeconds: 10
  template:
    metadata:
      labels: {{- include "tidegate.labels" $who | nindent 8 }}
      annotations: {{- include "tidegate.podAnnotations" (dict "config" .config "extra" .podAnnotations) | nindent 8 }}
    spec:
      serviceAccountName: tidegate-edge
      {{- include "tidegate.podSecurity" $who | nindent 6 }}
      {{- with $.Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with .priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      terminationGracePeriodSeconds: 45
      containers:
        - name: edge
          image: {{ include "tidegate.image" $ | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [edge, --config, /etc/tidegate/config/edge.toml]
          env:
            - name: TIDEGATE_HOST_NAME # becomes the gateway's ID, with dashes for its dots
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: TIDEGATE_GATEWAY_JOIN_TOKEN_FILE, value: /etc/tidegate/join/token}
            {{- with include "tidegate.httpListen" $who }}
            - {name: TIDEGATE_HTTP_LISTEN, value: {{ . | quote }}}
            {{- end }}
            {{- with $https.override }}
            - {name: TIDEGATE_HTTP_TLS_LISTEN, value: {{ . | quote }}}
            {{- end }}
            {{- with $mqtts.override }}
            - {name: TIDEGATE_MQTT_TLS_LISTEN, value: {{ . | quote }}}
            {{- end }}
            {{- with .extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8800}
            - {name: https, containerPort: {{ $https.containerPort }}, hostPort: {{ $https.hostPort }}}
            - {name: mqtts, containerPort: {{ $mqtts.containerPort }}, hostPort: {{ $mqtts.hostPort }}}
          {{- include "tidegate.probes" $who | nindent 10 }}
          resources: {{- toYaml .resources | nindent 12 }}
          {{- include "tidegate.containerSecurity" $who | nindent 10 }}
          volumeMounts:
            - {name: config, mountPath: /etc/tidegate/config, readOnly: true}
            - {name: tls, mountPath: /etc/tidegate/tls, readOnly: true}
            - {name: devices, mountPath: /etc/tidegate/devices, readOnly: true}
            - {name: join, mountPath: /etc/tidegate/join, readOnly: true}
            - {name: data, mountPath: /var/lib/tidegate}
            {{- with .extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: tidegate-edge}
        - name: tls
          secret: {secretName: {{ .tlsSecret }}, defaultMode: 0440}
        - name: devices
          secret: {secretName: {{ .devicesSecret }}, defaultMode: 0440}
        - name: join
          secret: {secretName: {{ .joinSecret }}, defaultMode: 0440, optional: true}
        # Acknowledged events must outlive the pod. The directory must already exist with the right owner (see values.yaml);
        # if the kubelet created it, root would own it.
        - name: data
          hostPath: {path: {{ .hostPath }}, type: Directory}
        {{- with .extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
# A headless service, so that Prometheus can discover every gateway.
apiVersion: v1
kind: Service
metadata:
  name: tidegate-edge
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tidegate.selector" $who | nindent 4 }}
  ports:
    - {name: http, port: 8800, targetPort: http}
{{- end }}
{{- end }}
