//! Tests buckets: each event arrives once and no file is left behind, even if a cloud process or the server crashes.

use std::collections::HashSet;
use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::files::{event_files, read_events, read_parquet_lines};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::s3::S3;
use crate::support::{eventually, size};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Maven"]
async fn bucket_stores_each_event_once_across_cloud_and_server_kills() {
    let (broker, mut server) = (Broker::shared(), S3::start());
    broker.create_namespace("bucket/telemetry");
    broker.create_partitioned_topic("bucket/telemetry/telemetry", PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    // Additional configuration keys for the sink.
    let keys = format!("rotate_after = \"2s\"\n{}", server.keys());
    let mut cloud = Cloud::start_with(&broker, "bucket", &["telemetry"], dir.path(), &keys);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    let mut gateway = LaneProducer::connect(&broker, "bucket", "telemetry").await;
    let rounds = size(2, 6);
    let events = size(1000_u64, 5000);
    for round in 0..rounds {
        for seq in round * events + 1..=(round + 1) * events {
            gateway.send("press-1.00ff00ff00ff00ff.telemetry", seq).await;
        }
        if round % 2 == 0 {
            // The lane continues without the bucket and reports the problem. The last batches come after the kill.
            server.kill9();
            gateway.flush().await;
            cloud.wait_for("/v1/status", |status| status["lanes"][0]["problems"]["bucket"].is_object());
            assert_eq!(cloud.get("/v1/status").unwrap()["ready"], true);
            server.restart();
        } else {
            gateway.flush().await;
            cloud.kill9();
            cloud.restart();
        }
    }
    cloud.wait_delivered((rounds * events) as usize);
    let left = || (read_events(&cloud.events).unwrap().len(), cloud.get("/v1/status"));
    eventually("everything to be in the bucket", Duration::from_secs(60), left, |(left, _)| *left == 0).await;
    cloud.stop();

    let stored = read_events(&server.objects()).unwrap();
    let ids: HashSet<_> = stored.iter().map(|event| &event.id).collect();
    assert_eq!((stored.len() as u64, ids.len() as u64), (rounds * events, rounds * events));
    // Other programs read every object, so no event may be in two of them.
    assert_eq!(read_parquet_lines(&server.objects()).unwrap().len(), stored.len());
    let day = server.objects().join("plant-7/telemetry/date=2026-01-31");
    for object in event_files(&server.objects()).unwrap() {
        assert!(object.parent() == Some(&day) && object.extension().unwrap() == "parquet", "{object:?}");
    }
}
