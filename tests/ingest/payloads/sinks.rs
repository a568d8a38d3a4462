//! Tests that files, PostgreSQL and ClickHouse agree on what is JSON, text and binary, and on the time of an event.

use pulsar::producer::Message;
use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::clickhouse::ClickHouse;
use crate::support::cloud::Cloud;
use crate::support::files::read_lines;
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::postgres::Postgres;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ClickHouse and PostgreSQL"]
async fn every_sink_keeps_text_payloads_readable_and_replaces_invalid_timestamps() {
    let (broker, postgres, clickhouse) = (Broker::shared(), Postgres::start(), ClickHouse::start());
    broker.create_namespace("payloads/telemetry");
    broker.create_partitioned_topic("payloads/telemetry/telemetry", PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    let sinks = postgres.sink() + &clickhouse.sink() + "commit_after = \"100ms\"\n";
    let mut cloud = Cloud::start_with(&broker, "payloads", &["telemetry"], dir.path(), &sinks);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    let mut producer = LaneProducer::connect(&broker, "payloads", "telemetry").await;
    let payloads = [&b"ON"[..], "21 °C".as_bytes(), b"007", b"12e4", b"21.5", b"{\"t\":1}\0", b"ON\0", b"\x08\x2a"];
    let times = ["0001-01-01T00:00:00Z", "1753-01-01T00:00:00Z", "9999-12-31T23:59:59Z", "never"];
    for (id, (payload, time)) in payloads.iter().zip(times.iter().cycle()).enumerate() {
        let properties = [("ce_id".to_owned(), id.to_string()), ("ce_time".to_owned(), (*time).to_owned())].into();
        producer.message(0, Message { payload: payload.to_vec(), properties, ..Message::default() }).await;
    }
    producer.flush().await;
    for sink in ["files", "postgres", "clickhouse"] {
        cloud.wait_for(&format!("/v1/audit?sink={sink}"), |audit| audit["totals"]["without_stream"] == 8);
    }
    cloud.stop();

    let expected = json!(["ON", "21 °C", "007", "12e4", 21.5, {"t": 1}, "ON", null]);
    let lines: Vec<Value> = cloud.stored("telemetry").into_iter().map(|(_, line)| line).collect();
    assert_eq!(lines.iter().map(|line| line["data"].clone()).collect::<Value>(), expected);
    assert_eq!((&lines[7]["data_base64"], &lines[0]["extensions"]["tgsenttime"]), (&json!("CCo="), &json!(times[0])));
    assert!(lines.iter().all(|line| line["time"].as_str().unwrap().starts_with("20")), "{lines:?}");

    let rows = postgres.sql("select jsonb_agg(data order by id) from events");
    assert_eq!(serde_json::from_str::<Value>(&rows).unwrap(), expected);
    assert_eq!(postgres.sql("select id, bytes from events where bytes is not null"), "7|\\x082a");
    assert_eq!(postgres.sql("select count(*) from events where time > now() - interval '1 hour'"), "8");

    let rows = clickhouse.sql("select data || data_base64 from events final order by id");
    assert_eq!(rows, "ON\n21 °C\n007\n12e4\n21.5\n{\"t\":1}\nON\nCCo=");
    assert_eq!(clickhouse.sql("select count() from events where abs(dateDiff('minute', time, now())) < 60"), "8");
    the_documented_average_is_right(&clickhouse);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs ClickHouse, PostgreSQL and jq"]
async fn flawed_value_costs_only_itself_in_every_sink() {
    let (broker, postgres, clickhouse) = (Broker::shared(), Postgres::start(), ClickHouse::start());
    broker.create_namespace("flaws/telemetry");
    broker.create_partitioned_topic("flaws/telemetry/telemetry", PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    let sinks = postgres.sink() + &clickhouse.sink() + "commit_after = \"100ms\"\n";
    let mut cloud = Cloud::start_with(&broker, "flaws", &["telemetry"], dir.path(), &sinks);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    let mut producer = LaneProducer::connect(&broker, "flaws", "telemetry").await;
    let nested = |open: &str, close: &str| format!("{}0{}", open.repeat(5000), close.repeat(5000));
    let (arrays, objects) = (nested("[", "]"), nested("{\"k\":", "}"));
    let values = ["nan", r#""AB\u0000\u0000""#, "\"AB\0\0\"", r#""\ud800""#, "1e999999", &arrays, &objects];
    for (id, value) in values.iter().enumerate() {
        let properties = [("ce_id".to_owned(), id.to_string()), ("serial".to_owned(), "AB\0".to_owned())].into();
        let payload = format!(r#"{{"a":17.1,"b":{value}}}"#).into_bytes();
        producer.message(0, Message { payload, properties, ..Message::default() }).await;
    }
    producer.flush().await;
    for sink in ["files", "postgres", "clickhouse"] {
        cloud.wait_for(&format!("/v1/audit?sink={sink}"), |audit| audit["totals"]["without_stream"] == 7);
    }
    cloud.stop();

    std::fs::write(dir.path().join("lines"), read_lines(&cloud.events).unwrap().join("\n")).unwrap();
    let arguments = ["-c", "select(.extensions.decodeerror) | .data.a", "lines"];
    let jq = std::process::Command::new("jq").args(arguments).current_dir(dir.path()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&jq.stdout), "17.1\n".repeat(7), "{jq:?}");
    let expected = json!([null, "AB", "AB", "\u{fffd}", "1e999999"]);
    assert_eq!(
        Value::from_iter(cloud.stored("telemetry").iter().take(5).map(|(_, line)| line["data"]["b"].clone())),
        expected
    );
    let rows = postgres.sql("select jsonb_agg(data -> 'b' order by id) from events where id < '5'");
    assert_eq!(serde_json::from_str::<Value>(&rows).unwrap(), expected);
    let marked =
        "select count(*) from events where data -> 'a' = '17.1' and attributes -> 'extensions' ? 'decodeerror'";
    assert_eq!(postgres.sql(marked), "7");
    assert_eq!(clickhouse.sql("select count() from events final where JSONExtractFloat(data, 'a') = 17.1"), "7");
}

/// Runs the query from docs/reference/sinks.md on readings with a number beyond 64 bits, and on one without a
/// temperature.
fn the_documented_average_is_right(clickhouse: &ClickHouse) {
    let page = include_str!("../../../docs/reference/sinks.md");
    let query = page.split("```").find_map(|block| block.strip_prefix("sql\n").filter(|q| q.contains("events final")));
    clickhouse.sql(
        r#"insert into events (type, subject, time, place, data) select 'reading', 'oven', now(), data, data from
           (select arrayJoin(['{"temperature":10}', '{"temperature":30,"sim":89014103211118510720}', '{"door":1}']) as data)"#,
    );
    let average = clickhouse.sql(query.unwrap());
    assert!(average.ends_with("\toven\t20"), "{average}");
}
