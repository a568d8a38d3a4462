# Alerts for Tidegate. docs/reference/observability.md explains how to respond to each one. scripts/checks/observability.sh checks every
# metric name against running processes. Only the server needs to be scraped, with the job name tidegate-cloud.
groups:
  # Gateways report to the server, and the control process exports their reports.
  - name: tidegate-gateways
    rules:
      - alert: TidegateGatewayOffline
        expr: max by (namespace, cluster, gateway) (tidegate_cloud_gateway_online) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.gateway }} is offline"
          description: Check its power and its link. Acknowledged events are safe on its disk. tidegate gateways show {{ $labels.gateway }} shows its last report.
      - alert: TidegateGatewayFailing
        expr: max by (namespace, cluster, gateway, problem) (tidegate_cloud_gateway_problem{severity!="warning"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.gateway }} rejects, loses or cannot deliver events ({{ $labels.problem }})"
          description: Run tidegate gateways show {{ $labels.gateway }} for the cause, and tidegate doctor --gateway {{ $labels.gateway }} for the remedy.
      - alert: TidegateGatewayNeedsAttention
        expr: max by (namespace, cluster, gateway, problem) (tidegate_cloud_gateway_problem{severity="warning"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.gateway }} needs attention ({{ $labels.problem }})"
          description: Run tidegate gateways show {{ $labels.gateway }} for the cause.
      # A gateway in a crash loop reports between its restarts, so it does not count as offline. An upgrade takes two starts.
      - alert: TidegateGatewayRestarts
        expr: changes((max by (namespace, cluster, gateway) (tidegate_cloud_gateway_restarts))[1h:1m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.gateway }} keeps restarting"
          description: Run tidegate gateways logs {{ $labels.gateway }}. Acknowledged events are safe on its disk.
  - name: tidegate-cloud
    rules:
      - alert: TidegateCloudDown
        expr: up{job="tidegate-cloud"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: Events wait in the broker until its retention period ends.
      # A process in a crash loop responds between restarts, so it does not count as down.
      - alert: TidegateCloudRestarts
        expr: changes(tidegate_start_timestamp_seconds{job="tidegate-cloud"}[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in the last hour"
          description: The process keeps exiting. Check its log and systemctl status.
      # A write to a hung disk is not rejected, and other metrics count it only when it completes.
      - alert: TidegateCloudDiskHangs
        expr: tidegate_oldest_work_seconds{job="tidegate-cloud"} > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the disk has not responded for {{ $value | humanizeDuration }}"
          description: Events wait in the broker. Check dmesg; restarting Tidegate does not fix a disk.
      # Both sizes follow broker.disk_max or the disk, whichever is smaller. Acknowledged messages count as available.
      - alert: TidegateBrokerNearlyFull
        expr: tidegate_broker_disk_available_bytes < tidegate_broker_disk_used_bytes / 4
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the embedded broker is nearly full"
          description: When it is full, events wait on the gateways. Check that the sinks store events, then free up disk space or raise broker.disk_max.
      - alert: TidegateCloudClockWrong
        expr: abs(tidegate_clock_timestamp_seconds{job="tidegate-cloud"} - timestamp(tidegate_clock_timestamp_seconds)) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the clock is off by {{ $value | humanizeDuration }}"
          description: Valid certificates and tokens can appear expired. Check timedatectl, here and on the Prometheus server.
      - alert: TidegateCloudCertificateEnds
        expr: >-
          (tidegate_tls_certificate_expiry_timestamp_seconds{job="tidegate-cloud"}
          or tidegate_client_certificate_expiry_timestamp_seconds{job="tidegate-cloud"}) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}"
          description: Replace the certificate. No restart is needed.
      # With service discovery, as on Kubernetes, a pod that cannot start has no target, so `up` is absent instead of 0.
      # Groups by labels that survive an upgrade, because other labels may contain the version.
      # The service tells the control process from the workers.
      - alert: TidegateCloudGone
        expr: >-
          count by (job, namespace, cluster, service) (last_over_time(up{job="tidegate-cloud"}[1d]))
          unless count by (job, namespace, cluster, service) (up{job="tidegate-cloud"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No cloud process is running{{ with $labels.service }} behind {{ . }}{{ end }}"
          description: Events wait in the broker until its retention period ends. On Kubernetes, run kubectl get pods and kubectl describe to see why no pod starts.
      # The server lists its own problems. These rules and those below drop the labels that change when Kubernetes replaces or
      # upgrades a pod: if Prometheus copies pod labels, they include the ReplicaSet and the version.
      - alert: TidegateCloudFailing
        expr: max by (namespace, cluster, problem, subject) (tidegate_cloud_problem{severity!="warning"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The server has the problem {{ $labels.problem }}{{ with $labels.subject }} ({{ . }}){{ end }}"
          description: Run tidegate doctor on the server for the cause and the remedy.
      - alert: TidegateCloudNeedsAttention
        expr: max by (namespace, cluster, problem, subject) (tidegate_cloud_problem{severity="warning"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The server has the problem {{ $labels.problem }}{{ with $labels.subject }} ({{ . }}){{ end }}"
          description: Run tidegate doctor on the server for the cause and the remedy.
      # Compares with a day ago, because events that Pulsar deleted before a sink was added stay missing forever. Uses a six-hour
      # window in case the server was down at that time, and a sum because a replacement pod is a new instance.
      - alert: TidegateCloudMissing
        expr: >-
          max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_missing) > 0
          unless max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_missing)
          <= max_over_time(max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_missing)[6h:5m] offset 1d)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "More events of lane {{ $labels.lane }} are missing from {{ $labels.sink }} than a day ago"
          description: GET /v1/audit shows the affected gateways. A new sink also triggers this alert.
      - alert: TidegateCloudRefused
        expr: increase(tidegate_cloud_refused_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.sink }} rejected events of lane {{ $labels.lane }}"
          description: The events are stored with the reason in the table whose name ends in _rejected.
      - alert: TidegateCloudConsumersRestart
        expr: increase(tidegate_cloud_consumer_restarts_total[10m]) > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the consumers of lane {{ $labels.lane }} keep restarting"
          description: The broker keeps disconnecting or rejecting them. See /v1/status for the cause.
      - alert: TidegateCloudUndecodable
        expr: increase(tidegate_cloud_undecodable_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} skipped undecodable messages in lane {{ $labels.lane }}"
          description: Another producer is writing to the topic, or the messages come from an incompatible version.
      - alert: TidegateCloudForged
        expr: increase(tidegate_cloud_forged_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dead-lettered events of lane {{ $labels.lane }} that failed the check of their sender"
          description: A gateway may be stolen, or a sender has not joined. "tidegate audit" lists the names and reasons.
      # The metrics below are aggregated, so that an alert stays the same when its pod is replaced.
      - alert: TidegateReportsForged
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (increase(tidegate_cloud_reports_dropped_total{reason=~"forged|stranger"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Gateway reports are being dropped ({{ $labels.reason }})"
          description: A gateway's disk was replaced (run tidegate gateways replace GATEWAY), or someone is impersonating a gateway. See docs/reference/security.md.
      - alert: TidegateInboxesWaiting
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_inboxes_waiting) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} assignments cannot be written to gateway inboxes"
          description: The broker is unreachable or rejects the writes. The server keeps retrying.
      - alert: TidegateRolloutPaused
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_rollouts_paused) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Paused rollouts: {{ $value }}"
          description: Too many gateways failed, or an operator paused the rollout. Inspect it with tidegate rollout list and show, then resume or abort it.
      - alert: TidegateRolloutAborted
        expr: time() - max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_rollout_aborted_timestamp_seconds) < 6 * 3600
        labels: {severity: warning}
        annotations:
          summary: A rollout was aborted because too many gateways failed
          description: Gateways that received the change revert to their previous version. Run tidegate rollout list and show to see which gateways failed and why.
