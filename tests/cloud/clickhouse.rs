//! Tests the ClickHouse sink: each event is stored once, even if the cloud or the server crashes.

use crate::support::broker::Broker;
use crate::support::clickhouse::ClickHouse;
use crate::support::cloud::{Cloud, NO_HISTORY};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::size;

const GATEWAYS: [&str; 3] = ["press-1", "press-2", "oven"];

async fn send(gateway: &mut LaneProducer, seqs: std::ops::Range<u64>) {
    for seq in seqs {
        for name in GATEWAYS {
            gateway.send(&format!("{name}.00ff00ff00ff00ff.telemetry"), seq).await;
        }
    }
    gateway.flush().await;
}

/// Sums a cloud counter over all lanes.
fn counted(cloud: &Cloud, name: &str) -> f64 {
    let text = ureq::get(format!("{}/metrics", cloud.url())).call().unwrap().body_mut().read_to_string().unwrap();
    let lines = text.lines().filter(|line| line.starts_with(&format!("{name}{{")));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ClickHouse"]
async fn cloud_processes_share_and_take_over_a_clickhouse_sink_without_missing_events() {
    let (broker, database) = (Broker::shared(), ClickHouse::start());
    broker.create_namespace("clickhouse-pair/telemetry");
    broker.create_partitioned_topic("clickhouse-pair/telemetry/telemetry", PARTITIONS);
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let sink = database.sink() + "commit_after = \"100ms\"\n" + NO_HISTORY;
    // One after the other: creating the view takes seconds, and this server runs one query at a time.
    let mut control = Cloud::start_second(&broker, "clickhouse-pair", &["telemetry"], dirs[0].path(), &sink);
    control.wait_for("/v1/status", |status| status["ready"] == true);
    let mut worker = Cloud::start_worker(&broker, "clickhouse-pair", &["telemetry"], dirs[1].path(), &sink);
    worker.wait_for("/v1/status", |status| status["ready"] == true);
    let mut gateway = LaneProducer::connect(&broker, "clickhouse-pair", "telemetry").await;
    send(&mut gateway, 1..501).await;
    assert_eq!(control.wait_delivered(1500)["totals"]["missing"], 0);
    worker.kill9();
    send(&mut gateway, 501..1001).await;
    assert_eq!(control.wait_delivered(3000)["totals"]["missing"], 0);
    assert_eq!(counted(&control, "tidegate_cloud_sink_failures_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ClickHouse"]
async fn clickhouse_stores_each_event_once_across_cloud_and_server_kills() {
    let (broker, mut database) = (Broker::shared(), ClickHouse::start());
    broker.create_namespace("clickhouse/telemetry");
    broker.create_partitioned_topic("clickhouse/telemetry/telemetry", PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    let sink = database.sink() + "batch = 300\ncommit_after = \"100ms\"\n" + NO_HISTORY;
    let mut cloud = Cloud::start_with(&broker, "clickhouse", &["telemetry"], dir.path(), &sink);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    let mut gateway = LaneProducer::connect(&broker, "clickhouse", "telemetry").await;
    let rounds = size(2, 6);
    for round in 0..rounds {
        send(&mut gateway, round * 1000 + 1..round * 1000 + 1001).await;
        let some = 3000 * round + 1000;
        cloud.wait_for("/v1/audit?sink=clickhouse", |audit| audit["totals"]["delivered"].as_u64() > Some(some));
        if round % 2 == 0 {
            database.kill9();
            database.restart();
        } else {
            cloud.kill9();
            cloud.restart();
        }
    }
    let last = rounds * 1000;
    database.sql(&format!("alter table events add constraint no_seventh check seq < {last} or seq % 100 != 7"));
    send(&mut gateway, last + 1..last + 201).await;
    // Unpaired surrogates, which JSON allows but UTF-8 cannot represent, are repaired. So is the number.
    for (seq, data) in [(1, r#""\ud83d""#), (2, r#""\ud83e!""#), (3, r#"{"n":1e400}"#)] {
        gateway.send_data("odd.00ff00ff00ff00ff.telemetry", seq, data).await;
    }
    gateway.flush().await;
    let sent = 3 * (last as usize + 201);
    let audit = cloud.wait_delivered_to("clickhouse", sent);
    assert_eq!(
        (&audit["totals"]["missing"], &audit["totals"]["order_violations"]),
        (&0.into(), &0.into()),
        "{audit:#}"
    );

    // Each row's data matches its key.
    let whole = "select count(), uniqExact(gateway, seq), sum(JSONExtractFloat(data, 'n') = seq), uniqExact(device) from events final";
    let rows = sent - 6;
    assert_eq!(database.sql(whole), format!("{rows}\t{rows}\t{}\t1", rows - 3));
    let aside = "select count(), countIf(reason like '%no_seventh%') from events_rejected final";
    assert_eq!(database.sql(aside), "6\t6");
    let account = "select sum(delivered), sum(missing) from events_streams final";
    assert_eq!(database.sql(account), format!("{sent}\t0"));
    cloud.stop();
    assert_eq!(broker.backlog("clickhouse/telemetry/telemetry", "tidegate-cloud-clickhouse"), 0);
}
