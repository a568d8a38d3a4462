# Generated from deploy/helm/tidegate by deploy/check-kubernetes.sh --write.
---
# Source: tidegate/templates/cloud-deployment.yaml
# Port 8900 serves events and the audit. This policy protects them in addition to the tokens.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: tidegate
      app.kubernetes.io/instance: tidegate
      app.kubernetes.io/component: cloud
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {protocol: TCP, port: http}
---
# Source: tidegate/templates/cloud-deployment.yaml
# With one replica, "minAvailable: 1" would block node drains forever. While the pod moves, events wait in Pulsar.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
      app.kubernetes.io/instance: tidegate
      app.kubernetes.io/component: cloud
---
# Source: tidegate/templates/cloud-deployment.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
automountServiceAccountToken: false
---
# Source: tidegate/templates/cloud-deployment.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
data:
  cloud.toml: |
    [pulsar]
    service = "pulsar://pulsar.example:6650"
    admin = "http://pulsar.example:8080"
    tenant = "tidegate"
    
    [http]
    listen = "0.0.0.0:8900"
    anonymous_view = false
    
    [[lane]]
    name = "telemetry"
    
    [[sink]]
    kind = "files"
    dir = "/var/lib/tidegate-cloud/events"
    
    [models]
    dir = "/var/lib/tidegate-cloud/models"
    
    [log]
    format = "json"
---
# Source: tidegate/templates/cloud-deployment.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
  annotations:
    helm.sh/resource-policy: keep # the stored events outlive the release
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
---
# Source: tidegate/templates/cloud-deployment.yaml
apiVersion: v1
kind: Service
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
spec:
  selector:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
  ports:
    - {name: http, port: 8900, targetPort: http}
---
# Source: tidegate/templates/cloud-deployment.yaml
# A single process stops before its successor starts, because only one node can mount the volume. Events wait in Pulsar
# meanwhile. Several processes each have a volume for their snapshots, and are replaced one by one.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tidegate-cloud
  labels:
    app.kubernetes.io/name: tidegate
    app.kubernetes.io/instance: tidegate
    app.kubernetes.io/component: cloud
    app.kubernetes.io/version: "0.3.0"
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: tidegate
      app.kubernetes.io/instance: tidegate
      app.kubernetes.io/component: cloud
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tidegate
        app.kubernetes.io/instance: tidegate
        app.kubernetes.io/component: cloud
        app.kubernetes.io/version: "0.3.0"
      annotations:
        tidegate/config: fc26c482adc610c0ceedeb67705508d6ca8081243a39d05a78e08b13b49ce356 # recreates the pod when the configuration changes
    spec:
      serviceAccountName: tidegate-cloud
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
      terminationGracePeriodSeconds: 45
      containers:
        - name: cloud
          image: "tidegate:0.3.0"
          imagePullPolicy: IfNotPresent
          args: [cloud, --config, /etc/tidegate/config/cloud.toml]
          ports:
            - {name: http, containerPort: 8900}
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
              memory: 2Gi
            requests:
              cpu: 200m
              ephemeral-storage: 16Mi
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/tidegate/config, readOnly: true}
            - {name: data, mountPath: /var/lib/tidegate-cloud}
      volumes:
        - name: config
          configMap: {name: tidegate-cloud}
        - name: data
          persistentVolumeClaim: {claimName: tidegate-cloud}
