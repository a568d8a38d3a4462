# Generated from deploy/helm/tidegate by deploy/check-kubernetes.sh --write.
---
# Source: tidegate/templates/edge-daemonset.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tidegate-edge
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: edge
    app.kubernetes.io/version: "0.3.0"
automountServiceAccountToken: false
---
# Source: tidegate/templates/edge-daemonset.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidegate-edge
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: edge
    app.kubernetes.io/version: "0.3.0"
data:
  edge.toml: |
    [gateway]
    data_dir = "/var/lib/tidegate"
    
    [http]
    listen = "0.0.0.0:8800"
    tls_listen = "0.0.0.0:8843"
    
    [mqtt]
    listen = "off"
    tls_listen = "0.0.0.0:8883"
    
    [tls]
    certificate_file = "/etc/tidegate/tls/tls.crt"
    key_file = "/etc/tidegate/tls/tls.key"
    
    [identity]
    mode = "required"
    devices_file = "/etc/tidegate/devices/devices.toml"
    
    [log]
    format = "json"
---
# Source: tidegate/templates/edge-daemonset.yaml
# A headless service, so that Prometheus can discover every gateway.
apiVersion: v1
kind: Service
metadata:
  name: tidegate-edge
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: edge
    app.kubernetes.io/version: "0.3.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: edge
  ports:
    - {name: http, port: 8800, targetPort: http}
---
# Source: tidegate/templates/edge-daemonset.yaml
# Exactly one pod per gateway: a second process cannot start on the same data directory.
apiVersion: apps/v1
kind: DaemonSet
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
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  minReadySeconds: 10
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tidegate
        app.kubernetes.io/instance: tidegate
        app.kubernetes.io/component: edge
        app.kubernetes.io/version: "0.3.0"
      annotations:
        tidegate/config: d87b8dcdd71c6013c8a269cce72044ff2263d30eae8f9bd5c3af4a242bab94a0 # recreates the pod when the configuration changes
    spec:
      serviceAccountName: tidegate-edge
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
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      nodeSelector:
        node-role.kubernetes.io/edge: ""
      tolerations:
        - effect: NoSchedule
          key: node-role.kubernetes.io/edge
          operator: Exists
      terminationGracePeriodSeconds: 45
      containers:
        - name: edge
          image: "tidegate:0.3.0"
          imagePullPolicy: IfNotPresent
          args: [edge, --config, /etc/tidegate/config/edge.toml]
          env:
            - name: TIDEGATE_GATEWAY_ID # only letters, digits, - and _; a node whose name has dots needs a separate ID
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: TIDEGATE_GATEWAY_JOIN_TOKEN_FILE, value: /etc/tidegate/join/token}
          ports:
            - {name: http, containerPort: 8800}
            - {name: https, containerPort: 8843, hostPort: 8843}
            - {name: mqtts, containerPort: 8883, hostPort: 8883}
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTP}
            periodSeconds: 2
            failureThreshold: 60 # startup may have to read a large backlog
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTP}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTP}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            limits:
              ephemeral-storage: 64Mi
              memory: 1Gi
            requests:
              cpu: 50m
              ephemeral-storage: 16Mi
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/tidegate/config, readOnly: true}
            - {name: tls, mountPath: /etc/tidegate/tls, readOnly: true}
            - {name: devices, mountPath: /etc/tidegate/devices, readOnly: true}
            - {name: join, mountPath: /etc/tidegate/join, readOnly: true}
            - {name: data, mountPath: /var/lib/tidegate}
      volumes:
        - name: config
          configMap: {name: tidegate-edge}
        - name: tls
          secret: {secretName: tidegate-tls, defaultMode: 0440}
        - name: devices
          secret: {secretName: tidegate-devices, defaultMode: 0440}
        - name: join
          secret: {secretName: tidegate-join, defaultMode: 0440, optional: true}
        # Acknowledged events must outlive the pod. The directory must already exist with the right owner (see values.yaml);
        # if the kubelet created it, root would own it.
        - name: data
          hostPath: {path: /var/lib/tidegate, type: Directory}
