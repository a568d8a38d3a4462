{{- range $role := list "edge" "cloud" }}
{{- $side := index $.Values $role }}
{{- if and $side.enabled $side.metrics.serviceMonitor }}
{{- $who := dict "root" $ "role" $role }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: tidegate-{{ $role }}
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
    {{- with $side.metrics.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
      app.kubernetes.io/instance: {{ $.Release.Name }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: {{ ternary "[cloud, worker]" "[edge]" (eq $role "cloud") }}}
  endpoints:
    - port: http
      path: /metrics
      interval: {{ $side.metrics.interval }}
      {{- if eq (include "tidegate.scheme" $who) "HTTPS" }}
      scheme: https
      tlsConfig: {insecureSkipVerify: true} # like the kubelet: the certificate is issued for the public host name
      {{- end }}
      {{- with $side.metrics.tokenSecret }}
      authorization:
        type: Bearer
        credentials: {name: {{ .name }}, key: {{ .key }}}
      {{- end }}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
        - {replacement: tidegate-{{ $role }}, targetLabel: job} # the alert rules select workers by this name too
{{- end }}
{{- end }}
