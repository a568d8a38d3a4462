//! Measures how fast the cloud stores a Pulsar backlog.
//!
//! The file sink is compared with Pulsar's official Go client, which only receives the events. The PostgreSQL sink is
//! compared with a plain client that inserts batches of the same size.
//!
//! `scripts/bench.sh cloud -- [--events 1000000] [--bytes 256] [--rows 200000]` builds the client and runs this
//! benchmark.

#![allow(clippy::unwrap_used)] // benchmarks fail by panicking

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use tidegate_support::broker::Broker;
use tidegate_support::cloud::Cloud;
use tidegate_support::lane_producer::PARTITIONS;
use tidegate_support::postgres::Postgres;
use tidegate_support::uplink::{InProcessUplink, config};

const DEVICES: u64 = 50;

/// Batch sizes, with the rates claimed in the reports that this project started from. The last size is the default.
const REPORTED: [(u64, f64); 3] = [(100, 2_200.0), (500, 4_100.0), (5000, 4_100.0)];

fn main() {
    let client = std::env::var("TIDEGATE_BENCH_CLIENT")
        .expect("TIDEGATE_BENCH_CLIENT: scripts/bench.sh builds it and sets this");
    let (events, bytes, rows) =
        (argument("--events", 1_000_000), argument("--bytes", 256), argument("--rows", 200_000));
    let (broker, dir) = (Broker::pulsar(), tempfile::tempdir().unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for (tenant, events) in [("files", events), ("rows", rows)] {
        broker.create_namespace(&format!("{tenant}/telemetry"));
        broker.create_partitioned_topic(&format!("{tenant}/telemetry/telemetry"), PARTITIONS);
        runtime.block_on(fill(&broker, tenant, events, bytes));
    }
    for round in 1..=3 {
        let ours = into_files(&broker, &dir.path().join(round.to_string()), round, events);
        let theirs = received(&client, &broker, events);
        println!(
            "{events} events of {bytes} B, round {round}: into files {ours:.0} events/s, received by the official client {theirs:.0} \
             events/s, ratio {:.2}",
            ours / theirs
        );
    }
    let database = Postgres::start_with("fsync=on");
    for (batch, reported) in REPORTED {
        let ours = into_rows(&broker, &dir.path().join(format!("rows-{batch}")), &database, batch, rows);
        let plain = runtime.block_on(inserted(&database, batch, rows, bytes));
        println!(
            "{rows} rows in batches of {batch}: {ours:.0} rows/s, a client that inserts {plain:.0} rows/s, ratio {:.2}; {:.1} times the \
             {reported:.0} of the report",
            ours / plain,
            ours / reported
        );
    }
}

fn argument(name: &str, default: u64) -> u64 {
    let mut arguments = std::env::args().skip_while(|a| a != name);
    arguments.next();
    arguments.next().map_or(default, |v| v.parse().unwrap_or_else(|_| panic!("{name} {v}: not a number")))
}

/// Fills the topic through a real uplink, so that batches and properties are realistic.
async fn fill(broker: &Broker, tenant: &str, events: u64, bytes: u64) {
    let mut edge = InProcessUplink::start(config(&broker.service_url(), tenant));
    edge.append(events, DEVICES, bytes as usize).await;
    while edge.confirmed() < events {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    edge.disconnect().await;
}

/// Returns stored events per second, measured from the first poll that finds any.
fn stored_per_s(cloud: &mut Cloud, events: u64) -> f64 {
    let delivered = |cloud: &Cloud| cloud.get("/v1/audit")?["totals"]["delivered"].as_u64();
    let mut first = None;
    loop {
        let now = delivered(cloud).unwrap_or(0);
        let (since, before) = *first.get_or_insert_with(|| (Instant::now(), now));
        if before == 0 {
            first = None;
        } else if now == events {
            return (now - before) as f64 / since.elapsed().as_secs_f64();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Measures the file sink with its default settings.
fn into_files(broker: &Broker, dir: &Path, round: u64, events: u64) -> f64 {
    let pulsar = format!("service = \"{}\"\nsubscription = \"round-{round}\"", broker.service_url());
    let sink = format!("\n[[sink]]\nkind = \"files\"\ndir = {:?}\n", dir.join("events"));
    std::fs::create_dir(dir).unwrap();
    let mut cloud = Cloud::start_at(&pulsar, "files", &["telemetry"], dir, &sink);
    let rate = stored_per_s(&mut cloud, events);
    cloud.stop();
    rate
}

/// Measures the baseline: a client that receives events and discards them.
fn received(client: &str, broker: &Broker, events: u64) -> f64 {
    let out = Command::new(client)
        .args(["-service", &broker.service_url(), "-topic", "persistent://files/telemetry/telemetry", "-read"])
        .args(["-events", &events.to_string()])
        .output()
        .unwrap();
    let said: serde_json::Value = serde_json::from_slice(&out.stdout)
        .unwrap_or_else(|e| panic!("the official client: {e}: {}", String::from_utf8_lossy(&out.stderr)));
    said["events_per_s"].as_f64().unwrap()
}

fn into_rows(broker: &Broker, dir: &Path, database: &Postgres, batch: u64, rows: u64) -> f64 {
    let pulsar = format!("service = \"{}\"", broker.service_url());
    let url = database.sink().replace("/tidegate\"", "/tidegate?sslmode=disable\""); // as the plain client
    let sink = format!("{url}name = \"b{batch}\"\ntable = \"b{batch}\"\nbatch = {batch}\n");
    std::fs::create_dir(dir).unwrap();
    let mut cloud = Cloud::start_at(&pulsar, "rows", &["telemetry"], dir, &sink);
    let rate = stored_per_s(&mut cloud, rows);
    cloud.stop();
    rate
}

/// Measures the baseline: inserting ready-made rows into an identical table, without a broker or checkpoint.
async fn inserted(database: &Postgres, batch: u64, rows: u64, bytes: u64) -> f64 {
    let (client, connection) = tokio_postgres::connect(&database.url(), tokio_postgres::NoTls).await.unwrap();
    let insert = async {
        client.batch_execute(&format!("create table plain{batch} (like b{batch} including all)")).await.unwrap();
        let begun = Instant::now();
        for first in (0..rows).step_by(batch as usize) {
            let values = (first..first + batch).map(|seq| {
                let text = "x".repeat(bytes.saturating_sub(20) as usize);
                let device = seq % DEVICES;
                format!(
                    "('press-1','00ff00ff00ff00ff','telemetry',{seq},'dev-{device}','reading','2026-01-31T12:00:00Z','e-{seq}',\
                     'urn:test','{{\"n\":{seq},\"x\":\"{text}\"}}')"
                )
            });
            let values = values.collect::<Vec<_>>().join(",");
            let columns = "gateway, run, lane, seq, device, type, time, id, source, data";
            client.batch_execute(&format!("insert into plain{batch} ({columns}) values {values}")).await.unwrap();
        }
        rows as f64 / begun.elapsed().as_secs_f64()
    };
    tokio::select! {
        rate = insert => rate,
        ended = connection => panic!("the connection ended: {ended:?}"),
    }
}
