//! Tests messages that other producers write to a lane's topic.

use std::process::Command;

use prost::Message as _;
use pulsar::message::proto::MessageMetadata;
use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::lane_producer::PARTITIONS;
use crate::support::python::python;
use crate::support::raw_producer::{Checksum, RawProducer};
use crate::support::web;

/// Starts a cloud, and returns it with the first partition of its lane.
fn start(broker: &Broker, tenant: &str, dir: &tempfile::TempDir) -> (Cloud, String) {
    broker.create_namespace(&format!("{tenant}/telemetry"));
    broker.create_partitioned_topic(&format!("{tenant}/telemetry/telemetry"), PARTITIONS);
    let mut cloud = Cloud::start(broker, tenant, &["telemetry"], dir.path());
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    (cloud, format!("persistent://{tenant}/telemetry/telemetry-partition-0"))
}

fn wait_stored(cloud: &mut Cloud, events: u64) {
    cloud.wait_for("/v1/audit", |audit| audit["totals"]["without_stream"].as_u64() >= Some(events));
}

fn stored(cloud: &Cloud) -> Vec<Value> {
    let mut lines: Vec<Value> = cloud.stored("telemetry").into_iter().map(|(_, line)| line).collect();
    // Only files have this field.
    lines.iter_mut().for_each(|line| assert!(line.as_object_mut().unwrap().remove("position").is_some()));
    lines
}

#[test]
#[ignore = "needs Python"]
fn cloud_stores_each_kind_of_python_pulsar_client_message_as_one_event() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, topic) = start(&broker, "python-kinds", &dir);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/ingest/payloads/producer.py");
    let sent = Command::new(python()).args([script, &broker.service_url(), &topic]).output().unwrap();
    assert!(sent.status.success(), "{sent:?}");
    wait_stored(&mut cloud, 26);
    let request = web::post(format!("{}/v1/replays", cloud.url())).header("authorization", cloud.bearer());
    let mut answer = request.send_json(json!({"target": "download"})).unwrap();
    let replayed = answer.body_mut().with_config().limit(64 << 20).read_to_string().unwrap();
    cloud.stop();
    assert_eq!(broker.backlog("python-kinds/telemetry/telemetry", "tidegate-cloud"), 0);

    let events = stored(&cloud);
    assert_eq!(events.len(), 26);
    assert!(replayed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).eq(events.iter().cloned()));
    let of = |case: &str| events.iter().find(|event| event["properties"]["case"] == case).expect(case);
    for mode in ["single", "batch"] {
        let of = |case: &str| of(&format!("{mode} {case}"));
        for kind in ["NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"] {
            assert_eq!((&of(kind)["subject"], &of(kind)["data"]), (&json!("press-7"), &json!("open ".repeat(100))));
        }
        let subjects = ["latin-1", "no key", "ordering key", "both keys"].map(|case| &of(case)["subject"]);
        assert_eq!(json!(subjects), json!(["Y2Fm6Q==", null, "press-7", "press-7"]));
        assert_eq!(of("latin-1")["properties"]["unit"], "\u{fffd}C");
        assert_eq!(of("both keys")["properties"]["pulsar.ordering_key"], "line-1");
        assert_eq!((of("null").get("data"), &of("null")["properties"]["pulsar.null_value"]), (None, &json!("true")));
        assert_eq!(of("milliseconds")["time"], "2023-11-14T22:13:20Z");
        assert!(of("microseconds")["time"].as_str().unwrap().starts_with("20"));
        assert_eq!(of("microseconds")["properties"]["pulsar.event_time"], "1700000000000000");
    }
    assert_eq!(of("chunked")["data"]["image"].as_str().map(str::len), Some(12 << 20));
    assert_eq!(of("schema")["data"], json!({"t": 1}));
    assert_eq!(of("schema")["properties"]["pulsar.schema_version"], "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_decodes_base64_pulsar_message_key_into_event_subject() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, topic) = start(&broker, "byte-keys", &dir);
    let mut producer = RawProducer::open(&broker, &topic).await;
    // As `keyBytes` of the Java client sends it.
    let (partition_key, partition_key_b64_encoded) = (Some("cHJlc3MtNw==".to_owned()), Some(true));
    let metadata = MessageMetadata { partition_key, partition_key_b64_encoded, ..producer.metadata() };
    producer.send(Checksum::Right, &metadata.encode_to_vec(), b"1").await;
    producer.finish().await;
    wait_stored(&mut cloud, 1);
    cloud.stop();
    assert_eq!(stored(&cloud)[0]["subject"], "press-7");
}

#[tokio::test(flavor = "multi_thread")]
async fn chunked_message_is_stored_whole_across_cloud_restart() {
    let (broker, dir) = (Broker::shared(), tempfile::tempdir().unwrap());
    let (mut cloud, topic) = start(&broker, "chunks", &dir);
    for (index, part) in [b"[1,", b"22]"].into_iter().enumerate() {
        let mut producer = RawProducer::open(&broker, &topic).await;
        let chunk = MessageMetadata {
            uuid: Some("camera-1".to_owned()),
            chunk_id: Some(index as i32),
            num_chunks_from_msg: Some(2),
            total_chunk_msg_size: Some(6),
            ..producer.metadata()
        };
        producer.send(Checksum::Right, &chunk.encode_to_vec(), part).await;
        producer.send(Checksum::Right, &producer.metadata().encode_to_vec(), b"other").await;
        producer.finish().await;
        wait_stored(&mut cloud, 1 + 2 * index as u64);
        // A clean stop sends every acknowledgment that is allowed.
        cloud.stop();
        if index == 0 {
            cloud.restart();
        }
    }
    let data: Value = stored(&cloud).iter().map(|event| event["data"].clone()).collect();
    assert_eq!(data, json!(["other", [1, 22], "other"]));
    assert_eq!(broker.backlog("chunks/telemetry/telemetry", "tidegate-cloud"), 0);
}
