#!/usr/bin/env python3
"""Generates the dashboards edge.json, cloud.json and models.json. To change one, edit its table below and run this script.

usage: deploy/grafana/make.py [DIR]
"""
import json
import pathlib
import sys

HEIGHT = 7  # panel height in Grafana grid units; the grid is 24 columns wide


def quantile(q, metric, by):
    return f"histogram_quantile({q}, sum by ({by}, le) (rate({metric}_bucket{{$select}}[$__rate_interval])))"


def rate(metric, by, select="$select"):
    return f"sum by ({by}) (rate({metric}{{{select}}}[$__rate_interval]))"


# A panel is (title, description, unit, width, [(query, legend), …]); a plain string starts a new row. In queries, $select
# stands for the instances selected in the dashboard.
EDGE = [
    "Storage and delivery",
    ("Gateways up", "Gateways that Prometheus can scrape.", "short", 4, [('sum(up{job="tidegate-edge"})', "up"), ('sum(1 - up{job="tidegate-edge"})', "down")]),
    ("Backlog", "Events on disk that the broker has not confirmed.", "short", 10, [("sum by (instance, lane) (tidegate_outbox_backlog_events{$select})", "{{instance}} {{lane}}")]),
    ("Backlog age", "Age of the oldest segment with unconfirmed events.", "s", 10, [("max by (instance, lane) (tidegate_outbox_oldest_age_seconds{$select})", "{{instance}} {{lane}}")]),
    ("Throughput", "Events per second written to disk and confirmed by the broker.", "short", 9, [(rate("tidegate_outbox_committed_events_total", "lane"), "on disk {{lane}}"), (rate("tidegate_uplink_confirmed_events_total", "lane"), "confirmed {{lane}}")]),
    ("Rejected, discarded or lost events", "All should be zero. Rejected: the disk budget is used up or the disk is failing. Discarded: evicted by on_full, or dead-lettered. Lost: corrupted on disk, or lost in a power failure with outbox.durability = \"os\".", "short", 5, [(rate("tidegate_outbox_refused_events_total", "instance, lane"), "rejected {{instance}} {{lane}}"), (rate("tidegate_outbox_discarded_events_total", "instance, lane, reason"), "discarded {{instance}} {{lane}} {{reason}}"), ("sum by (instance, lane) (tidegate_outbox_lost_events_total{$select})", "lost {{instance}} {{lane}}")]),
    ("Free outbox space", "Share left for new events of the tightest limit: outbox.max_bytes, the disk, or the max_bytes of a lane.", "percentunit", 5, [("tidegate_outbox_room_ratio{$select}", "{{instance}}")]),
    ("Disk usage", "Space used by events and by the journals of MQTT sessions and commands.", "bytes", 5, [("sum by (instance) (tidegate_outbox_disk_bytes{$select})", "events {{instance}}"), ("sum by (instance, journal) (tidegate_journal_disk_bytes{$select})", "{{journal}} {{instance}}")]),
    "Latency",
    ("Oldest operation in progress", "Several seconds or more indicates a hung disk.", "s", 6, [("tidegate_oldest_work_seconds{$select}", "{{instance}}")]),
    ("Commit latency", "Every response to a device waits for a commit.", "s", 6, [(quantile(0.5, "tidegate_outbox_commit_seconds", "instance"), "median {{instance}}"), (quantile(0.99, "tidegate_outbox_commit_seconds", "instance"), "p99 {{instance}}")]),
    ("HTTP POST latency", "Time from the request headers to the response.", "s", 6, [(quantile(0.5, "tidegate_http_post_duration_seconds", "instance"), "median {{instance}}"), (quantile(0.99, "tidegate_http_post_duration_seconds", "instance"), "p99 {{instance}}")]),
    ("Broker receipt latency", "Time from sending to the send receipt.", "s", 6, [(quantile(0.5, "tidegate_uplink_receipt_seconds", "instance"), "median {{instance}}"), (quantile(0.99, "tidegate_uplink_receipt_seconds", "instance"), "p99 {{instance}}")]),
    "Devices",
    ("HTTP responses", "Responses per second, by status code.", "short", 8, [(rate("tidegate_http_requests_total", "code"), "{{code}}")]),
    ("Rejected HTTP requests", "Requests per second, by reason.", "short", 8, [(rate("tidegate_http_refused_total", "reason"), "{{reason}}")]),
    ("Connections", "Open HTTP connections, and MQTT connections by transport.", "short", 8, [("sum(tidegate_http_connections_open{$select})", "http"), ("sum by (kind) (tidegate_mqtt_connections_open{$select})", "mqtt {{kind}}")]),
    ("MQTT messages", "Messages per second from clients, by outcome.", "short", 6, [(rate("tidegate_mqtt_messages_total", "qos, fate"), "QoS {{qos}} {{fate}}")]),
    ("MQTT acknowledgment latency", "Time from PUBLISH to PUBACK or PUBREC.", "s", 6, [(quantile(0.99, "tidegate_mqtt_ack_seconds", "instance"), "p99 {{instance}}")]),
    ("MQTT messages dropped", "Messages that were rejected or not delivered to a subscriber.", "short", 6, [(rate("tidegate_mqtt_dropped_total", "reason"), "{{reason}}"), (rate("tidegate_mqtt_refused_total", "reason"), "upstream: {{reason}}")]),
    ("Bridges", "1 while connected to the remote broker.", "short", 6, [("tidegate_bridge_connected{$select}", "{{instance}} {{bridge}}")]),
    "Control link, certificates and clocks",
    ("Control link", "1 while connected.", "short", 5, [("tidegate_control_connected{$select}", "{{instance}}")]),
    ("Commands", "Commands waiting for a device's response, and results not yet reported to the server.", "short", 5, [("sum(tidegate_commands_waiting{$select})", "waiting"), ("sum(tidegate_commands_unreported{$select})", "to be reported")]),
    ("Certificate expiry", "Time until the first certificate in each server or client certificate file expires.", "s", 5, [("tidegate_tls_certificate_expiry_timestamp_seconds{$select} - time()", "{{instance}} {{file}}"), ("tidegate_client_certificate_expiry_timestamp_seconds{$select} - time()", "{{instance}} {{file}}")]),
    ("Invalid files", "1 if a changed file is invalid and the previous version is still in effect.", "short", 5, [("tidegate_identity_file_bad{$select}", "{{instance}} {{file}}"), ("tidegate_tls_files_bad{$select}", "{{instance}} TLS")]),
    ("Clock offset", "Difference from the clock of the Prometheus server.", "s", 4, [("abs(tidegate_clock_timestamp_seconds{$select} - timestamp(tidegate_clock_timestamp_seconds{$select}))", "{{instance}}")]),
]

CLOUD = [
    "Event storage",
    ("Processes storing each lane", "0 means that no process is storing the lane.", "short", 6, [("sum by (lane, sink) (tidegate_cloud_storing{$select})", "{{lane}} ({{sink}})")]),
    ("Missing events", "Sequence numbers that have not arrived. Events in flight count briefly.", "short", 6, [("max by (lane, sink) (tidegate_cloud_missing{$select})", "{{lane}} ({{sink}})")]),
    ("Received and stored", "Messages from the broker, including duplicates, and events stored.", "short", 6, [(rate("tidegate_cloud_received_total", "lane, sink"), "received {{lane}} ({{sink}})"), (rate("tidegate_cloud_stored_total", "lane, sink"), "stored {{lane}} ({{sink}})")]),
    ("Duplicates removed", "Events that a gateway sent twice or the broker redelivered.", "short", 6, [(rate("tidegate_cloud_duplicates_total", "lane, sink"), "duplicate {{lane}} ({{sink}})"), (rate("tidegate_cloud_redelivered_total", "lane, sink"), "redelivered {{lane}} ({{sink}})")]),
    ("Failures", "Sink failures, events rejected by the sink, consumer restarts and undecodable messages.", "short", 8, [(rate("tidegate_cloud_sink_failures_total", "lane, sink"), "store {{lane}} ({{sink}})"), (rate("tidegate_cloud_refused_total", "lane, sink"), "rejected {{lane}} ({{sink}})"), (rate("tidegate_cloud_consumer_restarts_total", "lane, sink"), "consumers {{lane}} ({{sink}})"), (rate("tidegate_cloud_undecodable_total", "lane, sink"), "decode {{lane}} ({{sink}})")]),
    ("Commit latency", "Time to store events and their audit record atomically.", "s", 8, [(quantile(0.5, "tidegate_cloud_commit_seconds", "lane, sink"), "median {{lane}} ({{sink}})"), (quantile(0.99, "tidegate_cloud_commit_seconds", "lane, sink"), "p99 {{lane}} ({{sink}})")]),
    ("Bytes stored", "Raw size of the lines or rows, and bytes written to the disk or database.", "Bps", 8, [(rate("tidegate_cloud_raw_bytes_total", "lane, sink"), "raw {{lane}} ({{sink}})"), (rate("tidegate_cloud_compressed_bytes_total", "lane, sink"), "written {{lane}} ({{sink}})")]),
    "Gateways",
    ("Gateways", "Gateways that are online (present) or offline (away).", "short", 8, [("max by (state) (tidegate_cloud_gateways{$select})", "{{state}}")]),
    ("Rollouts", "Active and paused rollouts, and inbox writes waiting for a retry.", "short", 8, [("max(tidegate_cloud_rollouts_active{$select})", "active"), ("max(tidegate_cloud_rollouts_paused{$select})", "paused"), ("max(tidegate_cloud_inboxes_waiting{$select})", "inboxes waiting")]),
    ("Dropped reports", "Gateway reports dropped, by reason. See docs/reference/security.md.", "short", 8, [(rate("tidegate_cloud_reports_dropped_total", "reason"), "{{reason}}")]),
    ("Assignments", "Assignments written to gateway inboxes, by result.", "short", 8, [(rate("tidegate_cloud_assignments_total", "result"), "{{result}}")]),
]

MODELS = [
    "On the gateways",
    ("Gateways by version", "Number of gateways on each version of an active model.", "short", 12, [('count_values by (model) ("version", tidegate_model_version{$select})', "{{model}} {{version}}")]),
    ("Model assignment results", "Results per hour.", "short", 6, [("sum by (outcome) (increase(tidegate_model_outcomes_total{$select}[1h]))", "{{outcome}}")]),
    ("Remaining downloads", "Model bytes left to download.", "bytes", 6, [("sum by (instance) (tidegate_model_fetch_remaining_bytes{$select})", "{{instance}}")]),
    "Scoring (builds with inference)",
    ("Scored and unscored events", "Scored events by model, and unscored events by reason.", "short", 8, [("sum by (model) (rate(tidegate_inference_scored_events_total{$select}[$__rate_interval]))", "scored {{model}}"), ("sum by (reason) (rate(tidegate_inference_unscored_events_total{$select}[$__rate_interval]))", "unscored: {{reason}}")]),
    ("Alarms", "Alarms raised from scores, and alarms that the outbox rejected.", "short", 8, [("sum(rate(tidegate_inference_alarms_total{$select}[$__rate_interval]))", "raised"), ("sum(rate(tidegate_inference_alarms_lost_total{$select}[$__rate_interval]))", "lost")]),
    ("Shadow vs. active model", "Events scored by both versions, and events for which only one would raise an alarm.", "short", 8, [("sum(rate(tidegate_inference_compared_events_total{$select}[$__rate_interval]))", "compared"), ("sum(rate(tidegate_inference_disagreements_total{$select}[$__rate_interval]))", "disagree")]),
    "On the server",
    ("Published", "Model versions published per day.", "short", 8, [('sum(increase(tidegate_cloud_models_published_total{job="tidegate-cloud"}[1d]))', "versions")]),
    ("Packs", "Bytes published per day that are not part of an earlier version.", "bytes", 8, [('sum(increase(tidegate_cloud_models_pack_bytes_total{job="tidegate-cloud"}[1d]))', "bytes")]),
    # Not increase(): a series first appears with its first rejection, which increase() would miss.
    ("Rejected", "Rejections since the processes started, by reason. See docs/reference/model-reference.md.", "short", 8, [('sum by (reason) (tidegate_cloud_models_refused_total{job="tidegate-cloud"})', "{{reason}}")]),
]


def panels(table):
    x = y = 0
    for number, entry in enumerate(table, 1):
        if isinstance(entry, str):
            y, x = (y + HEIGHT if x else y), 0
            yield {"id": number, "type": "row", "title": entry, "gridPos": {"x": 0, "y": y, "w": 24, "h": 1}, "panels": []}
            y += 1
            continue
        title, description, unit, width, queries = entry
        if x + width > 24:
            x, y = 0, y + HEIGHT
        yield {
            "id": number,
            "type": "timeseries",
            "title": title,
            "description": description,
            "datasource": {"type": "prometheus", "uid": "${datasource}"},
            "gridPos": {"x": x, "y": y, "w": width, "h": HEIGHT},
            "fieldConfig": {"defaults": {"unit": unit, "min": 0, "custom": {"fillOpacity": 8, "showPoints": "never"}}, "overrides": []},
            "options": {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi", "sort": "desc"}},
            "targets": [
                {"refId": chr(ord("A") + i), "expr": query.replace("$select", 'instance=~"$instance"'), "legendFormat": legend}
                for i, (query, legend) in enumerate(queries)
            ],
        }
        x += width


def dashboard(name, title, job, table):
    source = {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus", "hide": 0}
    instance = {
        "name": "instance",
        "label": "Instance",
        "type": "query",
        "datasource": {"type": "prometheus", "uid": "${datasource}"},
        "query": {"query": f'label_values(up{{job="{job}"}}, instance)', "refId": "instance"},
        "refresh": 2,
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }
    return {
        "uid": f"tidegate-{name}",
        "title": title,
        "tags": ["tidegate"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": [source, instance]},
        "panels": list(panels(table)),
    }


where = pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else pathlib.Path(__file__).parent)
for name, title, job, table in [
    ("edge", "Tidegate: gateways", "tidegate-edge", EDGE),
    ("cloud", "Tidegate: cloud", "tidegate-cloud", CLOUD),
    ("models", "Tidegate: models", "tidegate-edge", MODELS),
]:
    text = json.dumps(dashboard(name, title, job, table), indent=1, ensure_ascii=False)
    (where / f"{name}.json").write_text(text + "\n")
