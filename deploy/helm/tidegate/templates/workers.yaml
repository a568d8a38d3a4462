{{- if and .Values.cloud.enabled (gt (int .Values.cloud.workers) 0) }}
{{- $who := dict "root" . "role" "worker" }}
{{- with .Values.cloud }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: tidegate-worker
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
data:
  cloud.toml: |
    {{- include "tidegate.cloudConfig" $who | nindent 4 }}
---
# Each worker has a small volume for the snapshots that speed up its start.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidegate-worker
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  replicas: {{ .workers }}
  serviceName: tidegate-worker
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .storage.workerSize }}}
  selector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
  template: {{- include "tidegate.cloudPod" $who | nindent 4 }}
---
# A headless service, for the workers' metrics and their live stream.
apiVersion: v1
kind: Service
metadata:
  name: tidegate-worker
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  clusterIP: None
  # A sink that is down makes the pod unready. Its status and its live stream must stay reachable.
  publishNotReadyAddresses: true
  selector: {{- include "tidegate.selector" $who | nindent 4 }}
  ports:
    - {name: http, port: {{ include "tidegate.apiPort" $ }}, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidegate-worker
  labels: {{- include "tidegate.labels" $who | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tidegate.selector" $who | nindent 6 }}
{{- end }}
{{- end }}
