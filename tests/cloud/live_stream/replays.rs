//! Tests that a replay reads exactly the requested range from Pulsar and leaves nothing behind.

use std::time::Duration;

use serde_json::{Value, json};

use super::subscribers::{site, stream_of};
use crate::broker::provision::config_for;
use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::lane_producer::LaneProducer;
use crate::support::process;
use crate::support::{binary, web};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_topics::{Cluster, OutgoingMessage, PipelinedWriter};

/// Exit code and output of `tidegate broker replay`.
fn replay(cloud: &Cloud, args: &[&str]) -> (i32, String) {
    let args = [&["broker", "replay"], args, &["--config", cloud.config()]].concat();
    let (code, out, errors) = process::run(binary(), &args);
    (code, out + &errors)
}

fn lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {text}"))).collect()
}

/// Sorts events, because a replay reads one partition after another.
fn sorted(mut events: Vec<Value>) -> Vec<Value> {
    events.sort_by_key(|event| (event["gateway"].to_string(), event["seq"].as_u64()));
    events
}

/// Sends events and returns a time after all of them.
async fn send(gateway: &mut LaneProducer, seqs: std::ops::Range<u64>) -> String {
    for seq in seqs {
        for name in ["press-7", "oven"] {
            gateway.send(&stream_of(name), seq).await;
        }
    }
    gateway.flush().await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    let now = Timestamp::from_unix_ms(Clock::system().unix_ms()).to_string();
    tokio::time::sleep(Duration::from_millis(20)).await;
    now
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_returns_exactly_the_events_stored_in_its_time_range() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, mut gateway) = site(&broker, "again", dir.path(), "").await;
    let from = send(&mut gateway, 1..200).await;
    let to = send(&mut gateway, 200..500).await;
    send(&mut gateway, 500..600).await;
    cloud.wait_delivered(2 * 599);

    let (code, text) = replay(&cloud, &["read", "--from", &from, "--to", &to]);
    let stored = cloud.stored("telemetry").into_iter().map(|(_, line)| line);
    let between = stored.filter(|line| (200..500).contains(&line["seq"].as_u64().unwrap())).collect();
    assert_eq!(code, 0, "{text}");
    assert_eq!(sorted(lines(&text)), sorted(between));

    assert_eq!(
        replay(&cloud, &["read", "--count", "--gateway", "oven", "--where", "$.n=250"]).1.split(',').next(),
        Some("1 of 1198 events")
    );

    // Copies in another topic are unchanged and name their origin.
    broker.create_namespace("again/replays");
    broker.create_partitioned_topic("again/replays/copies", 3);
    let (code, text) = replay(&cloud, &["read", "--gateway", "oven", "--to", &from, "--into", "again/replays/copies"]);
    assert!(code == 0 && text.starts_with("copied 199 of 398 events"), "{text}");
    let copies = lines(&replay(&cloud, &["read", "--topic", "again/replays/copies"]).1);
    let seqs: Vec<_> = sorted(copies.clone()).iter().map(|copy| copy["seq"].as_u64().unwrap()).collect();
    assert_eq!(seqs, (1..200).collect::<Vec<_>>());
    assert!(
        copies.iter().all(|copy| copy["gateway"] == "oven" && copy["properties"]["tg_replay"].is_string()),
        "{copies:?}"
    );
    let (code, text) = replay(&cloud, &["read", "--into", "persistent://again/telemetry/telemetry"]);
    assert!(code == 64 && text.contains("duplicates"), "{text}");
    broker.create_partitioned_topic("public/default/not-again", 1);
    for option in ["--into", "--topic"] {
        let (code, text) = replay(&cloud, &["read", option, "public/default/not-again"]);
        assert!(code == 64 && text.contains("outside this server's tenant"), "{option}: {text}");
    }
    assert_eq!(cloud.get("/v1/audit").unwrap()["totals"]["duplicates_removed"], 0);
    nothing_is_left(&broker);
}

/// Asserts that the topic has only the cloud's own subscription.
fn nothing_is_left(broker: &Broker) {
    let stats = broker.admin("GET", "persistent/again/telemetry/telemetry/partitioned-stats", "");
    let stats: Value = serde_json::from_str(&stats).unwrap();
    let subscriptions: Vec<_> = stats["subscriptions"].as_object().unwrap().keys().collect();
    assert_eq!(subscriptions, ["tidegate-cloud"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_replay_can_be_continued() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, mut gateway) = site(&broker, "told", dir.path(), "").await;
    send(&mut gateway, 1..400).await;
    cloud.wait_delivered(2 * 399);
    let url = cloud.url();
    let bearer = cloud.bearer();
    let post = |path: &str, body: Value| {
        let request = web::post(format!("{url}{path}")).header("content-type", "application/json");
        let mut answer = request.header("authorization", &bearer).send(body.to_string()).unwrap();
        (answer.status().as_u16(), answer.body_mut().read_json::<Value>().unwrap())
    };
    let (status, begun) = post("/v1/replays", json!({ "lane": "telemetry", "partition": 1, "rate": 2 }));
    assert_eq!((status, &begun["state"]), (201, &"running".into()), "{begun}");
    let id = begun["id"].as_str().unwrap();
    let path = format!("/v1/replays/{id}");
    cloud.wait_for(&path, |replay| replay["at"].is_string());
    let (code, advice) = replay(&cloud, &["stop", id]);
    let stopped = cloud.get(&path).unwrap();
    let at = stopped["at"].as_str().unwrap();
    assert!(code == 0 && advice.contains(&format!("--partition 1 --from {at}")), "{advice}");

    // The short form, which replays the whole topic.
    let (status, begun) = post("/trigger/consume?topic=telemetry&partition=1", json!({}));
    assert_eq!((status, &begun["target"]), (202, &"count".into()), "{begun}");
    let (first, second) = (path, format!("/v1/replays/{}", begun["id"].as_str().unwrap()));
    let ended = cloud.wait_for(&second, |replay| replay["state"] != "running");
    assert_eq!((&ended["state"], &ended["events"]), (&"done".into(), &200.into()), "{ended}");
    assert_eq!(cloud.wait_for(&first, |replay| replay["state"] != "running")["state"], "stopped");
    assert_eq!(cloud.get("/trigger/consume").unwrap()["items"].as_array().unwrap().len(), 2);

    let read = |range: &[&str]| lines(&replay(&cloud, &[&["read", "--partition", "1"], range].concat()).1);
    let done = read(&["--to", at]);
    let rest = read(&["--from", at]);
    assert!(!rest.is_empty() && Some(done.len() as u64) <= stopped["events"].as_u64(), "{stopped}");
    assert_eq!([done, rest].concat(), read(&[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_into_a_topic_copies_every_event_despite_topic_unloads() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, mut gateway) = site(&broker, "moves", dir.path(), "").await;
    send(&mut gateway, 1..500).await;
    cloud.wait_delivered(2 * 499);
    broker.create_namespace("moves/replays");
    broker.create_partitioned_topic("moves/replays/copies", 1);
    let (code, id) = replay(&cloud, &["read", "--rate", "100", "--into", "moves/replays/copies", "--detach"]);
    assert_eq!(code, 0, "{id}");
    let path = format!("/v1/replays/{}", id.trim());
    for written in [200, 600] {
        cloud.wait_for(&path, |copy| copy["state"] != "running" || copy["events"].as_u64() >= Some(written));
        broker.unload("moves/replays/copies-partition-0");
    }
    let ended = cloud.wait_for(&path, |copy| copy["state"] != "running");
    assert_eq!((&ended["state"], &ended["events"]), (&"done".into(), &998.into()), "{ended}");
    let copies = lines(&replay(&cloud, &["read", "--topic", "moves/replays/copies"]).1);
    // Events that were in flight may be duplicated.
    let mut events: Vec<_> = copies.iter().map(|copy| (copy["gateway"].to_string(), copy["seq"].as_u64())).collect();
    events.sort();
    events.dedup();
    assert_eq!(events.len(), 998);
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_finds_all_events_in_time_range_despite_gateways_with_wrong_clocks() {
    const HOUR_MS: u64 = 3_600_000;
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (cloud, _gateway) = site(&broker, "clocks", dir.path(), "").await;
    let cluster = Cluster::of(&config_for(&broker, "clocks").pulsar).unwrap();
    broker.admin("PUT", "persistent/clocks/telemetry/mixed", "");
    let topic = "persistent://clocks/telemetry/mixed";
    let mut writer = PipelinedWriter::open(&cluster, topic).await.unwrap();
    // Gateways with a wrong clock deliver their backlog between the events of a healthy one.
    let now = Clock::system().unix_ms_or_zero();
    for (published_ms, events) in [(now, 100), (now - HOUR_MS, 5400), (now, 50), (now + HOUR_MS, 5100), (now, 50)] {
        let message = OutgoingMessage { key: "dev-1".into(), properties: Vec::new(), payload: "1".into() };
        for _ in 0..events {
            writer.write(published_ms, &message).await.unwrap();
        }
    }
    writer.wait_until_confirmed().await.unwrap();

    let [from, to] = [now - 60_000, now + 60_000].map(|ms| Timestamp::from_unix_ms(ms.cast_signed()).to_string());
    let count = |range: &[&str]| replay(&cloud, &[&["read", "--topic", topic], range].concat()).1.lines().count();
    let counts = [count(&["--from", &from]), count(&["--to", &to]), count(&["--from", &from, "--to", &to])];
    assert_eq!(counts, [200 + 5100, 200 + 5400, 200]);
}
