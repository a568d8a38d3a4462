//! Tests the uplink against a real broker: connection faults do not lose, duplicate or reorder events.

use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::uplink::{InProcessUplink, config};
use crate::support::{eventually, size};
use tidegate_config::edge::Compression;

const TOPIC: &str = "telemetry/telemetry";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn uplink_delivers_each_event_once_and_unaltered_with_every_compression_type() {
    let broker = Broker::shared();
    broker.create_namespace("plain/telemetry");
    broker.create_partitioned_topic(&format!("plain/{TOPIC}"), 4);
    let mut config = config(&broker.service_url(), "plain");
    let mut edge = InProcessUplink::start(config.clone());
    let events = size(2000, 10_000);
    // Pulsar's own client reads all of them in the end.
    for next in [Compression::Lz4, Compression::None, Compression::Zstd] {
        edge.append(events, 50, 200).await;
        eventually(
            "all confirmed",
            Duration::from_secs(60),
            || (edge.confirmed(), edge.link()),
            |s| s.0 == edge.appended,
        )
        .await;
        assert_eq!(edge.link().warning, None);
        edge.disconnect().await;
        config.uplink.compression = next;
        edge.connect(&config);
    }
    edge.disconnect().await;
    let counted = count(&broker.service_url(), &format!("persistent://plain/{TOPIC}"));
    assert_eq!((counted.messages, counted.distinct, counted.missing), (3 * events, 3 * events, 0), "{counted:?}");
    assert_eq!((counted.out_of_order, counted.altered, counted.partitions), (0, 0, 1), "{counted:?}");
    let first = &counted.first;
    let seq = first["properties"]["tg_seq"].as_str().unwrap().parse::<u64>().unwrap();
    assert_eq!(first["key"], format!("dev-{}", seq % 50));
    assert_eq!(first["event_time"], 1_700_000_000_000 + seq);
    assert_eq!(first["properties"]["ce_id"], format!("e-{seq}"));
    assert_eq!(first["properties"]["ce_type"], "reading");
    assert_eq!(first["properties"]["ce_site"], "plant-7");
    assert_eq!(first["properties"]["content-type"], "application/json");
}
