//! Compares the uplink's drain rate, latency and CPU time with a plain producer of the official Go client. Both send
//! the same events to the same broker, in alternating runs.
//!
//! `scripts/bench.sh drain -- [--events 1000000] [--bytes 256] [--devices 10000] [--pairs 3]` builds the client and runs
//! this benchmark. Each pair also has a run of a gateway that tags its batches, as one that has joined does.

#[path = "compare/builds.rs"]
mod builds;

use std::collections::VecDeque;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use tidegate_config::joined::{self, Joined};
use tidegate_support::broker::Broker;
use tidegate_support::process::Tidegate;
use tidegate_support::resource_usage::Usage;
use tidegate_support::setup;
use tidegate_support::uplink::{InProcessUplink, config, event};

const BATCH: u64 = 1000;
const SENDERS: u64 = 4;

/// Room for 2 M events of 1 KB.
const ROOM: &str = "[outbox]\nmax_bytes = \"8GiB\"\n";

/// Events per second while latencies are measured, and for how many seconds.
const RATE: u64 = 1000;
const SECONDS: u64 = 10;

/// Size of the backlog that both senders drain.
#[derive(Clone, Copy)]
struct Backlog {
    events: u64,
    bytes: u64,
    devices: u64,
}

/// Result of draining a backlog.
struct DrainResult {
    events_per_s: f64,
    /// The sender's CPU time per event.
    cpu_us: f64,
}

fn main() {
    let backlog = Backlog {
        events: argument("--events", 1_000_000),
        bytes: argument("--bytes", 256),
        devices: argument("--devices", 10_000),
    };
    let client = std::env::var("TIDEGATE_BENCH_CLIENT")
        .expect("TIDEGATE_BENCH_CLIENT: scripts/bench.sh builds it and sets this");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let broker = Broker::pulsar();
    setup::provision_lanes(&builds::current(), dir.path(), &broker, &["telemetry", "official"], 1);
    let [mut ours, mut tagged, mut before, mut theirs] = [(); 4].map(|()| Vec::new());
    for _ in 0..argument("--pairs", 3) {
        ours.push(drain(&builds::current(), &broker, backlog, false));
        tagged.push(drain(&builds::current(), &broker, backlog, true));
        before.extend(builds::before().map(|program| drain(&program, &broker, backlog, false)));
        theirs.push(official(&client, &broker, backlog));
    }
    row("drain with tags against without: events/s", 0, &tagged, &ours, |result| result.events_per_s);
    row("the same, CPU per event, µs", 2, &tagged, &ours, |result| result.cpu_us);
    for (name, others) in [("before", before), ("the official Go client", theirs)] {
        if !others.is_empty() {
            let what = format!("drain of {} events of {} B against {name}: events/s", backlog.events, backlog.bytes);
            row(&what, 0, &ours, &others, |result| result.events_per_s);
            row("the same, CPU per event, µs", 2, &ours, &others, |result| result.cpu_us);
        }
    }
    let ours = latency(&broker);
    let theirs = ["1ms", "0"].map(|delay| official_latency(&client, &broker, delay));
    println!(
        "from the sender to the receipt at {RATE} events/s, mean: tidegate {ours:.2} ms (from the answer to the device), official client \
         {:.2} ms, without batches {:.2} ms, ratio to the better {:.2}",
        theirs[0],
        theirs[1],
        ours / theirs[0].min(theirs[1])
    );
}

/// Prints a Markdown table row with both medians and the median ratio of the pairs.
fn row(what: &str, decimals: usize, ours: &[DrainResult], others: &[DrainResult], value: fn(&DrainResult) -> f64) {
    let median = |mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    let ratio = median(ours.iter().zip(others).map(|(ours, other)| value(ours) / value(other)).collect());
    let [ours, others] = [ours, others].map(|results| median(results.iter().map(value).collect()));
    println!("| {what} | {ours:.decimals$} | {others:.decimals$} | {ratio:.2} |");
}

fn argument(name: &str, default: u64) -> u64 {
    let mut arguments = std::env::args().skip_while(|a| a != name);
    arguments.next();
    arguments.next().map_or(default, |v| v.parse().unwrap_or_else(|_| panic!("{name} {v}: not a number")))
}

/// Fills an outbox without an uplink, starts the edge again with one, and times until all is confirmed.
fn drain(program: &Path, broker: &Broker, backlog: Backlog, is_tagged: bool) -> DrainResult {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    let gateway = format!("[gateway]\nid = \"bench\"\ndata_dir = {:?}\n{ROOM}", dir.join("data"));
    let mut edge = Tidegate::start(program, "edge", dir, &gateway);
    edge.wait_ready(Duration::from_secs(30));
    fill(&edge.url(), backlog);
    assert_eq!(edge.backlog(), Some(backlog.events));
    edge.terminate(Duration::from_secs(30));
    if is_tagged {
        // Only the settings of a membership file, so the gateway contacts no cloud.
        let tag_secrets = [("bench".to_owned(), "07".repeat(32))].into();
        let settings = Joined { gateway: "bench".to_owned(), is_admitted: true, tag_secrets, ..Joined::default() };
        let content = serde_json::json!({ "settings": settings });
        joined::FORMAT.write(&dir.join("data").join(joined::FILES[0]), &content).expect("the membership file");
    }
    let with_uplink = setup::edge_toml_in(&dir.join("data"), "bench", broker) + ROOM;
    let mut edge = Tidegate::start(program, "edge", dir, &with_uplink);
    edge.wait_ready(Duration::from_secs(30));
    let start = Instant::now();
    edge.wait_drained(Duration::from_secs(300));
    let events = backlog.events as f64;
    let drained = DrainResult {
        events_per_s: events / start.elapsed().as_secs_f64(),
        // Includes the process's startup.
        cpu_us: Usage::of(edge.pid().expect("it runs")).cpu_s * 1e6 / events,
    };
    edge.terminate(Duration::from_secs(30));
    drained
}

fn fill(url: &str, backlog: Backlog) {
    let data = "x".repeat(usize::try_from(backlog.bytes - 2).expect("size"));
    std::thread::scope(|scope| {
        for sender in 0..SENDERS {
            let data = &data;
            scope.spawn(move || {
                let agent = ureq::Agent::new_with_defaults();
                for batch in (sender..backlog.events / BATCH).step_by(SENDERS as usize) {
                    let body: Vec<String> = (0..BATCH)
                        .map(|i| {
                            let n = batch * BATCH + i;
                            let device = format!("device-{:03}", n % backlog.devices);
                            format!(
                                r#"{{"specversion":"1.0","id":"{device}-{n}","source":"/devices/{device}","type":"reading","subject":"{device}","datacontenttype":"application/json","data":"{data}"}}"#
                            )
                        })
                        .collect();
                    agent
                        .post(format!("{url}/v1/events"))
                        .header("content-type", "application/cloudevents-batch+json")
                        .send(format!("[{}]", body.join(",")))
                        .expect("the edge takes the batch");
                }
            });
        }
    });
}

/// Runs the official client and returns the figures that it prints.
fn ask_official(client: &str, broker: &Broker, arguments: &[&str]) -> serde_json::Value {
    let out = Command::new(client)
        .args(["-service", &broker.service_url(), "-topic", "persistent://tidegate/telemetry/official"])
        .args(arguments)
        .output()
        .expect("run the official client");
    serde_json::from_slice(&out.stdout)
        .unwrap_or_else(|e| panic!("the official client: {e}: {}", String::from_utf8_lossy(&out.stderr)))
}

fn official(client: &str, broker: &Broker, backlog: Backlog) -> DrainResult {
    let [events, bytes, devices] = [backlog.events, backlog.bytes, backlog.devices].map(|n| n.to_string());
    let said = ask_official(client, broker, &["-events", &events, "-bytes", &bytes, "-devices", &devices]);
    let number = |name: &str| said[name].as_f64().expect(name);
    DrainResult { events_per_s: number("events_per_s"), cpu_us: number("cpu_us") }
}

/// Mean time from a call of its `SendAsync` to the receipt, in ms.
fn official_latency(client: &str, broker: &Broker, delay: &str) -> f64 {
    let [events, rate] = [RATE * SECONDS, RATE].map(|n| n.to_string());
    let said = ask_official(client, broker, &["-events", &events, "-rate", &rate, "-delay", delay]);
    said["latency_ms"].as_f64().expect("latency_ms")
}

/// Returns the mean time from the outbox's acknowledgment to Pulsar's receipt, in ms.
fn latency(broker: &Broker) -> f64 {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let edge = runtime.block_on(async { InProcessUplink::start(config(&broker.service_url(), "tidegate")) });
    let ended = AtomicBool::new(false);
    let (acknowledged, waiting) = channel();
    std::thread::scope(|scope| {
        let (edge, ended) = (&edge, &ended);
        let looking = scope.spawn(move || receipts(edge, &waiting, ended));
        runtime.block_on(async {
            let writer = edge.outbox.writer("telemetry").expect("the lane");
            let mut every = tokio::time::interval(Duration::from_secs(1) / u32::try_from(RATE).expect("a rate"));
            let mut appending = FuturesUnordered::new();
            let mut appended = 0;
            while appended < RATE * SECONDS {
                tokio::select! {
                    biased;
                    _ = every.tick() => {
                        appending.push(writer.append(vec![event(appended, 50, 256)]));
                        appended += 1;
                    }
                    Some(durable) = appending.next() => {
                        let last = durable.expect("it is stored").last;
                        acknowledged.send((last, Instant::now())).expect("somebody looks");
                    }
                }
            }
            while let Some(durable) = appending.next().await {
                acknowledged.send((durable.expect("it is stored").last, Instant::now())).expect("somebody looks");
            }
            while edge.confirmed() < RATE * SECONDS {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            // Let the poller see the last receipt.
            tokio::time::sleep(Duration::from_millis(10)).await;
            edge.disconnect().await;
        });
        ended.store(true, Ordering::Relaxed);
        looking.join().expect("it looks to the end")
    })
}

/// Polls the confirmed count every 0.1 ms and returns the mean time to a receipt, in ms.
fn receipts(edge: &InProcessUplink, acknowledged: &Receiver<(u64, Instant)>, ended: &AtomicBool) -> f64 {
    let receipts = edge.uplink.acknowledged("telemetry");
    let (mut waiting, mut times) = (VecDeque::new(), Vec::new());
    while !ended.load(Ordering::Relaxed) {
        // The topic has one partition: receipts come in order. (The outbox learns of them some ms later.)
        let through = receipts.events();
        let now = Instant::now();
        waiting.extend(acknowledged.try_iter());
        while waiting.front().is_some_and(|(last, _)| *last <= through) {
            let (_, since): (u64, Instant) = waiting.pop_front().expect("there is one");
            times.push(now.saturating_duration_since(since).as_secs_f64() * 1e3);
        }
        std::thread::sleep(Duration::from_micros(100));
    }
    // Skip the first second, which includes connecting.
    let times = &times[RATE as usize..];
    times.iter().sum::<f64>() / times.len() as f64
}
