//! Tests a consumer failover while a batch is still in flight to the previous consumer.
//!
//! Pulsar then skips messages (see `ContiguityTracker`). The skipped events must not be lost or stored out of order,
//! and foreign messages in the topic must not block them.

use std::time::{Duration, Instant};

use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::lane_producer::{BATCH, LaneProducer, PARTITIONS};
use crate::support::raw_producer::{Checksum, RawProducer, connect};
use prost::Message as _;
use pulsar::message::proto::{CommandSubscribe, CompressionType, MessageMetadata, command_subscribe::SubType};
use pulsar::producer::Message;
use tidegate_pulsar::wire::connection::Io;
use tidegate_pulsar::wire::requests;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

/// Events per round, all in one partition. Together they overflow the socket buffer of a stalled consumer.
const EVENTS: u64 = 40 * BATCH;
const BYTES: usize = 20_000;

/// The broker skips messages in about every second round.
const ROUNDS: usize = 12;

/// Connects a consumer that requests all messages and stops reading after the first bytes.
async fn stalled(broker: &Broker, topic: &str) -> Box<dyn Io> {
    let mut connection = connect(broker).await;
    let subscribe = |request_id| {
        requests::subscribe(CommandSubscribe {
            topic: topic.to_owned(),
            subscription: "tidegate-cloud".to_owned(),
            sub_type: SubType::Failover as i32,
            consumer_id: 1,
            request_id,
            consumer_name: Some("stalled".to_owned()),
            priority_level: Some(i32::MAX),
            initial_position: Some(1), // from the first message on
            ..CommandSubscribe::default()
        })
    };
    let answer = connection.request("subscribing", subscribe).await.unwrap();
    assert!(answer.success.is_some(), "{answer:?}");
    connection.send(&requests::flow(1, u32::MAX / 2)).await.unwrap();
    let (mut io, ..) = connection.into_parts();
    // The broker waits one second before it sends anything to a new consumer.
    let mut begun = [0; BYTES];
    timeout(Duration::from_secs(60), io.read_exact(&mut begun)).await.unwrap().unwrap();
    io
}

async fn send(gateway: &mut LaneProducer, stream: &str) {
    for seq in 1..=EVENTS {
        let properties = [("tg_stream", stream.to_owned()), ("tg_seq", seq.to_string())];
        let properties = properties.map(|(k, v)| (k.to_owned(), v)).into_iter().collect();
        let payload = format!("\"{}\"", "x".repeat(BYTES)).into_bytes();
        gateway.message(0, Message { payload, properties, ..Message::default() }).await;
    }
    gateway.flush().await;
}

/// Runs one round and returns whether the broker skipped messages.
async fn takes_over(broker: &Broker, tenant: &str) -> bool {
    let (lane, topic) = (format!("{tenant}/telemetry/telemetry"), format!("persistent://{tenant}/telemetry/telemetry"));
    broker.create_namespace(&format!("{tenant}/telemetry"));
    broker.create_partitioned_topic(&lane, PARTITIONS);
    let mut gateway = LaneProducer::connect(broker, tenant, "telemetry").await;
    send(&mut gateway, "oven.00ff00ff00ff00ff.telemetry").await;
    let mut before = stalled(broker, &format!("{topic}-partition-0")).await;
    let dir = tempfile::tempdir().unwrap();
    let mut cloud = Cloud::start(broker, tenant, &["telemetry"], dir.path());
    until(broker, &lane, |consumer| {
        consumer["consumerName"] != "stalled" && consumer["availablePermits"].as_i64() > Some(0)
    })
    .await;
    // Reading lets the broker finish this batch; the next one goes to the cloud.
    let reads = tokio::spawn(async move {
        let mut buffer = vec![0; 1 << 20];
        while before.read(&mut buffer).await.is_ok_and(|size| size > 0) {}
    });
    let audit = cloud.wait_delivered(EVENTS as usize);
    let totals = &audit["totals"];
    assert_eq!((&totals["missing"], &totals["order_violations"]), (&0.into(), &0.into()), "{audit:#}");
    cloud.stop();
    assert_eq!(broker.backlog(&lane, "tidegate-cloud"), 0);
    let stored: Vec<u64> = cloud.stored("telemetry").into_iter().map(|((_, seq), _)| seq).collect();
    assert!(stored.iter().copied().eq(1..=EVENTS), "{} events, or in another order", stored.len());
    reads.abort();
    cloud.log().contains("recovered messages that the broker had skipped during delivery")
}

/// Waits until the broker's statistics for any consumer satisfy `wanted`.
async fn until(broker: &Broker, lane: &str, wanted: impl Fn(&serde_json::Value) -> bool) {
    let begun = Instant::now();
    loop {
        let stats = broker.admin("GET", &format!("persistent/{lane}-partition-0/stats"), "");
        let stats: serde_json::Value = serde_json::from_str(&stats).unwrap();
        let consumers = stats["subscriptions"]["tidegate-cloud"]["consumers"].as_array();
        if consumers.into_iter().flatten().any(&wanted) {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "{stats:#}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Pulsar"]
async fn cloud_stores_in_order_messages_pulsar_skipped_when_switching_consumers() {
    // The embedded broker skips nothing.
    let broker = Broker::shared_pulsar();
    for round in 0..ROUNDS {
        if takes_over(&broker, &format!("joint-{round}")).await {
            return;
        }
    }
    panic!("the broker has passed nothing over in {ROUNDS} rounds: this test shows nothing");
}

/// Sends a message with Latin-1 in its metadata, like clients that do not validate strings.
async fn send_latin_1(broker: &Broker, topic: &str) {
    let mut producer = RawProducer::open(broker, topic).await;
    // Field 14, the encryption algorithm, of 4 bytes.
    let metadata = [&producer.metadata().encode_to_vec()[..], b"\x72\x04caf\xe9"].concat();
    producer.send(Checksum::Right, &metadata, b"1").await;
    producer.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn message_with_non_utf8_metadata_is_skipped_without_blocking_lane() {
    let broker = Broker::shared();
    broker.create_namespace("latin/telemetry");
    broker.create_partitioned_topic("latin/telemetry/telemetry", PARTITIONS);
    let mut gateway = LaneProducer::connect(&broker, "latin", "telemetry").await;
    let dir = tempfile::tempdir().unwrap();
    let mut cloud = Cloud::start(&broker, "latin", &["telemetry"], dir.path());
    // All in partition 0.
    for seq in [4, 8] {
        gateway.send("oven.00ff00ff00ff00ff.telemetry", seq).await;
        gateway.flush().await;
        send_latin_1(&broker, "persistent://latin/telemetry/telemetry-partition-0").await;
    }
    gateway.send("oven.00ff00ff00ff00ff.telemetry", 12).await;
    gateway.flush().await;
    let events = |cloud: &Cloud| cloud.get("/v1/audit").map(|audit| audit["totals"]["delivered"].clone());
    let begun = Instant::now();
    while events(&cloud) != Some(3.into()) {
        assert!(begun.elapsed() < Duration::from_secs(240), "{}", cloud.log());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    cloud.stop();
    assert_eq!(broker.backlog("latin/telemetry/telemetry", "tidegate-cloud"), 0);
}

/// Sends a message that brokers store, but cannot parse and therefore skip.
async fn send_unreadable(broker: &Broker, topic: &str) {
    let mut producer = RawProducer::open(broker, topic).await;
    producer.send(Checksum::Right, b"\xff\xff", b"x").await;
    producer.finish().await;
}

/// While an unreadable message is the last one, the broker reports neither the topic's end nor the acknowledged
/// position.
#[tokio::test(flavor = "multi_thread")]
async fn cloud_stores_preceding_events_when_last_pulsar_message_is_unreadable() {
    let broker = Broker::shared();
    broker.create_namespace("last-lane/telemetry");
    broker.create_partitioned_topic("last-lane/telemetry/telemetry", PARTITIONS);
    let topic = "last-lane/telemetry/telemetry-partition-0";
    let mut gateway = LaneProducer::connect(&broker, "last-lane", "telemetry").await;
    let dir = tempfile::tempdir().unwrap();
    for seq in [4, 8] {
        gateway.send("oven.00ff00ff00ff00ff.telemetry", seq).await;
        gateway.flush().await;
    }
    send_unreadable(&broker, &format!("persistent://{topic}")).await;
    let mut cloud = Cloud::start(&broker, "last-lane", &["telemetry"], dir.path());
    cloud.wait_delivered(2);
    cloud.stop();

    gateway.send("oven.00ff00ff00ff00ff.telemetry", 12).await;
    gateway.flush().await;
    send_unreadable(&broker, &format!("persistent://{topic}")).await;
    // Redeliver everything, as after a crash before any acknowledgment.
    broker.admin("POST", &format!("persistent/{topic}/subscription/tidegate-cloud/resetcursor/0"), "");
    cloud.restart();
    cloud.wait_delivered(3);
    cloud.stop();
    assert_eq!(cloud.stored("telemetry").len(), 3);
}

/// Every gateway may write to every lane.
#[tokio::test(flavor = "multi_thread")]
async fn malformed_pulsar_message_neither_blocks_lane_nor_exhausts_memory() {
    let broker = Broker::shared();
    broker.create_namespace("odd-lane/telemetry");
    broker.create_partitioned_topic("odd-lane/telemetry/telemetry", PARTITIONS);
    let mut odd = RawProducer::open(&broker, "persistent://odd-lane/telemetry/telemetry-partition-0").await;
    let zeros = zstd::bulk::compress(&vec![0; 128 << 20], 1).unwrap();
    for size in [1, 128 << 20] {
        let kind = Some(CompressionType::Zstd as i32);
        let metadata = MessageMetadata { compression: kind, uncompressed_size: Some(size), ..odd.metadata() };
        odd.send(Checksum::Right, &metadata.encode_to_vec(), &zeros).await;
    }
    for count in [i32::MAX, i32::MIN, -1, 0] {
        let metadata = MessageMetadata { num_messages_in_batch: Some(count), ..odd.metadata() };
        odd.send(Checksum::Right, &metadata.encode_to_vec(), b"").await;
    }
    for checksum in [Checksum::Missing, Checksum::Wrong, Checksum::Wrong] {
        let metadata = odd.metadata().encode_to_vec();
        odd.send(checksum, &metadata, b"1").await;
    }
    odd.finish().await;
    let mut gateway = LaneProducer::connect(&broker, "odd-lane", "telemetry").await;
    gateway.send("oven.00ff00ff00ff00ff.telemetry", 4).await;
    gateway.flush().await;
    let dir = tempfile::tempdir().unwrap();
    let mut cloud = Cloud::start(&broker, "odd-lane", &["telemetry"], dir.path());
    let audit = cloud.wait_delivered(1);
    assert_eq!(audit["totals"]["without_stream"], 1, "the one without a checksum can be read, and no other: {audit:#}");
    cloud.stop();
    assert_eq!(broker.backlog("odd-lane/telemetry/telemetry", "tidegate-cloud"), 0);
}
