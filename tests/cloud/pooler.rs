//! Tests the PostgreSQL sink behind PgBouncer.

use std::ops::RangeInclusive;
use std::process::Output;
use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::pgbouncer::PgBouncer;
use crate::support::ports::free_port;
use crate::support::postgres::Postgres;
use crate::support::process::run;
use crate::support::{binary, eventually};

const WITHIN: Duration = Duration::from_secs(90);

async fn send(gateway: &mut LaneProducer, seqs: RangeInclusive<u64>) {
    for seq in seqs {
        gateway.send("press-1.00ff00ff00ff00ff.telemetry", seq).await;
    }
    gateway.flush().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and PgBouncer"]
async fn sink_behind_transaction_pooler_stores_each_event_once_across_restarts() {
    let (broker, database, dir) = (Broker::shared(), Postgres::start(), tempfile::tempdir().unwrap());
    let pooler = PgBouncer::start(&database, "transaction");
    broker.create_namespace("pooled/telemetry");
    broker.create_partitioned_topic("pooled/telemetry/telemetry", PARTITIONS);
    let sink = pooler.sink() + "batch = 50\ncommit_after = \"20ms\"\nkeep_for = \"8s\"\n";
    let mut cloud = Cloud::start_second(&broker, "pooled", &["telemetry"], dir.path(), &sink);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    // No row expires before the test says so.
    for table in ["events", "events_rejected"] {
        database.sql(&format!("alter table {table} alter received_at set default now() + interval '1 day'"));
    }
    database.sql("alter table events add constraint no_seventh check (seq % 100 <> 7)");

    let mut gateway = LaneProducer::connect(&broker, "pooled", "telemetry").await;
    for round in 0..4 {
        send(&mut gateway, round * 500 + 1..=round * 500 + 500).await;
        cloud.wait_for("/v1/audit", |audit| audit["totals"]["delivered"].as_u64() > Some(round * 500));
        if round == 2 {
            cloud.stop();
            // The sink reads all events again, and finds them in the table.
            database.sql("delete from events_streams");
        } else {
            cloud.kill9();
        }
        cloud.restart();
    }
    assert_eq!(cloud.wait_delivered(2000)["totals"]["missing"], 0);
    assert_eq!(database.sql("select count(*), sum(((data->'n')::int = seq)::int) from events"), "1980|1980");
    assert_eq!(database.sql("select count(*) from events_rejected"), "20");
    assert_eq!(
        cloud.get("/v1/status").unwrap()["lanes"][0]["last_problem"]["text"].to_string().find("PostgreSQL at"),
        None
    );

    let export = ["export", "--format", "ndjson", "--from", "2026-01-01", "--config", cloud.config()];
    let (code, out, error) = run(binary(), &export);
    assert_eq!((code, out.lines().count()), (0, 1980), "{error}");

    database.sql("update events set received_at = time where seq > 100");
    eventually("the old rows to go", WITHIN, || database.sql("select count(*) from events"), |rows| rows == "99").await;

    // The pool's other clients find nothing that the sink has left behind.
    let left = "select (select count(*) from pg_prepared_statements), current_setting('lock_timeout'), \
        (select count(*) from pg_locks where locktype = 'advisory'), \
        (select count(*) from pg_class where relpersistence = 't')";
    let ask = || database.command("psql").args([&pooler.url(), "-XAtc", left]).output().unwrap();
    // A transaction of the sink may be in flight. Four answers in a row come from both connections of the pool.
    let are_clean = |answers: &[Output; 4]| answers.iter().all(|answer| answer.stdout == b"0|0|0|0\n");
    eventually("clean connections", WITHIN, || std::array::from_fn(|_| ask()), are_clean).await;
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn statement_pooler_is_named_as_the_cause() {
    let (database, dir) = (Postgres::start(), tempfile::tempdir().unwrap());
    let pooler = PgBouncer::start(&database, "statement");
    let nowhere = format!("service = \"pulsar://127.0.0.1:{}\"", free_port());
    let mut cloud = Cloud::start_at(&nowhere, "t", &["telemetry"], dir.path(), &pooler.sink());
    let remedy = "use transaction or session mode";
    cloud.wait_for("/v1/status", |status| status["lanes"][0]["problems"].to_string().contains(remedy));
    cloud.stop();
    let (_, out, _) = run(binary(), &["doctor", "--config", cloud.config()]);
    assert!(out.split_whitespace().collect::<Vec<_>>().join(" ").contains(remedy), "{out}");
}
