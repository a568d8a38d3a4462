# Generated from deploy/helm/tidegate by deploy/check-kubernetes.sh --write.
---
# Source: tidegate/templates/servicemonitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: tidegate-edge
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: edge
    app.kubernetes.io/version: "0.3.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
      app.kubernetes.io/instance: tidegate
      app.kubernetes.io/component: edge
  endpoints:
    - port: http
      path: /metrics
      interval: 30s
      authorization:
        type: Bearer
        credentials: {name: tidegate-metrics, key: token}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
---
# Source: tidegate/templates/servicemonitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
      app.kubernetes.io/instance: tidegate
      app.kubernetes.io/component: cloud
  endpoints:
    - port: http
      path: /metrics
      interval: 30s
      authorization:
        type: Bearer
        credentials: {name: tidegate-cloud-metrics, key: token}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
