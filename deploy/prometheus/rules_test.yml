# promtool test rules deploy/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: gateways and cloud processes that are down, and one that only restarts
    interval: 1m
    input_series:
      - {series: 'up{job="tidegate-edge", instance="press-7"}', values: "1x10 0x30"}
      - {series: 'up{job="tidegate-edge", instance="press-8"}', values: "1x10 0x2 1x30"}
      - {series: 'up{job="tidegate-cloud", instance="cloud"}', values: "1x10 0x30"}
    alert_rule_test:
      - alertname: TidegateEdgeDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate-edge, instance: press-7}
            exp_annotations:
              summary: press-7 is not responding
              description: The gateway is down or unreachable. Acknowledged events are safe on its disk.
      - alertname: TidegateCloudDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate-cloud, instance: cloud}
            exp_annotations:
              summary: cloud is not responding
              description: Events wait in Pulsar until its retention period ends.
  - name: a gateway that crashes every five minutes, and one that was upgraded twice
    interval: 1m
    input_series:
      - {series: 'tidegate_start_timestamp_seconds{instance="press-7"}', values: "100x60 400x4 700x4 1000x4 1300x4 1300x120"}
      - {series: 'tidegate_start_timestamp_seconds{instance="press-8"}', values: "100x60 400x4 700x200"}
    alert_rule_test:
      - {alertname: TidegateRestarts, eval_time: 70m, exp_alerts: []}
      - alertname: TidegateRestarts
        eval_time: 80m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: press-7 restarted 4 times in the last hour
              description: The process keeps exiting. Check its log and systemctl status. Acknowledged events are safe on disk.
      - {alertname: TidegateRestarts, eval_time: 130m, exp_alerts: []}
  - name: a stalled lane, and one that is only busy
    interval: 1m
    input_series:
      - {series: 'tidegate_outbox_backlog_events{instance="press-7", lane="telemetry"}', values: "10+10x60"}
      - {series: 'tidegate_uplink_confirmed_events_total{instance="press-7", lane="telemetry"}', values: "500x60"}
      - {series: 'tidegate_uplink_paused{instance="press-7", lane="telemetry"}', values: "0x60"}
      - {series: 'tidegate_outbox_backlog_events{instance="press-8", lane="telemetry"}', values: "10+10x60"}
      - {series: 'tidegate_uplink_confirmed_events_total{instance="press-8", lane="telemetry"}', values: "500+30x60"}
    alert_rule_test:
      - {alertname: TidegateUplinkStalled, eval_time: 4m, exp_alerts: []}
      - alertname: TidegateUplinkStalled
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: "press-7: lane telemetry has a backlog, but Pulsar is not confirming events"
              description: Check the network, the broker and the credentials. /v1/status shows the last error of each lane. Events are safe until the disk budget is used up.
  - name: an idle gateway and one that is paused during the day are not stalled
    interval: 1m
    input_series:
      - {series: 'tidegate_outbox_backlog_events{instance="press-6", lane="telemetry"}', values: "10+10x60"}
      - {series: 'tidegate_uplink_confirmed_events_total{instance="press-6", lane="telemetry"}', values: "500x60"}
      - {series: 'tidegate_uplink_paused{instance="press-6", lane="telemetry"}', values: "1x60"}
      - {series: 'tidegate_outbox_backlog_events{instance="press-7", lane="telemetry"}', values: "0x60"}
      - {series: 'tidegate_uplink_confirmed_events_total{instance="press-7", lane="telemetry"}', values: "500x60"}
    alert_rule_test:
      - {alertname: TidegateUplinkStalled, eval_time: 50m, exp_alerts: []}
  - name: a gateway whose disk fills, and evicts old events once it is full
    interval: 1m
    input_series:
      - {series: 'tidegate_outbox_room_ratio{instance="press-7"}', values: "0.3 0.25 0.15x60"}
      - {series: 'tidegate_outbox_room_ratio{instance="press-8"}', values: "0.5x60"}
      - {series: 'tidegate_outbox_discarded_events_total{instance="press-7", lane="telemetry", reason="full"}', values: "0x30 900x200"}
      - {series: 'tidegate_outbox_discarded_events_total{instance="press-7", lane="telemetry", reason="dead-letter"}', values: "0 1x230"}
    alert_rule_test:
      - {alertname: TidegateDiskNearlyFull, eval_time: 5m, exp_alerts: []}
      - alertname: TidegateDiskNearlyFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: "press-7: only 15% of outbox.max_bytes is left for new events"
              description: When the outbox is full, devices get 503 or old events are evicted (on_full). Restore the uplink, free disk space, or adjust outbox.max_bytes.
      - {alertname: TidegateEventsGivenUp, eval_time: 25m, exp_alerts: []}
      - alertname: TidegateEventsGivenUp
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: press-7 is evicting old events from lane telemetry
              description: The outbox is full and the lane's on_full policy allows eviction. Restore the uplink or raise outbox.max_bytes. Run tidegate audit to count the evicted events.
      - {alertname: TidegateEventsGivenUp, eval_time: 3h, exp_alerts: []}
  - name: a backlog that gets older than six hours, and one that drains
    interval: 1m
    input_series:
      - {series: 'tidegate_outbox_oldest_age_seconds{instance="press-7", lane="telemetry"}', values: "18000+60x120"}
      - {series: 'tidegate_outbox_oldest_age_seconds{instance="press-8", lane="telemetry"}', values: "18000+60x65 0x55"}
    alert_rule_test:
      - {alertname: TidegateBacklogOld, eval_time: 70m, exp_alerts: []}
      - alertname: TidegateBacklogOld
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: "press-7: the oldest undelivered event in lane telemetry is 7h 0m 0s old"
              description: The lane is draining too slowly or not at all. Compare the rates of committed and confirmed events.
  - name: a disk that fails once and is slow afterward, and a healthy one
    interval: 1m
    input_series:
      - {series: 'tidegate_outbox_refused_events_total{instance="press-7", lane="telemetry"}', values: "0x10 1x60"}
      - {series: 'tidegate_outbox_refused_events_total{instance="press-8", lane="telemetry"}', values: "0x70"}
      - {series: 'tidegate_outbox_commit_seconds_bucket{instance="press-7", lane="telemetry", le="0.8"}', values: "0x10 0+90x60"}
      - {series: 'tidegate_outbox_commit_seconds_bucket{instance="press-7", lane="telemetry", le="1.6"}', values: "0x10 0+90x60"}
      - {series: 'tidegate_outbox_commit_seconds_bucket{instance="press-7", lane="telemetry", le="3.2"}', values: "0x10 0+100x60"}
      - {series: 'tidegate_outbox_commit_seconds_bucket{instance="press-7", lane="telemetry", le="+Inf"}', values: "0x10 0+100x60"}
      - {series: 'tidegate_outbox_commit_seconds_bucket{instance="press-8", lane="telemetry", le="0.8"}', values: "0+100x70"}
      - {series: 'tidegate_outbox_commit_seconds_bucket{instance="press-8", lane="telemetry", le="+Inf"}', values: "0+100x70"}
    alert_rule_test:
      - alertname: TidegateEventsRefused
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: press-7 is rejecting events on lane telemetry
              description: The disk budget (outbox.max_bytes) is used up or the disk is failing. Devices get 503 and must keep their events.
      - {alertname: TidegateEventsRefused, eval_time: 25m, exp_alerts: []}
      - alertname: TidegateCommitSlow
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: "press-7: more than 1% of commits in lane telemetry take over a second"
              description: The disk may be worn or overloaded. Every response to a device waits for a commit.
  - name: events that Pulsar rejects, until an operator drops them
    interval: 1m
    input_series:
      - {series: 'tidegate_outbox_dead_letters{instance="press-7", lane="telemetry"}', values: "0x10 3x20 0x20"}
    alert_rule_test:
      - alertname: TidegateDeadLetters
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: "press-7: Pulsar permanently rejected 3 events in lane telemetry"
              description: The events may be too large, for example. They are kept on the gateway as dead letters. Run tidegate outbox dead-letters list to see why, then retry or drop them.
      - {alertname: TidegateDeadLetters, eval_time: 40m, exp_alerts: []}
  - name: a failing journal, and invalid files
    interval: 1m
    input_series:
      - {series: 'tidegate_journal_failing{instance="press-7", journal="mqtt"}', values: "0x5 1x20"}
      - {series: 'tidegate_journal_failing{instance="press-7", journal="commands"}', values: "0x25"}
      - {series: 'tidegate_identity_file_bad{instance="press-7", file="devices"}', values: "0x5 1x20"}
      - {series: 'tidegate_identity_file_bad{instance="press-7", file="jwt-key"}', values: "0x25"}
      - {series: 'tidegate_tls_files_bad{instance="press-7"}', values: "0x25"}
      - {series: 'tidegate_tls_files_bad{instance="press-8"}', values: "0x5 1x20"}
    alert_rule_test:
      - alertname: TidegateJournalFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, instance: press-7, journal: mqtt}
            exp_annotations:
              summary: "press-7: journal mqtt is failing"
              description: Changes to MQTT sessions or commands are no longer acknowledged. Events are not affected. Check the disk.
      - alertname: TidegateIdentityFileBad
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, file: devices}
            exp_annotations:
              summary: "press-7: the changed devices file was not applied"
              description: The file is invalid. The previous version stays in effect, but after a restart the clients that depend on it are denied. The log shows the line with the error.
      - alertname: TidegateTlsFilesBad
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-8}
            exp_annotations:
              summary: "press-8: the changed TLS files were not applied"
              description: The certificate and key do not match or cannot be read. The previous ones stay in use.
  - name: a hung disk, and one that is occasionally slow
    interval: 1m
    input_series:
      - {series: 'tidegate_oldest_work_seconds{instance="press-7"}', values: "0 0 0 60+60x10"}
      - {series: 'tidegate_oldest_work_seconds{instance="press-8"}', values: "0 0 0 0 0 40 0x10"}
    alert_rule_test:
      - alertname: TidegateDiskHangs
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, instance: press-7}
            exp_annotations:
              summary: "press-7: the disk has not responded for 3m 0s"
              description: Events are not acknowledged, so devices must keep them. On a cloud process, events wait in Pulsar. Check dmesg; restarting Tidegate does not fix a disk.
  - name: a clock that is an hour behind, one that is corrected after five minutes, and an accurate one
    interval: 1m
    input_series:
      - {series: 'tidegate_clock_timestamp_seconds{instance="press-7"}', values: "-3600+60x60"}
      - {series: 'tidegate_clock_timestamp_seconds{instance="press-8"}', values: "-3600+60x4 300+60x55"}
      - {series: 'tidegate_clock_timestamp_seconds{instance="press-9"}', values: "2+60x60"}
    alert_rule_test:
      - alertname: TidegateClockWrong
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: "press-7: the clock is off by 1h 0m 0s"
              description: Events without a device timestamp get the wrong time, and valid certificates can appear expired. Check timedatectl. If this fires for every instance, check the clock of the Prometheus server.
  - name: two power failures that lose the same number of events three days apart, and corruption found in between
    interval: 5m
    input_series:
      - {series: 'tidegate_start_timestamp_seconds{instance="press-7"}', values: "100x11 400x863 700x1000"}
      - {series: 'tidegate_outbox_lost_events_total{instance="press-7", lane="telemetry"}', values: "0x11 200x863 200x1000"}
      - {series: 'tidegate_start_timestamp_seconds{instance="press-8"}', values: "100x2000"}
      - {series: 'tidegate_outbox_lost_events_total{instance="press-8", lane="telemetry"}', values: "0x359 3x1600"}
    alert_rule_test:
      - {alertname: TidegateEventsLost, eval_time: 55m, exp_alerts: []}
      - alertname: TidegateEventsLost
        eval_time: 1h
        exp_alerts: &lost
          - exp_labels: {severity: critical, instance: press-7, lane: telemetry}
            exp_annotations:
              summary: "press-7: 200 events in lane telemetry were lost"
              description: &why The events were corrupted on disk, or lost in a power failure with outbox.durability = "os". The log shows the positions and the reason. Run tidegate audit to count them, even after this alert clears.
      - {alertname: TidegateEventsLost, eval_time: 24h, exp_alerts: *lost}
      - {alertname: TidegateEventsLost, eval_time: 26h, exp_alerts: []}
      - alertname: TidegateEventsLost
        eval_time: 31h
        exp_alerts:
          - exp_labels: {severity: critical, instance: press-8, lane: telemetry}
            exp_annotations: {summary: "press-8: 3 events in lane telemetry were lost", description: *why}
      - {alertname: TidegateEventsLost, eval_time: 72h, exp_alerts: []}
      - {alertname: TidegateEventsLost, eval_time: 74h, exp_alerts: *lost}
      - {alertname: TidegateEventsLost, eval_time: 99h, exp_alerts: []}
  - name: a loss followed by a restart, and a loss before the first scrape
    interval: 5m
    input_series:
      - {series: 'tidegate_start_timestamp_seconds{instance="press-7"}', values: "100x599 400x600"}
      - {series: 'tidegate_outbox_lost_events_total{instance="press-7", lane="telemetry"}', values: "0 200x598 0x600"}
      - {series: 'tidegate_start_timestamp_seconds{instance="press-8"}', values: "_x700 100x400"}
      - {series: 'tidegate_outbox_lost_events_total{instance="press-8", lane="telemetry"}', values: "_x700 3x400"}
    alert_rule_test:
      - {alertname: TidegateEventsLost, eval_time: 51h, exp_alerts: []}
      - alertname: TidegateEventsLost
        eval_time: 59h
        exp_alerts:
          - exp_labels: {severity: critical, instance: press-8, lane: telemetry}
            exp_annotations: {summary: "press-8: 3 events in lane telemetry were lost", description: *why}
  - name: a control link that is down for two days, and one that never connected
    interval: 1m
    input_series:
      - {series: 'tidegate_control_connected{instance="press-7"}', values: "1x10 0x2880 1x60"}
      - {series: 'tidegate_control_connected{instance="press-8"}', values: "0x2950"}
    alert_rule_test:
      - {alertname: TidegateControlLinkDown, eval_time: 30m, exp_alerts: []}
      - alertname: TidegateControlLinkDown
        eval_time: 60m
        exp_alerts: &unlinked
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: "press-7: the control link has been down for 30 minutes"
              description: The gateway cannot receive commands or configuration from the cloud until the link is restored.
      - {alertname: TidegateControlLinkDown, eval_time: 47h, exp_alerts: *unlinked}
      - {alertname: TidegateControlLinkDown, eval_time: 49h, exp_alerts: []}
  - name: a reverted model that is the gateway's first failure, and one that is activated
    interval: 1m
    input_series:
      - {series: 'tidegate_model_outcomes_total{instance="press-7", outcome="reverted"}', values: "0x30 1x100"}
      - {series: 'tidegate_model_outcomes_total{instance="press-7", outcome="active"}', values: "3x130"}
      - {series: 'tidegate_model_outcomes_total{instance="press-8", outcome="active"}', values: "0x30 1x100"}
      - {series: 'tidegate_model_outcomes_total{instance="press-8", outcome="refused"}', values: "0x130"}
    alert_rule_test:
      - {alertname: TidegateModelFailed, eval_time: 30m, exp_alerts: []}
      - alertname: TidegateModelFailed
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: press-7 rejected or reverted a model
              description: The previous version, if any, stays active. The gateway's log and tidegate nodes --json show the model and the reason.
      - {alertname: TidegateModelFailed, eval_time: 100m, exp_alerts: []}
  - name: a model that cannot be loaded, one that is occasionally late, and one whose events have different fields
    interval: 1m
    input_series:
      - {series: 'tidegate_inference_scored_events_total{instance="press-7", model="anomaly", role="active"}', values: "500x60"}
      - {series: 'tidegate_inference_unscored_events_total{instance="press-7", model="anomaly", role="active", reason="no-model"}', values: "_x5 10+10x60"}
      - {series: 'tidegate_inference_scored_events_total{instance="press-8", model="anomaly", role="active"}', values: "0+90x60"}
      - {series: 'tidegate_inference_unscored_events_total{instance="press-8", model="anomaly", role="active", reason="late"}', values: "0+10x60"}
      - {series: 'tidegate_inference_scored_events_total{instance="press-9", model="anomaly", role="active"}', values: "0x60"}
      - {series: 'tidegate_inference_unscored_events_total{instance="press-9", model="anomaly", role="active", reason="missing-field"}', values: "0+10x60"}
    alert_rule_test:
      - {alertname: TidegateModelNotScoring, eval_time: 10m, exp_alerts: []}
      - alertname: TidegateModelNotScoring
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, model: anomaly}
            exp_annotations:
              summary: "press-7: model anomaly is not scoring most events"
              description: The events are stored without a score and raise no alarms. Check the metric's reason label, and the log if the model cannot be loaded.
  - name: cloud pods that move during an upgrade and cannot be scheduled two hours later
    interval: 1m
    input_series:
      - {series: 'up{job="tidegate-cloud", instance="10.0.0.1:8900", pod="cloud-a", node="n1", version="1"}', values: "1x60 stale"}
      - {series: 'up{job="tidegate-cloud", instance="10.0.0.2:8900", pod="cloud-b", node="n2", version="2"}', values: "_x62 1x120 stale"}
      - {series: 'up{job="tidegate-edge", instance="press-7:8800"}', values: "1x30 stale"}
    alert_rule_test:
      - {alertname: TidegateCloudGone, eval_time: 70m, exp_alerts: []}
      - {alertname: TidegateCloudDown, eval_time: 4h, exp_alerts: []}
      - alertname: TidegateCloudGone
        eval_time: 4h
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate-cloud}
            exp_annotations:
              summary: No cloud process is running
              description: Events wait in Pulsar until its retention period ends. On Kubernetes, run kubectl get pods and kubectl describe to see why no pod starts.
  - name: two processes that cannot reach Pulsar for a day, and two of which one stores
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_storing{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", lane="telemetry", sink="files"}', values: "1x10 0x1500"}
      - {series: 'tidegate_cloud_storing{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", lane="telemetry", sink="files"}', values: "0x1510"}
      - {series: 'tidegate_cloud_storing{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", lane="alarms", sink="files"}', values: "1x10 0x1500"}
      - {series: 'tidegate_cloud_storing{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", lane="alarms", sink="files"}', values: "0x15 1x1495"}
    alert_rule_test:
      - {alertname: TidegateCloudNotStoring, eval_time: 15m, exp_alerts: []}
      - alertname: TidegateCloudNotStoring
        eval_time: 24h
        exp_alerts:
          - exp_labels: {severity: critical, lane: telemetry, sink: files}
            exp_annotations:
              summary: No cloud process is storing lane telemetry in files
              description: Pulsar is unreachable, Pulsar rejects the cloud's credentials, or the sink is failing. See /v1/status for the cause. Events wait in Pulsar.
  - name: a broker that restarted once, and one that keeps disconnecting
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_consumer_restarts_total{instance="a", lane="telemetry", sink="files"}', values: "0x5 12 24x60"}
      - {series: 'tidegate_cloud_consumer_restarts_total{instance="b", lane="telemetry", sink="files"}', values: "0+2x60"}
    alert_rule_test:
      - {alertname: TidegateCloudConsumersRestart, eval_time: 10m, exp_alerts: []}
      - alertname: TidegateCloudConsumersRestart
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, lane: telemetry, sink: files}
            exp_annotations:
              summary: "b: the consumers of lane telemetry keep restarting"
              description: The broker keeps disconnecting or rejecting them. See /v1/status for the cause.
  - name: a bridge that reconnects, one that does not, and one that is removed while it is down
    interval: 1m
    input_series:
      - {series: 'tidegate_bridge_connected{instance="press-7", bridge="hall"}', values: "1 0x5 1x60"}
      - {series: 'tidegate_bridge_connected{instance="press-7", bridge="oven"}', values: "1 0x60"}
      - {series: 'tidegate_bridge_connected{instance="press-7", bridge="yard"}', values: "1 0x5 stale"}
    alert_rule_test:
      - alertname: TidegateBridgeDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, bridge: oven}
            exp_annotations:
              summary: "press-7: bridge oven is disconnected"
              description: The remote broker queues messages only up to its own limits. See bridges in /v1/status for the last error.
  - name: a sink that was added to an old installation, whose pod moves after an hour's outage two days later, and then a real loss
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_missing{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", lane="telemetry", sink="files"}', values: "0x60 5000x2819 stale"}
      - {series: 'tidegate_cloud_missing{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", lane="telemetry", sink="files"}', values: "_x2940 0x2 5000x2998 5003x60"}
    alert_rule_test:
      - {alertname: TidegateCloudMissing, eval_time: 50m, exp_alerts: []}
      - alertname: TidegateCloudMissing
        eval_time: 20h
        exp_alerts: &missing
          - exp_labels: {severity: critical, lane: telemetry, sink: files}
            exp_annotations:
              summary: More events of lane telemetry are missing from files than a day ago
              description: GET /v1/audit shows the affected gateways. A new sink, or a second process that writes files to a separate directory, also triggers this alert.
      - {alertname: TidegateCloudMissing, eval_time: 26h, exp_alerts: []}
      - {alertname: TidegateCloudMissing, eval_time: 50h, exp_alerts: []}
      - {alertname: TidegateCloudMissing, eval_time: 72h30m, exp_alerts: []}
      - {alertname: TidegateCloudMissing, eval_time: 99h, exp_alerts: []}
      - {alertname: TidegateCloudMissing, eval_time: 99h30m, exp_alerts: *missing}
  - name: events that are already missing at the first scrape
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_missing{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", lane="telemetry", sink="files"}', values: "5000x60"}
    alert_rule_test:
      - {alertname: TidegateCloudMissing, eval_time: 30m, exp_alerts: *missing}
  - name: a sink that fails once, and one that does not
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_sink_failures_total{instance="cloud", lane="telemetry", sink="files"}', values: "0x10 1x60"}
      - {series: 'tidegate_cloud_sink_failures_total{instance="cloud", lane="alarms", sink="files"}', values: "3x70"}
    alert_rule_test:
      - alertname: TidegateCloudSinkFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, instance: cloud, lane: telemetry, sink: files}
            exp_annotations:
              summary: cloud cannot store events of lane telemetry in files
              description: See /v1/status for the cause. Pulsar keeps the events in the meantime, and other sinks are not affected.
      - {alertname: TidegateCloudSinkFailing, eval_time: 40m, exp_alerts: []}
  - name: password guessing over MQTT, and a browser without a token
    interval: 1m
    input_series:
      - {series: 'tidegate_identity_refused_total{instance="press-7", reason="bad-credential"}', values: "0x20 40 100x30"}
      - {series: 'tidegate_identity_refused_total{instance="press-7", reason="locked-out"}', values: "0x20 0 200x30"}
      - {series: 'tidegate_identity_refused_total{instance="press-8", reason="no-credential"}', values: "0+2x50"}
    alert_rule_test:
      - alertname: TidegateStrangers
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: info, instance: press-7}
            exp_annotations:
              summary: "press-7: 300 failed authentication attempts in 10 minutes"
              description: See audit/refusals.ndjson in the gateway's data directory for the clients.
      - {alertname: TidegateStrangers, eval_time: 40m, exp_alerts: []}
  - name: server and client certificates that expire in ten days, and one of each that does not
    interval: 1h
    input_series:
      - {series: 'tidegate_tls_certificate_expiry_timestamp_seconds{instance="press-7", file="/tls/server.pem"}', values: "864000x5"}
      - {series: 'tidegate_tls_certificate_expiry_timestamp_seconds{instance="press-8", file="/tls/server.pem"}', values: "86400000x5"}
      - {series: 'tidegate_client_certificate_expiry_timestamp_seconds{instance="press-7", file="/tls/gateway.pem"}', values: "86400000x5"}
      - {series: 'tidegate_client_certificate_expiry_timestamp_seconds{instance="press-8", file="/tls/gateway.pem"}', values: "864000x5"}
    alert_rule_test:
      - alertname: TidegateCertificateEnds
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, file: /tls/server.pem}
            exp_annotations:
              summary: "press-7: /tls/server.pem expires in 10d 0h 0m 0s"
              description: Renew the certificate with tidegate keys server --dir DIR. Running gateways load it within seconds.
      - alertname: TidegateClientCertificateEnds
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-8, file: /tls/gateway.pem}
            exp_annotations:
              summary: "press-8: /tls/gateway.pem expires in 10d 0h 0m 0s"
              description: Replace this client certificate now. Once it expires, Pulsar or the bridged broker rejects the gateway. Events then wait on disk, and a fix cannot be pushed from the cloud.
  - name: one event that a database rejects, one undecodable message and one forged event
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_refused_total{instance="cloud", lane="telemetry", sink="postgres"}', values: "0x10 1x120"}
      - {series: 'tidegate_cloud_undecodable_total{instance="cloud", lane="telemetry", sink="postgres"}', values: "0x10 1x120"}
      - {series: 'tidegate_cloud_forged_total{instance="cloud", lane="telemetry", sink="postgres"}', values: "0x10 1x120"}
    alert_rule_test:
      - alertname: TidegateCloudForged
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: cloud, lane: telemetry, sink: postgres}
            exp_annotations:
              summary: cloud dead-lettered events of lane telemetry that failed the check of their sender
              description: A gateway may be stolen, or a sender has not joined. "tidegate audit" lists the names and reasons.
      - alertname: TidegateCloudRefused
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: cloud, lane: telemetry, sink: postgres}
            exp_annotations:
              summary: postgres rejected events of lane telemetry
              description: The events are stored with the reason in the table whose name ends in _rejected.
      - {alertname: TidegateCloudRefused, eval_time: 90m, exp_alerts: []}
      - alertname: TidegateCloudUndecodable
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: cloud, lane: telemetry, sink: postgres}
            exp_annotations:
              summary: cloud skipped undecodable messages in lane telemetry
              description: Another producer is writing to the topic, or the messages come from an incompatible version.
      - {alertname: TidegateCloudUndecodable, eval_time: 90m, exp_alerts: []}
  - name: a locked topic
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_locked_topics{instance="cloud"}', values: "0x10 2x10 0x10"}
    alert_rule_test:
      - alertname: TidegateTopicLocked
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: A client has locked gateways out of 2 topics or partitions
              description: A gateway's token was probably stolen. Run tidegate doctor on the server, and revoke that gateway.
      - {alertname: TidegateTopicLocked, eval_time: 30m, exp_alerts: []}
  - name: gateway metrics from two processes, one of which is the leader
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_gateways{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", state="away"}', values: "0x5 2x60"}
      - {series: 'tidegate_cloud_gateways{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", state="away"}', values: "0x5 2x60"}
      - {series: 'tidegate_cloud_gateways{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", state="present"}', values: "9x65"}
      - {series: 'tidegate_cloud_reports_dropped_total{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", reason="forged"}', values: "0x5 1x60"}
      - {series: 'tidegate_cloud_reports_dropped_total{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", reason="forged"}', values: "0x5 1x60"}
      - {series: 'tidegate_cloud_reports_dropped_total{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", reason="unsigned"}', values: "0x5 1x60"}
      - {series: 'tidegate_cloud_inboxes_waiting{instance="a", pod_template_hash="1", app_kubernetes_io_version="1"}', values: "0x5 4x60"}
      - {series: 'tidegate_cloud_inboxes_waiting{instance="b", pod_template_hash="2", app_kubernetes_io_version="2"}', values: "0x65"}
    alert_rule_test:
      - alertname: TidegateGatewaysAway
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: info, state: away}
            exp_annotations: {summary: 2 gateways are offline, description: Run tidegate nodes to list them.}
      - alertname: TidegateReportsForged
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, reason: forged}
            exp_annotations:
              summary: Gateway reports are being dropped (forged)
              description: A gateway's disk was replaced (run tidegate nodes replace NODE), or someone is impersonating a gateway. See docs/reference/security.md.
      - alertname: TidegateInboxesWaiting
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "4 assignments cannot be written to gateway inboxes"
              description: Pulsar is unreachable or rejects the writes. The cloud keeps retrying.
  - name: a token that expires in ten days, one that does not, one that is renewed every hour, and none
    interval: 1h
    input_series:
      - {series: 'tidegate_uplink_token_expiry_timestamp_seconds{instance="press-6"}', values: "0x5"}
      - {series: 'tidegate_uplink_token_expiry_timestamp_seconds{instance="press-7"}', values: "864000x5"}
      - {series: 'tidegate_uplink_token_expiry_timestamp_seconds{instance="press-8"}', values: "86400000x5"}
      - {series: 'tidegate_uplink_token_expiry_timestamp_seconds{instance="press-9"}', values: "7200+3600x5"}
      - {series: 'tidegate_uplink_token_expiry_timestamp_seconds{instance="press-10"}', values: "864000x5"}
      - {series: 'tidegate_credentials_renewed{instance="press-10"}', values: "1x5"}
      - {series: 'tidegate_credentials_renewed{instance="press-7"}', values: "0x5"}
    alert_rule_test:
      - alertname: TidegateTokenEnds
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: "press-7: the Pulsar token expires in 9d 22h 0m 0s"
              description: Write a new token to uplink.token_file now. Once it expires, Pulsar rejects the gateway. Events then wait on disk, and a fix cannot be pushed from the cloud.
  - name: a cloned disk whose gateway occasionally tries to deliver two lanes
    interval: 1m
    input_series:
      - {series: 'tidegate_uplink_duplicate_identity{instance="press-7", lane="alarms"}', values: "0x10 1 0x60"}
      - {series: 'tidegate_uplink_duplicate_identity{instance="press-7", lane="telemetry"}', values: "0x10 1x1 0x5 1 0x60"}
      - {series: 'tidegate_uplink_duplicate_identity{instance="press-8", lane="telemetry"}', values: "0x70"}
    alert_rule_test:
      - {alertname: TidegateCopiedDisk, eval_time: 5m, exp_alerts: []}
      - alertname: TidegateCopiedDisk
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: "press-7: another gateway is using the same identity"
              description: A disk was cloned. Both gateways deliver, but they share one name. To rename one, see tidegate nodes.
      - {alertname: TidegateCopiedDisk, eval_time: 60m, exp_alerts: []}
  - name: a bridge that receives messages that can never be stored, and one that does not
    interval: 1m
    input_series:
      - {series: 'tidegate_bridge_refused_total{instance="press-7", bridge="old"}', values: "0x10 3x100"}
      - {series: 'tidegate_bridge_refused_total{instance="press-7", bridge="new"}', values: "0x110"}
    alert_rule_test:
      - {alertname: TidegateBridgeRefused, eval_time: 5m, exp_alerts: []}
      - alertname: TidegateBridgeRefused
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7, bridge: old}
            exp_annotations:
              summary: "press-7: messages from bridge old were rejected"
              description: These messages can never be stored and were dropped. Other messages are not affected. See bridges in /v1/status for the reason, and the log for the topics.
      - {alertname: TidegateBridgeRefused, eval_time: 90m, exp_alerts: []}
  - name: an MQTT subscriber whose queue was full, and one whose messages expired
    interval: 1m
    input_series:
      - {series: 'tidegate_mqtt_dropped_total{instance="press-7", reason="full"}', values: "0x10 3x100"}
      - {series: 'tidegate_mqtt_dropped_total{instance="press-7", reason="total"}', values: "0x110"}
      - {series: 'tidegate_mqtt_dropped_total{instance="press-8", reason="full"}', values: "0x110"}
      - {series: 'tidegate_mqtt_dropped_total{instance="press-8", reason="expired"}', values: "0x10 3x100"}
    alert_rule_test:
      - {alertname: TidegateMqttQueueFull, eval_time: 5m, exp_alerts: []}
      - alertname: TidegateMqttQueueFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: press-7}
            exp_annotations:
              summary: press-7 is dropping messages for an MQTT subscriber
              description: The subscriber is offline or slow, and a queue limit was reached. The dropped messages were already acknowledged to their publishers. Delivery to Pulsar is not affected.
      - {alertname: TidegateMqttQueueFull, eval_time: 90m, exp_alerts: []}
  - name: a rollout that stays paused and is reported by two processes, and one that is paused briefly
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_rollouts_paused{instance="a", pod_template_hash="1", app_kubernetes_io_version="1"}', values: "0x10 1x5 0x60 1x60"}
      - {series: 'tidegate_cloud_rollouts_paused{instance="b", pod_template_hash="2", app_kubernetes_io_version="2"}', values: "0x10 1x5 0x60 1x60"}
    alert_rule_test:
      - {alertname: TidegateRolloutPaused, eval_time: 50m, exp_alerts: []}
      - alertname: TidegateRolloutPaused
        eval_time: 100m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Paused rollouts: 1"
              description: Too many gateways failed, or an operator paused the rollout. Inspect it with tidegate rollout list and show, then resume or abort it.
  - name: the first aborted rollout, after eight hours, and a process that restarts
    interval: 5m
    input_series:
      - {series: 'tidegate_cloud_rollout_aborted_timestamp_seconds{instance="a", pod_template_hash="1", app_kubernetes_io_version="1"}', values: "0x95 28800x200"}
      - {series: 'tidegate_cloud_rollout_aborted_timestamp_seconds{instance="b", pod_template_hash="2", app_kubernetes_io_version="2"}', values: "0x95 28800x5 0 28800x193"}
    alert_rule_test:
      - {alertname: TidegateRolloutAborted, eval_time: 7h, exp_alerts: []}
      - alertname: TidegateRolloutAborted
        eval_time: 510m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A rollout was aborted because too many gateways failed
              description: Gateways that received the change revert to their previous version. Run tidegate rollout list and show to see which gateways failed and why.
      - {alertname: TidegateRolloutAborted, eval_time: 14h, exp_alerts: []}
