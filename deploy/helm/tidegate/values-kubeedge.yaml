# Values for KubeEdge, where gateways are remote nodes without the cluster network. The pod uses the host network, so the gateway
# listens on the node's own ports. The edge keeps running when the Kubernetes API is unreachable.
edge:
  hostNetwork: true
  nodeSelector: {node-role.kubernetes.io/edge: ""}
  tolerations:
    - {key: node-role.kubernetes.io/edge, operator: Exists, effect: NoSchedule}
cloud:
  enabled: false
