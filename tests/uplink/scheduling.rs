//! Tests scheduling on a slow link: alarms overtake a backlog, the backlog keeps its share, and rate limits hold on the
//! wire.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::support::broker::{Broker, Options};
use crate::support::process::Tidegate;
use crate::support::setup;
use crate::support::uplink::{InProcessUplink, config, event};
use crate::support::{binary, web};
use tidegate_common::event::Event;
use tidegate_config::edge::{Compression, Lane};

/// 1 Mbit/s.
const LINK: u64 = 125_000;

/// Maximum queuing delay of the link; a modem's is at least as long. Without scheduling, every alarm would wait this
/// long.
const QUEUE: Duration = Duration::from_secs(5);

/// Source of unique alarm IDs, because duplicates would not be stored.
static ALARMS: AtomicU64 = AtomicU64::new(1_000_000_000);

/// Confirmed events of a lane.
fn confirmed(edge: &InProcessUplink, lane: &str) -> u64 {
    edge.outbox.status().iter().find(|l| l.lane == lane).unwrap().confirmed
}

/// Bytes given to the connections of a lane.
fn sent(edge: &InProcessUplink, lane: &str) -> u64 {
    let start = format!("tidegate_uplink_sent_bytes_total{{lane=\"{lane}\"}} ");
    let text = edge.metrics.text().unwrap();
    text.lines().find_map(|line| line.strip_prefix(&start)).map_or(0, |n| n.parse().unwrap())
}

/// Appends `n` alarms per interval `every` for `during`. Returns each alarm's latency from append to Pulsar's receipt.
async fn alarms(edge: &InProcessUplink, n: u64, every: Duration, during: Duration) -> Vec<Duration> {
    let writer = edge.outbox.writer("alarms").unwrap();
    let (begun, mut waiting, mut took, mut due) = (Instant::now(), VecDeque::new(), Vec::new(), Instant::now());
    while begun.elapsed() < during {
        if Instant::now() >= due {
            due += every;
            let alarm = |_| event(ALARMS.fetch_add(1, Ordering::Relaxed), 5, 100);
            let events = (0..n).map(|i| Event { ty: "fire.alarm".to_owned(), ..alarm(i) }).collect();
            waiting.push_back((writer.append(events).await.unwrap().last, Instant::now()));
        }
        let through = confirmed(edge, "alarms");
        while waiting.front().is_some_and(|(last, _)| *last <= through) {
            took.push(waiting.pop_front().unwrap().1.elapsed());
        }
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    took.extend(waiting.iter().map(|(_, since)| since.elapsed()));
    took.sort_unstable();
    took
}

/// Measures until one window meets the expectation. A stalled process spoils one window; a wrong scheduler spoils all.
async fn in_some_window(expectation: &str, mut measure: impl AsyncFnMut() -> bool) {
    const WINDOWS_MAX: usize = 3;
    for _ in 0..WINDOWS_MAX {
        if measure().await {
            return;
        }
    }
    panic!("in none of {WINDOWS_MAX} windows: {expectation}");
}

#[tokio::test(flavor = "multi_thread")]
async fn uplink_sends_alarms_ahead_of_backlog_on_bandwidth_limited_connection() {
    let broker = Broker::start_with(Options { proxied: true, ..Options::default() });
    broker.create_namespace("slow/telemetry");
    for (lane, partitions) in [("alarms", 1), ("telemetry", 4)] {
        broker.create_partitioned_topic(&format!("slow/telemetry/{lane}"), partitions);
    }
    let mut config = config(&broker.service_url(), "slow");
    let alarm = Lane { name: "alarms".into(), types: vec!["*.alarm".into()], priority: 1, ..Lane::default() };
    config.lanes.insert(0, alarm);
    config.uplink.compression = Compression::None;
    let url = std::mem::take(&mut config.uplink.pulsar);
    let mut edge = InProcessUplink::start(config.clone());
    edge.append(50_000, 50, 200).await;
    config.uplink.pulsar = url;

    // On a link that is fast, with a limit that is set and changed while events flow.
    config.uplink.max_rate = Some(8 * LINK);
    edge.connect(&config);
    tokio::time::sleep(Duration::from_secs(2)).await;
    config.uplink.max_rate = Some(2 * LINK);
    edge.change(&config);
    tokio::time::sleep(Duration::from_secs(2)).await;
    in_some_window("the limit is used and alarms are fast", async || {
        let (begun, before) = (Instant::now(), broker.proxy().forwarded());
        let took = alarms(&edge, 1, Duration::from_millis(100), Duration::from_secs(8)).await;
        let rate = (broker.proxy().forwarded() - before) as f64 / begun.elapsed().as_secs_f64();
        let (slowest, kept) = (took.last().unwrap(), rate / (2 * LINK) as f64);
        println!("limited to 2 Mbit/s: {kept:.3} of it used, {} alarms within {slowest:?}", took.len());
        assert!(kept < 1.03, "{kept} of the limit");
        // A lane must recheck its allowance before sending, or a fifth to a third of the limit goes unused.
        kept >= 0.9 && *slowest < Duration::from_secs(1)
    })
    .await;
    edge.disconnect().await;

    // A slow link without a configured rate.
    config.uplink.max_rate = None;
    broker.proxy().share_line(LINK, QUEUE);
    edge.connect(&config);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let seconds = 8;
    in_some_window("alarms are fast and the backlog has the rest of the link", async || {
        let before = sent(&edge, "telemetry");
        let took = alarms(&edge, 1, Duration::from_millis(100), Duration::from_secs(seconds)).await;
        let share = (sent(&edge, "telemetry") - before) as f64 / (seconds * LINK) as f64;
        let (p50, p99) = (took[took.len() / 2], took[took.len() * 99 / 100]);
        println!("slow link: {} alarms, p50 {p50:?}, p99 {p99:?}; backlog {share:.2} of it", took.len());
        p99 < Duration::from_secs(2) && share > 0.8
    })
    .await;

    // More alarms than the link carries.
    in_some_window("the backlog keeps its share", async || {
        let before = sent(&edge, "telemetry");
        alarms(&edge, 50, Duration::from_millis(100), Duration::from_secs(6)).await;
        let share = (sent(&edge, "telemetry") - before) as f64 / (6 * LINK) as f64;
        println!("flooded with alarms: backlog {share:.2} of the link");
        (0.25..0.6).contains(&share)
    })
    .await;
    edge.disconnect().await;
}

/// Checks the drain time that `/v1/status` predicts under steady conditions.
#[test]
fn backlog_drains_within_its_predicted_time() {
    const EVENTS: u64 = 16_000;
    let (binary, dir, broker) = (binary(), tempfile::tempdir().unwrap(), Broker::shared());
    setup::provision(binary, dir.path(), &broker, 4);
    let with_uplink = setup::edge_toml(dir.path(), &broker);
    let mut edge = Tidegate::start(binary, "edge", dir.path(), with_uplink.split("[uplink]").next().unwrap());
    edge.wait_ready(Duration::from_secs(30));
    for first in (0..EVENTS).step_by(1000) {
        let event = |n: u64| {
            serde_json::json!({
                "specversion": "1.0", "id": n.to_string(), "source": "/told", "type": "reading",
                "subject": format!("device-{}", n % 97), "data": "x".repeat(300),
            })
        };
        let events: Vec<_> = (first..first + 1000).map(event).collect();
        let request = web::post(format!("{}/v1/events", edge.url()));
        let request = request.header("content-type", "application/cloudevents-batch+json");
        request.send(serde_json::Value::from(events).to_string()).unwrap();
    }
    edge.terminate(Duration::from_secs(30));
    let limited = format!("{with_uplink}max_rate = \"2Mbit/s\"\ncompression = \"none\"\n");
    let mut edge = Tidegate::start(binary, "edge", dir.path(), &limited);
    edge.wait_ready(Duration::from_secs(30));
    std::thread::sleep(Duration::from_secs(18));
    let (status, since) = (edge.get("/v1/status").unwrap(), Instant::now());
    let told = status["lanes"][0]["drained_in_seconds"].as_f64().unwrap();
    edge.wait_drained(Duration::from_secs(120));
    let took = since.elapsed().as_secs_f64();
    println!("told to be gone in {told} s, gone after {took:.1} s");
    assert!(told > 8.0 && (0.8 * told..1.2 * told).contains(&took), "told {told} s, took {took:.1} s: {status:#}");
}
