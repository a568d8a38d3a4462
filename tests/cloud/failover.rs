//! Tests cloud processes that share a lane, while they, the database and the broker are killed. Each accepted event must
//! be in the database once.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::live_stream::client::Listener;
use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, NO_HISTORY, files_in};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::ports::free_port;
use crate::support::postgres::Postgres;
use crate::support::process::{Running, Tidegate, run};
use crate::support::random::Random;
use crate::support::{binary, web};
use crate::support::{eventually, setup, size, wait_for_count};
use tidegate_pulsar::murmur;

/// Events in one request.
const BATCH: u64 = 1000;

fn stored_by(cloud: &Cloud) -> f64 {
    let metrics = web::get(cloud.url() + "/metrics").call().unwrap().body_mut().read_to_string().unwrap();
    let line = metrics
        .lines()
        .find(|line| line.starts_with("tidegate_cloud_stored_total{lane=\"telemetry\",sink=\"postgres\"}"));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap()
}

/// Waits until each of `clouds` stores an equal share of the partitions.
fn wait_until_shared(clouds: &mut [Cloud]) {
    let elsewhere = PARTITIONS as usize - PARTITIONS as usize / clouds.len();
    for cloud in clouds {
        cloud.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["elsewhere"] == elsewhere);
    }
}

/// Starts one gateway for each partition.
fn start_gateways(dir: &Path, broker: &Broker) -> Vec<Tidegate> {
    let start = |partition| {
        let mut names = (0..100).map(|n| format!("gw-{n}"));
        let name = names.find(|name| murmur::java(name.as_bytes()) % PARTITIONS == partition).unwrap();
        let gateway_dir = dir.join(&name);
        let mut edge = Tidegate::start(
            binary(),
            "edge",
            &gateway_dir,
            &setup::edge_toml_in(&gateway_dir.join("data"), &name, broker),
        );
        edge.wait_ready(Duration::from_secs(60));
        edge
    };
    (0..PARTITIONS).map(start).collect()
}

/// Posts the events with these numbers to a gateway, retrying until each is accepted.
fn post(url: &str, numbers: Range<u64>) {
    let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
    for from in numbers.clone().step_by(BATCH as usize) {
        let event = |n: u64| {
            json!({
                "specversion": "1.0", "id": n.to_string(), "source": "/pair", "type": "reading",
                "subject": format!("device-{}", n % 97), "data": { "n": n },
            })
        };
        let body = Value::Array((from..numbers.end.min(from + BATCH)).map(event).collect()).to_string();
        let is_taken = || {
            let request = agent.post(format!("{url}/v1/events"));
            let answer = request.header("content-type", "application/cloudevents-batch+json").send(&body);
            answer.is_ok_and(|answer| answer.status() == 202)
        };
        while !is_taken() {
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Causes one kind of fault, and leaves all processes running.
fn disturb(kind: u64, cloud: &mut Cloud, broker: &Broker, database: &mut Postgres, away: Duration) {
    match kind {
        0 => {
            database.crash();
            database.restart();
        }
        1 => {
            broker.kill9();
            broker.restart();
        }
        // The process is paused, as in a VM migration, and loses its partitions when the broker restarts.
        2 => {
            cloud.signal("STOP");
            broker.kill9();
            broker.restart();
            std::thread::sleep(Duration::from_secs(3) + away);
            cloud.signal("CONT");
        }
        _ => {
            if kind == 3 {
                cloud.stop()
            } else {
                cloud.kill9()
            }
            std::thread::sleep(away);
            cloud.restart();
            cloud.wait_for("/v1/status", Value::is_object);
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn four_cloud_processes_share_a_lane_and_store_each_event_once_across_faults() {
    let faults = size(5, 30);
    let portion = size(12_000_u64, 500_000).div_ceil(4 * (faults + 1));
    let (events, mut random, dir) =
        (4 * portion * (faults + 1), Random::from_environment(), tempfile::tempdir().unwrap());
    let (broker, mut database) = (Broker::start(), Postgres::start());
    setup::provision(binary(), dir.path(), &broker, PARTITIONS);
    let sink = database.sink() + NO_HISTORY;
    let mut clouds = ["a", "b", "c", "d"]
        .map(|name| Cloud::start_second(&broker, "tidegate", &["telemetry"], &dir.path().join(name), &sink));
    let gateways = start_gateways(dir.path(), &broker);
    let urls: Vec<_> = gateways.iter().map(Tidegate::url).collect();
    wait_until_shared(&mut clouds);
    let begun = Instant::now();
    for round in 0..=faults {
        std::thread::scope(|scope| {
            for (n, url) in (4 * round..).zip(&urls) {
                scope.spawn(move || post(url, n * portion..(n + 1) * portion));
            }
            std::thread::sleep(Duration::from_millis(random.below(1000)));
            // Every kind of fault once, then random ones.
            let kind = if round <= 5 { round.checked_sub(1) } else { Some(random.below(12)) };
            let (cloud, away) = (&mut clouds[random.below(4) as usize], Duration::from_millis(random.below(2500)));
            kind.into_iter().for_each(|kind| disturb(kind, cloud, &broker, &mut database, away));
        });
        if round == 0 {
            for cloud in &mut clouds {
                cloud.wait_delivered(4 * portion as usize);
                wait_for_count("stored events", portion - 1, || stored_by(cloud) as u64);
            }
            assert_eq!(clouds.each_ref().map(stored_by), [portion as f64; 4]);
        }
    }
    let count = || database.sql("select count(*) from events").parse::<u64>().unwrap();
    let end = Instant::now() + Duration::from_secs(180 + events / 2000);
    while count() < events {
        assert!(Instant::now() < end, "{} of {events} rows\n{:#?}", count(), clouds.each_ref().map(Cloud::log));
        std::thread::sleep(Duration::from_millis(500 + events / 2000));
    }
    println!("{events} events and {faults} faults in {:?}", begun.elapsed());

    let whole = "select count(*), count(distinct (data->>'n')::bigint), min(seq), max(seq) from events";
    assert_eq!(database.sql(whole), format!("{events}|{events}|1|{}", events / 4));
    assert_eq!(database.sql("select count(*) from events_rejected"), "0");
    for cloud in &mut clouds {
        let audit = cloud.wait_delivered(usize::try_from(events).unwrap());
        let totals = &audit["totals"];
        let found = ["acknowledged", "missing", "reported_lost", "order_violations"].map(|key| totals[key].as_u64());
        assert_eq!(found, [Some(events), Some(0), Some(0), Some(0)], "{audit:#}");
        cloud.wait_for("/v1/audit", |audit| audit["problems"][0].is_null());
        assert_eq!(run(binary(), &["audit", "--cloud", &cloud.url()]).0, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn either_process_has_the_whole_audit_and_live_stream_of_a_stream_in_all_partitions() {
    const STREAM: &str = "press-1.00ff00ff00ff00ff.telemetry";
    let (broker, database, dir) = (Broker::shared(), Postgres::start(), tempfile::tempdir().unwrap());
    broker.create_namespace("spread/telemetry");
    broker.create_partitioned_topic("spread/telemetry/telemetry", PARTITIONS);
    let sink = database.sink() + "commit_after = \"20ms\"\n" + NO_HISTORY;
    let mut clouds =
        ["a", "b"].map(|name| Cloud::start_second(&broker, "spread", &["telemetry"], &dir.path().join(name), &sink));
    wait_until_shared(&mut clouds);
    let mut listener = Listener::connect(clouds[0].address(), "/v1/stream", 0).await;
    let (hear, numbers) = std::sync::mpsc::channel();
    tokio::spawn(async move {
        while let Some(message) = listener.next().await {
            let _ = hear.send(message["data"]["seq"].as_u64());
        }
    });
    let mut gateway = LaneProducer::connect(&broker, "spread", "telemetry").await;
    // Event 1 is left out. The listener misses the other process's events until its own has begun to read them.
    let (mut last, mut heard) = (1, BTreeSet::new());
    while last < 200 || heard.len() < PARTITIONS as usize {
        last += 1;
        assert!(last < 5000, "heard only partitions {heard:?}");
        gateway.send(STREAM, last).await;
        gateway.flush().await;
        tokio::time::sleep(Duration::from_millis(10)).await;
        heard.extend(numbers.try_iter().flatten().map(|seq| seq % u64::from(PARTITIONS)));
    }
    for cloud in &mut clouds {
        assert_eq!(cloud.wait_delivered(last as usize - 1)["totals"]["missing"], 1);
    }
    assert_eq!(database.sql("select count(*) from events"), (last - 1).to_string());
    let accept = ["audit", "press-1", "--accept", "--reason", "test", "--config", clouds[1].config()];
    let (code, out, error) = run(binary(), &accept);
    assert_eq!(code, 0, "{out}{error}");
    clouds[0].wait_for("/v1/audit", |audit| audit["totals"]["accepted"] == 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn process_of_another_cluster_stands_by_for_the_same_table() {
    let (brokers, database, dir) =
        ([Broker::embedded(), Broker::embedded()], Postgres::start(), tempfile::tempdir().unwrap());
    let start = |n: usize| {
        brokers[n].create_namespace("twin/telemetry");
        brokers[n].create_partitioned_topic("twin/telemetry/telemetry", PARTITIONS);
        let cloud_dir = dir.path().join(n.to_string());
        let mut cloud =
            Cloud::start_second(&brokers[n], "twin", &["telemetry"], &cloud_dir, &(database.sink() + NO_HISTORY));
        cloud.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["standby"] == (n == 1));
        cloud
    };
    let [mut first, mut second] = [0, 1].map(start);
    first.kill9();
    second.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["standby"] == false);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn process_that_is_paused_in_the_middle_of_a_commit_loses_its_locks() {
    const STREAM: &str = "press-1.00ff00ff00ff00ff.telemetry";
    let (broker, database, dir) = (Broker::shared(), Postgres::start(), tempfile::tempdir().unwrap());
    broker.create_namespace("paused/telemetry");
    broker.create_partitioned_topic("paused/telemetry/telemetry", PARTITIONS);
    let mut cloud = Cloud::start_second(&broker, "paused", &["telemetry"], dir.path(), &(database.sink() + NO_HISTORY));
    let mut gateway = LaneProducer::connect(&broker, "paused", "telemetry").await;
    gateway.send(STREAM, 1).await;
    gateway.flush().await;
    cloud.wait_delivered(1);
    let mut psql = database.command("psql");
    psql.arg(database.url() + "?application_name=tidegate").stdin(Stdio::piped()).stdout(Stdio::null());
    let commands = ["-c", "begin", "-c", "update events_streams set missing = 0", "-c", "copy events from stdin"];
    let _paused = Running(psql.args(commands).spawn().unwrap());
    let copies = || database.sql("select count(*) from pg_stat_activity where query = 'copy events from stdin'");
    eventually("the paused commit", Duration::from_secs(60), copies, |count| count == "1").await;
    gateway.send(STREAM, 2).await;
    gateway.flush().await;
    eventually("the end of its session", Duration::from_secs(180), copies, |count| count == "0").await;
    cloud.wait_delivered(2);
}

/// Starts a process for `service` and `lane` whose file sink uses the shared directory.
fn sharing(dir: &Path, name: &str, service: &str, lane: &str) -> Cloud {
    let cloud_dir = dir.join(name);
    std::fs::create_dir(&cloud_dir).unwrap();
    let sink = files_in(&dir.join("events"));
    Cloud::start_at(&format!("service = {service:?}"), "sharing", &[lane], &cloud_dir, &sink)
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_process_cut_off_from_pulsar_hands_its_lane_to_standby_process() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::shared();
    broker.create_namespace("sharing/telemetry");
    for lane in ["telemetry", "alarms"] {
        broker.create_partitioned_topic(&format!("sharing/telemetry/{lane}"), PARTITIONS);
        let mut gateway = LaneProducer::connect(&broker, "sharing", lane).await;
        for seq in 1..=100 {
            gateway.send(&format!("press-1.00ff00ff00ff00ff.{lane}"), seq).await;
        }
        gateway.flush().await;
    }
    let nowhere = format!("pulsar://127.0.0.1:{}", free_port());
    let mut cut_off = sharing(dir.path(), "cut-off", &nowhere, "telemetry");
    cut_off.wait_for("/v1/status", |status| !status["lanes"][0]["problems"]["topic"].is_null());
    let mut well = sharing(dir.path(), "well", &broker.service_url(), "telemetry");
    well.wait_for("/v1/status", |status| status["lanes"][0]["standby"] == true);
    // Another lane in the same directory does not have to wait.
    let mut other = sharing(dir.path(), "other", &broker.service_url(), "alarms");
    other.wait_delivered(100);
    let begun = Instant::now();
    well.wait_delivered(100);
    println!("taken over after {:?}", begun.elapsed());
    cut_off.wait_for("/v1/status", |status| status["lanes"][0]["standby"] == true);
}
