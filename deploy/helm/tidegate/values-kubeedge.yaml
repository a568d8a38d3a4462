# Values for KubeEdge, where gateways are remote nodes without the cluster network. The pod uses the host network, so the container
# ports are the host ports. The edge keeps running when the Kubernetes API is unreachable.
edge:
  hostNetwork: true
  nodeSelector: {node-role.kubernetes.io/edge: ""}
  tolerations:
    - {key: node-role.kubernetes.io/edge, operator: Exists, effect: NoSchedule}
cloud:
  enabled: false
