//! Tests cloud processes that use the same sink. `workers` has the campaign of kills.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use super::live_stream::client::Listener;
use crate::support::broker::Broker;
use crate::support::cloud::{Cloud, NO_HISTORY};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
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
async fn audit_and_a_workers_live_stream_cover_all_partitions() {
    const STREAM: &str = "press-1.00ff00ff00ff00ff.telemetry";
    let (broker, database, dir) = (Broker::shared(), Postgres::start(), tempfile::tempdir().unwrap());
    broker.create_namespace("spread/telemetry");
    broker.create_partitioned_topic("spread/telemetry/telemetry", PARTITIONS);
    let sink = database.sink() + "commit_after = \"20ms\"\n" + NO_HISTORY;
    let mut clouds = [
        Cloud::start_second(&broker, "spread", &["telemetry"], &dir.path().join("control"), &sink),
        Cloud::start_worker(&broker, "spread", &["telemetry"], &dir.path().join("worker"), &sink),
    ];
    wait_until_shared(&mut clouds);
    let mut listener = Listener::connect(clouds[1].address(), "/v1/stream", 0).await;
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
    assert_eq!(clouds[0].wait_delivered(last as usize - 1)["totals"]["missing"], 1);
    assert_eq!(database.sql("select count(*) from events"), (last - 1).to_string());
    let accept = ["audit", "press-1", "--accept", "--reason", "test", "--config", clouds[0].config()];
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
