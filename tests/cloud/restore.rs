//! Tests that sinks and brokers can be damaged or restored from a backup without costing an event.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use prost::Message as _;
use pulsar::message::proto::{KeyValue, MessageMetadata};
use serde_json::json;

use crate::support::broker::Broker;
use crate::support::clickhouse::ClickHouse;
use crate::support::cloud::Cloud;
use crate::support::eventually;
use crate::support::postgres::Postgres;
use crate::support::raw_producer::{Checksum, RawProducer};

const WITHIN: Duration = Duration::from_secs(60);

/// A lane with one partition, and a cloud that stores it. Odd events have a stream, and even ones have none.
struct StoredLane<'b> {
    cloud: Cloud,
    broker: &'b Broker,
    topic: String,
    dir: tempfile::TempDir,
}

impl<'b> StoredLane<'b> {
    fn start(broker: &'b Broker, tenant: &str, more_sinks: &str) -> Self {
        let (topic, dir) = (format!("{tenant}/telemetry/telemetry"), tempfile::tempdir().unwrap());
        broker.create_namespace(&format!("{tenant}/telemetry"));
        broker.create_partitioned_topic(&topic, 1);
        let mut cloud = Cloud::start_with(broker, tenant, &["telemetry"], dir.path(), more_sinks);
        cloud.wait_for("/v1/status", |status| status["ready"] == true);
        Self { cloud, broker, topic, dir }
    }

    async fn producer(&self, partition: u32) -> RawProducer {
        RawProducer::open(self.broker, &format!("persistent://{}-partition-{partition}", self.topic)).await
    }

    async fn send(&self, events: impl IntoIterator<Item = u64>) {
        self.send_to(0, events).await;
    }

    /// All messages have the same publish time.
    async fn send_to(&self, partition: u32, events: impl IntoIterator<Item = u64>) {
        let mut producer = self.producer(partition).await;
        for n in events {
            let (stream, seq) = ("oven.00ff00ff00ff00ff.telemetry".to_owned(), n.div_ceil(2).to_string());
            let properties = [("tg_stream", stream), ("tg_seq", seq)].into_iter().filter(|_| n % 2 == 1);
            let properties = properties.map(|(key, value)| KeyValue { key: key.to_owned(), value }).collect();
            let metadata = MessageMetadata { properties, ..producer.metadata() };
            producer.send(Checksum::Right, &metadata.encode_to_vec(), n.to_string().as_bytes()).await;
        }
        producer.finish().await;
    }

    /// Waits until `sink` has stored and acknowledged at least the events up to `last`.
    async fn wait_stored(&mut self, sink: &str, last: u64) {
        self.cloud.wait_for(&format!("/v1/audit?sink={sink}"), |audit| {
            let totals = &audit["totals"];
            totals["delivered"] == last.div_ceil(2) && totals["without_stream"].as_u64() >= Some(last / 2)
        });
        let subscription = format!("tidegate-cloud-{sink}").replace("-files", "");
        let backlog = || self.broker.backlog(&self.topic, &subscription);
        eventually("all entries to be acknowledged", WITHIN, backlog, |left| *left == 0).await;
    }

    /// Stores 50 events, backs up the lane's directory, stores 200 more and stops. Returns the backup.
    async fn stop_with_old_backup(&mut self) -> PathBuf {
        self.send(1..=50).await;
        self.wait_stored("files", 50).await;
        let backup = self.dir.path().join("backup");
        lay_over(&self.lane(), &backup);
        self.send(51..=250).await;
        self.wait_stored("files", 250).await;
        self.cloud.stop();
        backup
    }

    fn lane(&self) -> PathBuf {
        self.cloud.events.join("telemetry")
    }

    fn partial(&self) -> PathBuf {
        let mut paths = fs::read_dir(self.lane()).unwrap().map(|entry| entry.unwrap().path());
        paths.find(|path| path.extension().is_some_and(|e| e == "partial")).unwrap()
    }

    /// Stops the cloud, checks the order of the events in its files, and returns them sorted.
    fn stop(&mut self) -> Vec<u64> {
        self.cloud.stop();
        let lines = self.cloud.stored("telemetry");
        let mut events: Vec<u64> = lines.iter().map(|(_, line)| line["data"].as_u64().unwrap()).collect();
        // Within one commit, a Parquet file keeps no order between a stream and other producers.
        for kind in [0, 1] {
            assert!(events.iter().filter(|event| *event % 2 == kind).is_sorted(), "{events:?}");
        }
        events.sort_unstable();
        events
    }

    /// Restarts the cloud. The files must get all 250 events once, before another one arrives.
    async fn assert_files_recover(&mut self) {
        self.cloud.restart();
        self.wait_stored("files", 250).await;
        self.send(251..=252).await;
        self.wait_stored("files", 252).await;
        assert_eq!(self.stop(), (1..=252).collect::<Vec<_>>());
    }
}

fn lay_over(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status().unwrap().success());
}

fn restore(backup: &Path, to: &Path) {
    fs::remove_dir_all(to).unwrap();
    lay_over(backup, to);
}

#[tokio::test(flavor = "multi_thread")]
async fn file_sink_with_outdated_state_file_keeps_events_the_broker_has_lost() {
    let broker = Broker::shared();
    let mut stored_lane = StoredLane::start(&broker, "old-state", "");
    let backup = stored_lane.stop_with_old_backup().await;
    broker.delete_messages(&stored_lane.topic);
    fs::copy(backup.join("state"), stored_lane.lane().join("state")).unwrap();
    stored_lane.assert_files_recover().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_sink_state_is_rebuilt_automatically() {
    let broker = Broker::shared();
    let mut stored_lane = StoredLane::start(&broker, "damaged-state", "");
    stored_lane.stop_with_old_backup().await;
    fs::write(stored_lane.lane().join("state"), "nonsense").unwrap();
    stored_lane.assert_files_recover().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_zeroed_sink_file_are_stored_again() {
    let broker = Broker::shared();
    let mut stored_lane = StoredLane::start(&broker, "zeroed-file", "");
    stored_lane.stop_with_old_backup().await;
    fs::write(stored_lane.partial(), vec![0; fs::read(stored_lane.partial()).unwrap().len()]).unwrap();
    stored_lane.assert_files_recover().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_sink_directory_catches_up_without_new_events() {
    let broker = Broker::shared();
    let mut stored_lane = StoredLane::start(&broker, "old-directory", "");
    let backup = stored_lane.stop_with_old_backup().await;
    restore(&backup, &stored_lane.lane());
    stored_lane.assert_files_recover().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sink_loses_no_event_when_restored_while_running() {
    let broker = Broker::shared();
    let mut stored_lane = StoredLane::start(&broker, "overlaid", "");
    let backup = stored_lane.stop_with_old_backup().await;
    stored_lane.cloud.restart();
    stored_lane.wait_stored("files", 250).await;
    stored_lane.cloud.signal("STOP");
    lay_over(&backup, &stored_lane.lane());
    stored_lane.cloud.signal("CONT");
    stored_lane.send(251..=252).await;
    stored_lane.wait_stored("files", 252).await;
    assert_eq!(stored_lane.stop(), (1..=252).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn sink_restored_from_backup_taken_between_chunks_stores_the_whole_message() {
    let broker = Broker::shared();
    let mut stored_lane = StoredLane::start(&broker, "restored-chunks", "");
    let backup = stored_lane.dir.path().join("backup");
    for (index, part) in [b"[1,", b"22]"].into_iter().enumerate() {
        let mut producer = stored_lane.producer(0).await;
        let chunk = MessageMetadata {
            uuid: Some("camera-1".to_owned()),
            chunk_id: Some(index as i32),
            num_chunks_from_msg: Some(2),
            total_chunk_msg_size: Some(6),
            ..producer.metadata()
        };
        producer.send(Checksum::Right, &chunk.encode_to_vec(), part).await;
        producer.finish().await;
        stored_lane.send([2]).await;
        stored_lane.cloud.wait_for("/v1/audit", |audit| audit["totals"]["without_stream"] == 1 + 2 * index);
        stored_lane.cloud.stop();
        if index == 0 {
            lay_over(&stored_lane.lane(), &backup)
        } else {
            restore(&backup, &stored_lane.lane())
        }
        stored_lane.cloud.restart();
    }
    stored_lane.cloud.wait_for("/v1/audit", |audit| audit["totals"]["without_stream"] == 3);
    stored_lane.cloud.stop();
    let data: Vec<_> =
        stored_lane.cloud.stored("telemetry").into_iter().map(|(_, line)| line["data"].clone()).collect();
    assert_eq!(data, [json!(2), json!([1, 22]), json!(2)]);
}

/// Restores the tables while the cloud's connection stays open: once before new events, and once while the lane is idle.
async fn assert_tables_recover(stored_lane: &mut StoredLane<'_>, sink: &str, sql: impl Fn(&str) -> String, copy: &str) {
    let count = format!("select count(*), count(distinct data) from events {}", copy.replace("engine = Log", "final"));
    let count = || sql(&count).replace('\t', "|");
    let restore = |table: &str| format!("truncate table {table}; insert into {table} select * from old_{table}");
    stored_lane.send(1..=50).await;
    stored_lane.wait_stored(sink, 50).await;
    for table in ["events", "events_streams"] {
        sql(&format!("create table old_{table} {copy} as select * from {table}"));
    }
    stored_lane.send(51..=250).await;
    stored_lane.wait_stored(sink, 250).await;
    for is_idle in [false, true] {
        // ClickHouse cannot restore both tables at once.
        stored_lane.cloud.signal("STOP");
        sql(&restore("events"));
        sql(&restore("events_streams"));
        stored_lane.cloud.signal("CONT");
        if !is_idle {
            stored_lane.send(251..=252).await;
        }
        eventually("the table to have all events", WITHIN, &count, |rows| rows == "252|252").await;
        stored_lane.wait_stored(sink, 252).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn postgres_restored_while_in_use_catches_up() {
    let (broker, database) = (Broker::shared(), Postgres::start());
    let mut stored_lane = StoredLane::start(&broker, "old-postgres", &database.sink());
    assert_tables_recover(&mut stored_lane, "postgres", |query| database.sql(query), "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ClickHouse"]
async fn clickhouse_restored_while_in_use_catches_up() {
    let (broker, database) = (Broker::shared(), ClickHouse::start());
    let mut stored_lane = StoredLane::start(&broker, "old-clickhouse", &database.sink());
    assert_tables_recover(&mut stored_lane, "clickhouse", |query| database.sql(query), "engine = Log").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ClickHouse"]
async fn clickhouse_restored_during_a_commit_loses_no_event() {
    let broker = Broker::shared();
    let database = ClickHouse::start();
    let mut stored_lane = StoredLane::start(&broker, "clickhouse-commit", &database.sink());
    stored_lane.send(1..=10).await;
    stored_lane.wait_stored("clickhouse", 10).await;
    for copy in [20, 30] {
        for table in ["events", "events_streams"] {
            database.sql(&format!("create table {table}_{copy} as {table}"));
            database.sql(&format!("insert into {table}_{copy} select * from {table} final"));
        }
    }
    // The first restore leaves the checkpoint that the commit began from. The second brings back an older one.
    for last in [20, 30] {
        let checkpoint_insert = "insert_deduplication_token = 'tidegate-cloud-clickhouse telemetry ";
        let restore = format!(
            "exchange tables events and events_{last}; exchange tables events_streams and events_streams_{last}; \
             drop table events_{last}"
        );
        database.sql_before(checkpoint_insert, &restore);
        stored_lane.send(last - 9..=last).await;
        stored_lane.wait_stored("clickhouse", last).await;
        assert_eq!(database.sql(&format!("exists events_{last}")), "0", "the restore has not run");
        let count = || database.sql("select count(), uniqExact(data) from events final");
        let expected = format!("{last}\t{last}");
        eventually("the table to have all events", WITHIN, count, |rows| *rows == expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn table_partitioned_by_time_stores_redelivered_events_once() {
    let (broker, database) = (Broker::shared(), Postgres::start());
    let mut stored_lane = StoredLane::start(&broker, "partitioned", &database.sink());
    stored_lane.send(1..=50).await;
    stored_lane.wait_stored("postgres", 50).await;
    stored_lane.cloud.stop();
    let mut blocks = include_str!("../../docs/reference/sinks.md").split("```");
    database.sql(blocks.find_map(|block| block.strip_prefix("sql\n").filter(|q| q.contains("partition by"))).unwrap());
    database.sql("create unique index on events (data, time); delete from events_streams");
    broker.admin(
        "POST",
        &format!("persistent/{}/subscription/tidegate-cloud-postgres/resetcursor/0", stored_lane.topic),
        "",
    );
    // The second 52 is another event, which violates the user's index.
    stored_lane.send([51, 52, 52]).await;
    stored_lane.cloud.restart();
    stored_lane.wait_stored("postgres", 52).await;
    assert_eq!(database.sql("select count(*), count(distinct data) from events"), "52|52");
    assert_eq!(database.sql("select convert_from(data, 'UTF8') from events_rejected"), "52");
}

/// Restores the broker, and lets its topic grow past the sinks' position before the cloud sees it again.
async fn assert_restored_broker_costs_no_event(is_cloud_running: bool) {
    let (broker, postgres, clickhouse) = (Broker::start(), Postgres::start(), ClickHouse::start());
    let mut stored_lane = StoredLane::start(&broker, "t", &(postgres.sink() + &clickhouse.sink()));
    let (sinks, backup) = (["files", "postgres", "clickhouse"], stored_lane.dir.path().join("backup"));
    stored_lane.send([1]).await;
    broker.stop();
    lay_over(&broker.data_dir(), &backup);
    broker.restart();
    stored_lane.send(2..=20).await;
    for sink in sinks {
        stored_lane.wait_stored(sink, 20).await;
    }
    if is_cloud_running {
        stored_lane.cloud.signal("STOP")
    } else {
        stored_lane.cloud.stop()
    }
    broker.stop();
    restore(&backup, &broker.data_dir());
    broker.restart();
    // The gateway sends its lost events again. A restarted cloud leaves it to ClickHouse's key to remove them.
    clickhouse.sql("alter table events_streams delete where stream not like '#%' settings mutations_sync = 1");
    stored_lane.send((21..=100).chain((3..20).step_by(2))).await;
    if is_cloud_running {
        stored_lane.cloud.signal("CONT")
    } else {
        stored_lane.cloud.restart()
    }
    for sink in sinks {
        stored_lane.wait_stored(sink, 100).await;
    }
    assert_eq!(stored_lane.stop(), (1..=100).collect::<Vec<_>>());
    assert_eq!(postgres.sql("select count(*), count(distinct data) from events"), "100|100");
    assert_eq!(clickhouse.sql("select count(), uniqExact(data) from events final"), "100\t100");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn restarted_cloud_loses_no_event_when_message_ids_are_reused() {
    assert_restored_broker_costs_no_event(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn running_cloud_loses_no_event_when_message_ids_are_reused() {
    assert_restored_broker_costs_no_event(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_cloud_follows_partition_count_changes() {
    let broker = Broker::start();
    let mut stored_lane = StoredLane::start(&broker, "t", "");
    let backup = stored_lane.dir.path().join("backup");
    broker.stop();
    lay_over(&broker.data_dir(), &backup);
    broker.restart();
    broker.admin("POST", &format!("persistent/{}/partitions", stored_lane.topic), "3");
    stored_lane.send_to(2, 1..=10).await;
    stored_lane.wait_stored("files", 10).await;
    broker.stop();
    restore(&backup, &broker.data_dir());
    broker.restart();
    stored_lane.send(11..=12).await;
    stored_lane.wait_stored("files", 12).await;
    stored_lane.cloud.wait_for("/v1/status", |status| status["ready"] == true && status["lanes"][0]["partitions"] == 1);
    assert_eq!(stored_lane.stop(), (1..=12).collect::<Vec<_>>());
}
