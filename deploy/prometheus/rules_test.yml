# promtool test rules deploy/prometheus/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a gateway that goes offline, one that is briefly away, and a cloud process that is replaced meanwhile
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_gateway_online{instance="a", gateway="press-7"}', values: "1x10 0x8 stale"}
      - {series: 'tidegate_cloud_gateway_online{instance="b", gateway="press-7"}', values: "_x18 0x30"}
      - {series: 'tidegate_cloud_gateway_online{instance="b", gateway="press-8"}', values: "1x20 0x10 1x20"}
    alert_rule_test:
      - {alertname: TidegateGatewayOffline, eval_time: 20m, exp_alerts: []}
      - alertname: TidegateGatewayOffline
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, gateway: press-7}
            exp_annotations:
              summary: press-7 is offline
              description: Check its power and its link. Acknowledged events are safe on its disk. tidegate gateways show press-7 shows its last report.
  - name: an error that two processes export and that ends, and a warning that stays
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_gateway_problem{instance="a", gateway="press-7", problem="uplink-down", severity="error"}', values: "1x20 stale"}
      - {series: 'tidegate_cloud_gateway_problem{instance="b", gateway="press-7", problem="uplink-down", severity="error"}', values: "1x20 stale"}
      - {series: 'tidegate_cloud_gateway_problem{instance="a", gateway="press-8", problem="disk-full", severity="warning"}', values: "1x40"}
    alert_rule_test:
      - alertname: TidegateGatewayFailing
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: critical, gateway: press-7, problem: uplink-down}
            exp_annotations:
              summary: press-7 rejects, loses or cannot deliver events (uplink-down)
              description: Run tidegate gateways show press-7 for the cause, and tidegate doctor --gateway press-7 for the remedy.
      - {alertname: TidegateGatewayFailing, eval_time: 25m, exp_alerts: []}
      - alertname: TidegateGatewayNeedsAttention
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warning, gateway: press-8, problem: disk-full}
            exp_annotations: {summary: press-8 needs attention (disk-full), description: Run tidegate gateways show press-8 for the cause.}
  - name: a gateway and a cloud process that crash every five minutes, and a gateway that was upgraded
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_gateway_restarts{gateway="press-7"}', values: "0x60 1x4 2x4 3x4 4x120"}
      - {series: 'tidegate_cloud_gateway_restarts{gateway="press-8"}', values: "0x60 1x9 2x200"}
      - {series: 'tidegate_start_timestamp_seconds{job="tidegate-cloud", instance="a"}', values: "100x60 400x4 700x4 1000x4 1300x120"}
    alert_rule_test:
      - {alertname: TidegateGatewayRestarts, eval_time: 70m, exp_alerts: []}
      - alertname: TidegateGatewayRestarts
        eval_time: 80m
        exp_alerts:
          - exp_labels: {severity: warning, gateway: press-7}
            exp_annotations:
              summary: press-7 keeps restarting
              description: Run tidegate gateways logs press-7. Acknowledged events are safe on its disk.
      - {alertname: TidegateGatewayRestarts, eval_time: 130m, exp_alerts: []}
      - alertname: TidegateCloudRestarts
        eval_time: 80m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate-cloud, instance: a}
            exp_annotations:
              summary: a restarted 4 times in the last hour
              description: The process keeps exiting. Check its log and systemctl status.
  - name: a cloud process with a hung disk, a wrong clock and an expiring certificate, which then stops; and a healthy one
    interval: 1m
    input_series:
      - {series: 'up{job="tidegate-cloud", instance="a"}', values: "1x30 0x30"}
      - {series: 'up{job="tidegate-cloud", instance="b"}', values: "1x36 0x2 1x30"}
      - {series: 'tidegate_oldest_work_seconds{job="tidegate-cloud", instance="a"}', values: "0 0 0 60+60x10"}
      - {series: 'tidegate_oldest_work_seconds{job="tidegate-cloud", instance="b"}', values: "0 0 0 0 0 40 0x10"}
      - {series: 'tidegate_clock_timestamp_seconds{job="tidegate-cloud", instance="a"}', values: "-3600+60x30"}
      - {series: 'tidegate_clock_timestamp_seconds{job="tidegate-cloud", instance="b"}', values: "2+60x30"}
      - {series: 'tidegate_tls_certificate_expiry_timestamp_seconds{job="tidegate-cloud", instance="a", file="server.pem"}', values: "864000x30"}
      - {series: 'tidegate_client_certificate_expiry_timestamp_seconds{job="tidegate-cloud", instance="b", file="own.pem"}', values: "86400000x30"}
    alert_rule_test:
      - alertname: TidegateCloudDiskHangs
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate-cloud, instance: a}
            exp_annotations:
              summary: "a: the disk has not responded for 3m 0s"
              description: Events wait in the broker. Check dmesg; restarting Tidegate does not fix a disk.
      - alertname: TidegateCloudClockWrong
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate-cloud, instance: a}
            exp_annotations:
              summary: "a: the clock is off by 1h 0m 0s"
              description: Valid certificates and tokens can appear expired. Check timedatectl, here and on the Prometheus server.
      - alertname: TidegateCloudCertificateEnds
        eval_time: 0m
        exp_alerts:
          - exp_labels: {severity: warning, job: tidegate-cloud, instance: a, file: server.pem}
            exp_annotations: {summary: "a: server.pem expires in 10d 0h 0m 0s", description: Replace the certificate. No restart is needed.}
      - alertname: TidegateCloudDown
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: critical, job: tidegate-cloud, instance: a}
            exp_annotations: {summary: a is not responding, description: Events wait in the broker until its retention period ends.}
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
              description: Events wait in the broker until its retention period ends. On Kubernetes, run kubectl get pods and kubectl describe to see why no pod starts.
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
  - name: a sink that two processes cannot store in, a restart, and healed damage
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_problem{instance="a", problem="not-storing", subject="files", severity="error"}', values: "1 stale"}
      - {series: 'tidegate_cloud_problem{instance="a", problem="not-storing", subject="files", severity="critical"}', values: "_ 1x20 stale"}
      - {series: 'tidegate_cloud_problem{instance="b", problem="not-storing", subject="files", severity="critical"}', values: "_ 1x20 stale"}
      - {series: 'tidegate_cloud_problem{instance="a", problem="alerts-blind", severity="error"}', values: "_ _ 1 stale"}
      - {series: 'tidegate_cloud_problem{instance="a", problem="damage-healed", severity="warning"}', values: "1x40"}
    alert_rule_test:
      - alertname: TidegateCloudFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, problem: not-storing, subject: files}
            exp_annotations:
              summary: The server has the problem not-storing (files)
              description: Run tidegate doctor on the server for the cause and the remedy.
      - {alertname: TidegateCloudFailing, eval_time: 30m, exp_alerts: []}
      - alertname: TidegateCloudNeedsAttention
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, problem: damage-healed}
            exp_annotations:
              summary: The server has the problem damage-healed
              description: Run tidegate doctor on the server for the cause and the remedy.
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
  - name: gateway metrics from two instances
    interval: 1m
    input_series:
      - {series: 'tidegate_cloud_reports_dropped_total{instance="a", pod_template_hash="1", app_kubernetes_io_version="1", reason="forged"}', values: "0x5 1x60"}
      - {series: 'tidegate_cloud_reports_dropped_total{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", reason="forged"}', values: "0x5 1x60"}
      - {series: 'tidegate_cloud_reports_dropped_total{instance="b", pod_template_hash="2", app_kubernetes_io_version="2", reason="unsigned"}', values: "0x5 1x60"}
      - {series: 'tidegate_cloud_inboxes_waiting{instance="a", pod_template_hash="1", app_kubernetes_io_version="1"}', values: "0x5 4x60"}
      - {series: 'tidegate_cloud_inboxes_waiting{instance="b", pod_template_hash="2", app_kubernetes_io_version="2"}', values: "0x65"}
    alert_rule_test:
      - alertname: TidegateReportsForged
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, reason: forged}
            exp_annotations:
              summary: Gateway reports are being dropped (forged)
              description: A gateway's disk was replaced (run tidegate gateways replace GATEWAY), or someone is impersonating a gateway. See docs/reference/security.md.
      - alertname: TidegateInboxesWaiting
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "4 assignments cannot be written to gateway inboxes"
              description: The broker is unreachable or rejects the writes. The server keeps retrying.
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
  - name: an empty broker on a small disk, a large one that keeps acknowledged messages, and one that fills up
    interval: 1m
    input_series:
      - {series: 'tidegate_broker_disk_used_bytes{instance="small"}', values: "0x60"}
      - {series: 'tidegate_broker_disk_available_bytes{instance="small"}', values: "50000000x60"}
      - {series: 'tidegate_broker_disk_used_bytes{instance="large"}', values: "9000000000000x60"}
      - {series: 'tidegate_broker_disk_available_bytes{instance="large"}', values: "8000000000000x60"}
      - {series: 'tidegate_broker_disk_used_bytes{instance="filling"}', values: "100000000x20 330000000x40"}
      - {series: 'tidegate_broker_disk_available_bytes{instance="filling"}', values: "270000000x20 40000000x40"}
    alert_rule_test:
      - {alertname: TidegateBrokerNearlyFull, eval_time: 20m, exp_alerts: []}
      - alertname: TidegateBrokerNearlyFull
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: filling}
            exp_annotations:
              summary: "filling: the embedded broker is nearly full"
              description: When it is full, events wait on the gateways. Check that the sinks store events, then free up disk space or raise broker.disk_max.
