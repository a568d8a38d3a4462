//! Tests cloud processes that use the same sink. `workers` has the campaign of kills.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::live_stream::client::Listener;
use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, NO_HISTORY, files_in};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::ports::free_port;
use crate::support::postgres::Postgres;
use crate::support::process::{Running, run};
use crate::support::{binary, eventually};

/// Waits until each of `clouds` stores an equal share of the partitions.
fn wait_until_shared(clouds: &mut [Cloud]) {
    let elsewhere = PARTITIONS as usize - PARTITIONS as usize / clouds.len();
    for cloud in clouds {
        cloud.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["elsewhere"] == elsewhere);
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
