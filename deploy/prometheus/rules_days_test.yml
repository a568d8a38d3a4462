# The tests that last a day or more. Evaluating every rule each minute would take promtool half a minute.
rule_files: [rules.yml]
evaluation_interval: 5m
tests:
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
              description: GET /v1/audit shows the affected gateways. A new sink also triggers this alert.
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
