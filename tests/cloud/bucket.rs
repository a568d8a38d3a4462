//! Tests uploads to a bucket: each event arrives once and no file is left behind, even if the cloud or the server
//! crashes.

use std::collections::HashSet;
use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::eventually;
use crate::support::files::read_events;
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::s3::S3;

const ROUNDS: u64 = 6;
const EVENTS: u64 = 5_000;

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
    for round in 0..ROUNDS {
        for seq in round * EVENTS + 1..=(round + 1) * EVENTS {
            gateway.send("press-1.00ff00ff00ff00ff.telemetry", seq).await;
        }
        gateway.flush().await;
        if round % 2 == 0 {
            // The lane continues without the bucket and reports the problem.
            server.kill9();
            cloud.wait_for("/v1/status", |status| status["lanes"][0]["problems"]["bucket"].is_object());
            assert_eq!(cloud.get("/v1/status").unwrap()["ready"], true);
            server.restart();
        } else {
            cloud.kill9();
            cloud.restart();
        }
    }
    cloud.wait_delivered((ROUNDS * EVENTS) as usize);
    // A file may be renamed while the directory is read.
    let left = || (read_events(&cloud.events).map_or(usize::MAX, |left| left.len()), cloud.get("/v1/status"));
    eventually("everything to be in the bucket", Duration::from_secs(60), left, |(left, _)| *left == 0).await;
    cloud.stop();

    let stored = read_events(&server.objects()).unwrap();
    let ids: HashSet<_> = stored.iter().map(|event| &event.id).collect();
    assert_eq!((stored.len() as u64, ids.len() as u64), (ROUNDS * EVENTS, ROUNDS * EVENTS));
    let day = std::fs::read_dir(server.objects().join("plant-7/telemetry")).unwrap().next().unwrap().unwrap();
    assert!(day.file_name().to_string_lossy().starts_with("20"), "{day:?}");
}
