//! Tests what a cloud process reads at startup: the rollout log and the reports, each after its snapshot.

use std::time::Instant;

use serde_json::json;

use super::fake_gateways::{FakeGateway, key_of, report};
use super::site::{document, plan, start_site};
use crate::support::broker::Broker;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use crate::support::{eventually, size};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::report::{GatewayReport, LaneProgress, ReportBody, RunProgress};
use tidegate_pulsar::names;
use tidegate_topics::{OutgoingMessage, Writer};

/// Number of concurrent writers, each of which waits for its receipt.
const WRITERS: usize = 64;

#[tokio::test(flavor = "multi_thread")]
async fn restarted_cloud_reports_caught_up_only_after_reading_whole_rollout_history() {
    let entries: usize = size(2000, 20_000);
    let mut site = start_site("startup", "");
    site.wait_ready(0);
    site.wait_leader();
    site.clouds[0].kill9();
    let cluster = site.cluster();
    let (tasks, topic) = (Tasks::new(), names::rollouts_topic("startup"));
    let reports: Vec<_> =
        (0..5).map(|n| json!({ "gateway": format!("press-{n}"), "number": 4, "verdict": "success" })).collect();
    let author = json!({ "controller": { "term": 1, "name": "x" } });
    let event = json!({ "at_ms": 1, "by": author, "what": { "reported": { "reports": reports } } }).to_string();
    let begun = Instant::now();
    let mut writing = Vec::new();
    for writer_of in 0..WRITERS {
        let (writer, work) = Writer::new(cluster.clone(), topic.clone(), Clock::system(), tasks.stopping().clone());
        tasks.spawn_contained("writer", work);
        let event = event.clone();
        writing.push(async move {
            for _ in (writer_of..entries).step_by(WRITERS) {
                let message =
                    OutgoingMessage { key: "event".into(), properties: Vec::new(), payload: event.clone().into() };
                writer.write(message).await.unwrap();
            }
        });
    }
    futures_util::future::join_all(writing).await;
    println!("{entries} entries of {} bytes written in {:?}", event.len(), begun.elapsed());
    let begun = Instant::now();
    site.clouds[0].restart();
    let log = site.wait(0, "/v1/status", |status| status["control"]["reading"] == false)["control"]["log"].clone();
    let took = begun.elapsed();
    assert!(log.as_u64().unwrap() >= entries as u64, "it says that it has read all: {log} of {entries}");
    println!("started and read {log} entries in {took:?}; {} MB resident", site.clouds[0].resident_bytes() >> 20);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

/// Sends `count` heartbeats of `gateway`. The last one says that it has accepted `count` events.
async fn send_reports(site: &Site, gateway: &str, is_replaced: bool, count: u64) {
    let (tasks, topic) = (Tasks::new(), names::Shard::FIRST.reports_topic(&site.tenant));
    let (writer, work) = Writer::new(site.cluster(), topic, Clock::system(), tasks.stopping().clone());
    tasks.spawn_contained("writer", work);
    for last in 1..=count {
        let what = ReportBody::Present { uptime_s: last, next_s: 600, lanes: vec![], models: vec![], health: None };
        let runs = vec![RunProgress { id: "ab".into(), first: 1, last, after: None, closed: false }];
        let progress = vec![LaneProgress { lane: "telemetry".into(), confirmed: 0, runs, losses: vec![] }];
        let report = GatewayReport { progress, ..report(gateway, &FakeGateway::default(), what) };
        let payload = report.message(Some(&key_of(gateway, is_replaced))).into();
        writer.write(OutgoingMessage { key: gateway.into(), properties: Vec::new(), payload }).await.unwrap();
    }
    tasks.stop(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_from_a_snapshot_shows_what_a_running_process_does() {
    let mut site = start_site("snapshot", "");
    site.register(&["quiet", "replaced", "unset", "busy", "new"]);
    for gateway in ["quiet", "replaced"] {
        send_reports(&site, gateway, false, 3).await;
    }
    // Only a process that saw this report arrive knows its time, because it claims to be from 1970.
    site.wait_ready(0);
    let (tasks, what) = (Tasks::new(), ReportBody::Leaving);
    let topic = names::Shard::FIRST.reports_topic(&site.tenant);
    let (writer, work) = Writer::new(site.cluster(), topic, Clock::set_to(1).0, tasks.stopping().clone());
    tasks.spawn_contained("writer", work);
    let payload = report("unset", &FakeGateway::default(), what).message(Some(&key_of("unset", false))).into();
    writer.write(OutgoingMessage { key: "unset".into(), properties: Vec::new(), payload }).await.unwrap();
    send_reports(&site, "busy", false, 1000).await;
    let file = site.path("cloud-0/cloud-data/reports-0");
    eventually("a snapshot", PATIENCE, || file.exists(), |exists| *exists).await;
    let unset = site.get(0, "/v1/gateways/unset");
    assert!(unset["last_seen_at"].is_string(), "{unset}");

    site.clouds[0].kill9();
    site.add_cloud(CloudOptions::default());
    site.wait_ready(1);
    site.replace_key(1, "replaced");
    site.clouds.pop();
    send_reports(&site, "replaced", true, 1).await;
    send_reports(&site, "new", false, 5).await;
    std::fs::remove_dir_all(site.path("cloud-0/events")).unwrap();
    let restart = |site: &mut Site| {
        site.clouds[0].kill9();
        site.clouds[0].restart();
        site.wait_ready(0);
        for (gateway, uptime_s) in [("quiet", 3), ("busy", 1000), ("replaced", 1), ("new", 5)] {
            assert_eq!(site.get(0, &format!("/v1/gateways/{gateway}"))["uptime_s"], uptime_s, "{gateway}");
        }
        site.wait(0, "/v1/audit?gateway=quiet", |audit| audit["totals"]["waiting"] == 3);
        site.get(0, "/v1/gateways/unset")["last_seen_at"] == unset["last_seen_at"]
    };
    assert!(restart(&mut site));
    site.clouds[0].kill9();
    std::fs::write(&file, "damaged").unwrap();
    assert!(!restart(&mut site));
    tasks.stop(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_of_all_reports_keeps_the_state() {
    let site = start_site("expired", "");
    site.register(&["old", "new"]);
    send_reports(&site, "old", false, 3).await;
    site.wait(0, "/v1/gateways/old", |gateway| gateway["uptime_s"] == 3);
    site.broker.delete_messages("expired/reports/gateways");
    site.broker.unload("expired/reports/gateways");
    send_reports(&site, "new", false, 1).await;
    site.wait(0, "/v1/gateways/new", |gateway| gateway["uptime_s"] == 1);
    assert!(site.clouds[0].log().contains("no longer has the last message"));
    assert_eq!(site.get(0, "/v1/gateways/old")["uptime_s"], 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Pulsar"]
async fn start_from_a_snapshot_survives_the_deletion_of_old_events() {
    let mut site = Site::with_cloud(Broker::shared_pulsar(), "trimmed", CloudOptions::default());
    site.wait_leader();
    (0..400).for_each(|n| site.reserve(&format!("{n:064}")));
    let gateways = Vec::from_iter((0..200).map(|n| format!("{n:064}")));
    let first = site.store(0, &document(1, "max_batch = 11"));
    site.push(0, "running", Some(&first), &json!({ "gateways": gateways }), &plan(&[1, 100], 0));
    site.clouds[0].kill9();
    site.broker.unload("trimmed/rollouts/config");
    site.clouds[0].restart();
    site.wait_leader();
    // Nothing but the snapshot will know the first events. These only fill the next ledger.
    let others = json!({ "gateways": Vec::from_iter((200..400).map(|n| format!("{n:064}"))) });
    for id in (0..40).map(|n| format!("aborted-{n}")) {
        site.push(0, &id, Some(&first), &others, &plan(&[100], 0));
        let (status, answer) = site.request(0, "POST", &format!("/v1/rollouts/{id}/abort"), "{}");
        assert_eq!(status, 200, "{answer:#}");
    }
    let retention =
        || (site.broker.admin("GET", "persistent/trimmed/rollouts/config/retention", ""), site.clouds[0].log());
    eventually("a limit on the log", PATIENCE, retention, |(retention, _)| retention.contains("2048")).await;
    assert_eq!(site.request(0, "POST", "/v1/rollouts/running/pause", "{}").0, 200);
    let view = |site: &Site| {
        let status = site.wait_ready(0);
        json!([status["control"]["log_id"], site.get(0, "/v1/rollouts"), site.get(0, "/v1/gateways?limit=500")])
    };
    let events = site.wait_idle_leader();
    let before = view(&site);
    site.clouds[0].kill9();
    let entries_after_truncation = || {
        site.broker.truncate("trimmed/rollouts/config");
        let stats = site.broker.admin("GET", "persistent/trimmed/rollouts/config/internalStats", "");
        serde_json::from_str::<serde_json::Value>(&stats).unwrap()["numberOfEntries"].as_u64().unwrap()
    };
    eventually("the deletion of the first ledger", PATIENCE, entries_after_truncation, |entries| *entries < events)
        .await;
    site.clouds[0].restart();
    site.wait_leader();
    assert_eq!(view(&site), before);
    assert_eq!(site.get(0, "/v1/status")["control"]["log"], events + 1, "one more event names the new leader");
}
