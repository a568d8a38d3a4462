{{- if and .Values.cloud.enabled .Values.cloud.networkPolicy.enabled }}
{{- range $role := list "cloud" "worker" }}
{{- $who := dict "root" $ "role" $role }}
---
# The API's port serves events and the audit. This policy protects them in addition to the tokens.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tidegate-{{ $role }}
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels: {{- toYaml $.Values.cloud.networkPolicy.namespaceLabels | nindent 14 }}
      ports:
        - {protocol: TCP, port: http}
    {{- if and (eq $role "cloud") (eq (include "tidegate.scheme" $who) "HTTPS") }}
    # Gateways and operators.
    - from: {{ toJson $.Values.cloud.networkPolicy.clients }}
      ports:
        - {protocol: TCP, port: http}
        - {protocol: TCP, port: broker}
    {{- end }}
{{- end }}
{{- end }}
