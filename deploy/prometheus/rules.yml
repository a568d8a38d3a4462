# Alerts for Tidegate. docs/reference/observability.md explains how to respond to each one. deploy/check-observability.sh checks every
# metric name against running processes. The rules expect the job names tidegate-edge and tidegate-cloud.
groups:
  - name: tidegate-edge
    rules:
      - alert: TidegateEdgeDown
        expr: up{job="tidegate-edge"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: The gateway is down or unreachable. Acknowledged events are safe on its disk.
      # Gateways and cloud processes. A process in a crash loop responds between restarts, so the down alerts do not fire.
      - alert: TidegateRestarts
        expr: changes(tidegate_start_timestamp_seconds[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in the last hour"
          description: The process keeps exiting. Check its log and systemctl status. Acknowledged events are safe on disk.
      - alert: TidegateUplinkStalled
        expr: >-
          min_over_time(tidegate_outbox_backlog_events[15m]) > 0
          and increase(tidegate_uplink_confirmed_events_total[15m]) == 0
          unless tidegate_uplink_paused == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: lane {{ $labels.lane }} has a backlog, but Pulsar is not confirming events"
          description: Check the network, the broker and the credentials. /v1/status shows the last error of each lane. Events are safe until the disk budget is used up.
      - alert: TidegateBacklogOld
        expr: tidegate_outbox_oldest_age_seconds > 6 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the oldest undelivered event in lane {{ $labels.lane }} is {{ $value | humanizeDuration }} old"
          description: The lane is draining too slowly or not at all. Compare the rates of committed and confirmed events.
      - alert: TidegateDiskNearlyFull
        expr: tidegate_outbox_room_ratio < 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: only {{ $value | humanizePercentage }} of outbox.max_bytes is left for new events"
          description: When the outbox is full, devices get 503 or old events are evicted (on_full). Restore the uplink, free disk space, or adjust outbox.max_bytes.
      - alert: TidegateEventsGivenUp
        expr: sum without (reason) (increase(tidegate_outbox_discarded_events_total{reason=~"full|thinned"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is evicting old events from lane {{ $labels.lane }}"
          description: The outbox is full and the lane's on_full policy allows eviction. Restore the uplink or raise outbox.max_bytes. Run tidegate audit to count the evicted events.
      - alert: TidegateEventsRefused
        expr: increase(tidegate_outbox_refused_events_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting events on lane {{ $labels.lane }}"
          description: The disk budget (outbox.max_bytes) is used up or the disk is failing. Devices get 503 and must keep their events.
      # Gateways and cloud processes. A write to a hung disk is not rejected, and other metrics count it only when it completes.
      - alert: TidegateDiskHangs
        expr: tidegate_oldest_work_seconds > 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the disk has not responded for {{ $value | humanizeDuration }}"
          description: Events are not acknowledged, so devices must keep them. On a cloud process, events wait in Pulsar. Check dmesg; restarting Tidegate does not fix a disk.
      # Gateways and cloud processes.
      - alert: TidegateClockWrong
        expr: abs(tidegate_clock_timestamp_seconds - timestamp(tidegate_clock_timestamp_seconds)) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the clock is off by {{ $value | humanizeDuration }}"
          description: Events without a device timestamp get the wrong time, and valid certificates can appear expired. Check timedatectl. If this fires for every instance, check the clock of the Prometheus server.
      # Fires for a day after each loss. Losses found at startup are counted before the first scrape, so increase() misses them.
      # They count as new unless the same process was already running a day ago.
      - alert: TidegateEventsLost
        expr: >-
          tidegate_outbox_lost_events_total > 0 unless on (job, instance)
          tidegate_start_timestamp_seconds == last_over_time(tidegate_start_timestamp_seconds[1d] offset 1d)
          or increase(tidegate_outbox_lost_events_total[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }}: {{ printf "%.0f" $value }} events in lane {{ $labels.lane }} were lost'
          description: The events were corrupted on disk, or lost in a power failure with outbox.durability = "os". The log shows the positions and the reason. Run tidegate audit to count them, even after this alert clears.
      - alert: TidegateDeadLetters
        expr: tidegate_outbox_dead_letters > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: Pulsar permanently rejected {{ $value }} events in lane {{ $labels.lane }}"
          description: The events may be too large, for example. They are kept on the gateway as dead letters. Run tidegate outbox dead-letters list to see why, then retry or drop them.
      - alert: TidegateJournalFailing
        expr: tidegate_journal_failing == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: journal {{ $labels.journal }} is failing"
          description: Changes to MQTT sessions or commands are no longer acknowledged. Events are not affected. Check the disk.
      - alert: TidegateCommitSlow
        expr: histogram_quantile(0.99, sum by (instance, lane, le) (rate(tidegate_outbox_commit_seconds_bucket[10m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: more than 1% of commits in lane {{ $labels.lane }} take over a second"
          description: The disk may be worn or overloaded. Every response to a device waits for a commit.
      # Fires only for a link that was connected before. After a day, the ALERTS series keeps the alert firing.
      - alert: TidegateControlLinkDown
        expr: >-
          tidegate_control_connected == 0 and on (job, instance)
          (max_over_time(tidegate_control_connected[1d]) > 0 or ALERTS{alertname="TidegateControlLinkDown"})
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the control link has been down for 30 minutes"
          description: The gateway cannot receive commands or configuration from the cloud until the link is restored.
      - alert: TidegateModelFailed
        expr: sum without (outcome) (increase(tidegate_model_outcomes_total{outcome=~"refused|reverted"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejected or reverted a model"
          description: The previous version, if any, stays active. The gateway's log and tidegate nodes --json show the model and the reason.
      # Excludes events with invalid data, which are not the model's fault.
      - alert: TidegateModelNotScoring
        expr: >-
          sum by (instance, model) (rate(tidegate_inference_unscored_events_total{role="active", reason=~"model|not-finite|late|busy|resting|no-model"}[10m]))
          > sum by (instance, model) (rate(tidegate_inference_scored_events_total{role="active"}[10m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: model {{ $labels.model }} is not scoring most events"
          description: The events are stored without a score and raise no alarms. Check the metric's reason label, and the log if the model cannot be loaded.
      - alert: TidegateBridgeDown
        expr: tidegate_bridge_connected == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: bridge {{ $labels.bridge }} is disconnected"
          description: The remote broker queues messages only up to its own limits. See bridges in /v1/status for the last error.
      - alert: TidegateBridgeRefused
        expr: increase(tidegate_bridge_refused_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: messages from bridge {{ $labels.bridge }} were rejected"
          description: These messages can never be stored and were dropped. Other messages are not affected. See bridges in /v1/status for the reason, and the log for the topics.
      # Excludes expired messages and those above the subscriber's size limit, because the clients set those limits themselves.
      - alert: TidegateMqttQueueFull
        expr: sum without (reason) (increase(tidegate_mqtt_dropped_total{reason=~"full|total"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping messages for an MQTT subscriber"
          description: The subscriber is offline or slow, and a queue limit was reached. The dropped messages were already acknowledged to their publishers. Delivery to Pulsar is not affected.
      - alert: TidegateIdentityFileBad
        expr: tidegate_identity_file_bad == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the changed {{ $labels.file }} file was not applied"
          description: The file is invalid. The previous version stays in effect, but after a restart the clients that depend on it are denied. The log shows the line with the error.
      - alert: TidegateTlsFilesBad
        expr: tidegate_tls_files_bad == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the changed TLS files were not applied"
          description: The certificate and key do not match or cannot be read. The previous ones stay in use.
      - alert: TidegateCertificateEnds
        expr: tidegate_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}"
          description: Renew the certificate with tidegate keys server --dir DIR. Running gateways load it within seconds.
      - alert: TidegateClientCertificateEnds
        expr: tidegate_client_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}"
          description: Replace this client certificate now. Once it expires, Pulsar or the bridged broker rejects the gateway. Events then wait on disk, and a fix cannot be pushed from the cloud.
      # Excludes tokens that are renewed at least daily, and joined gateways whose renewals work.
      - alert: TidegateTokenEnds
        expr: >-
          (tidegate_uplink_token_expiry_timestamp_seconds > 0) - time() < 14 * 86400
          unless changes(tidegate_uplink_token_expiry_timestamp_seconds[1d]) > 0
          unless tidegate_credentials_renewed == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the Pulsar token expires in {{ $value | humanizeDuration }}"
          description: Write a new token to uplink.token_file now. Once it expires, Pulsar rejects the gateway. Events then wait on disk, and a fix cannot be pushed from the cloud.
      # Looks back 15 minutes because the other gateway retries with backoff.
      - alert: TidegateCopiedDisk
        expr: max without (lane) (max_over_time(tidegate_uplink_duplicate_identity[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: another gateway is using the same identity"
          description: A disk was cloned. Both gateways deliver, but they share one name. To rename one, see tidegate nodes.
      - alert: TidegateStrangers
        expr: >-
          sum by (instance) (increase(tidegate_identity_refused_total{reason=~"no-credential|bad-credential|credential-not-taken|locked-out"}[10m]))
          > 100
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanize }} failed authentication attempts in 10 minutes"
          description: See audit/refusals.ndjson in the gateway's data directory for the clients.
  - name: tidegate-cloud
    rules:
      - alert: TidegateCloudDown
        expr: up{job="tidegate-cloud"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: Events wait in Pulsar until its retention period ends.
      # With service discovery, as on Kubernetes, a pod that cannot start has no target, so `up` is absent instead of 0.
      # Groups by labels that survive an upgrade, because other labels may contain the version.
      - alert: TidegateCloudGone
        expr: >-
          count by (job, namespace, cluster) (last_over_time(up{job="tidegate-cloud"}[1d]))
          unless count by (job, namespace, cluster) (up{job="tidegate-cloud"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No cloud process is running
          description: Events wait in Pulsar until its retention period ends. On Kubernetes, run kubectl get pods and kubectl describe to see why no pod starts.
      # A process that cannot reach Pulsar receives no events, so it reports no sink failures. The sum is needed because only one of
      # several processes stores a lane. This rule and those below drop the labels that change when Kubernetes replaces or upgrades
      # a pod: if Prometheus copies pod labels, they include the ReplicaSet and the version.
      - alert: TidegateCloudNotStoring
        expr: sum without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_storing) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "No cloud process is storing lane {{ $labels.lane }} in {{ $labels.sink }}"
          description: Pulsar is unreachable, Pulsar rejects the cloud's credentials, or the sink is failing. See /v1/status for the cause. Events wait in Pulsar.
      # Compares with a day ago, because events that Pulsar deleted before a sink was added stay missing forever. Uses a six-hour
      # window in case the cloud was down at that time, and a sum because a replacement pod is a new instance.
      - alert: TidegateCloudMissing
        expr: >-
          sum without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_missing) > 0
          unless sum without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_missing)
          <= max_over_time(sum without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_missing)[6h:5m] offset 1d)
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "More events of lane {{ $labels.lane }} are missing from {{ $labels.sink }} than a day ago"
          description: GET /v1/audit shows the affected gateways. A new sink, or a second process that writes files to a separate directory, also triggers this alert.
      - alert: TidegateCloudSinkFailing
        expr: increase(tidegate_cloud_sink_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot store events of lane {{ $labels.lane }} in {{ $labels.sink }}"
          description: See /v1/status for the cause. Pulsar keeps the events in the meantime, and other sinks are not affected.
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
      # Every cloud process exports the metrics below. They are aggregated so that each alert fires only once.
      - alert: TidegateTopicLocked
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_locked_topics) > 0
        labels: {severity: critical}
        annotations:
          summary: "A client has locked gateways out of {{ $value }} topics or partitions"
          description: A gateway's token was probably stolen. Run tidegate doctor on the server, and revoke that gateway.
      - alert: TidegateGatewaysAway
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_gateways{state="away"}) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} gateways are offline"
          description: Run tidegate nodes to list them.
      - alert: TidegateReportsForged
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (increase(tidegate_cloud_reports_dropped_total{reason=~"forged|stranger"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Gateway reports are being dropped ({{ $labels.reason }})"
          description: A gateway's disk was replaced (run tidegate nodes replace NODE), or someone is impersonating a gateway. See docs/reference/security.md.
      - alert: TidegateInboxesWaiting
        expr: max without (instance, pod, node, pod_template_hash, app_kubernetes_io_version) (tidegate_cloud_inboxes_waiting) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} assignments cannot be written to gateway inboxes"
          description: Pulsar is unreachable or rejects the writes. The cloud keeps retrying.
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
