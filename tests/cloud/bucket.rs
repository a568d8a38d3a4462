//! Tests buckets: each event arrives once and no file is left behind, even if a cloud process or the server crashes.

use std::collections::HashSet;
use std::time::Duration;

use tidegate_common::sys::clock::Clock;
use tidegate_store::checkpoint::{Checkpoint, Position};
use tidegate_store::sinks::{self, LaneLock, LaneSink, OpenOutcome};
use tidegate_topics::EntryId;

use super::contiguity::send_unreadable;
use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::files::{event_files, read_events, read_parquet_lines};
use crate::support::lane_producer::{LaneProducer, PARTITIONS};
use crate::support::s3::S3;
use crate::support::{eventually, size};

const ROUNDS: u64 = 6;

fn events_per_round() -> u64 {
    size(1000, 5000)
}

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
    let rounds = size(2, ROUNDS);
    let events = events_per_round();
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

/// Starts processes that share the bucket of `server`, and nothing else.
fn start_sharing<const N: usize>(broker: &Broker, server: &S3, tenant: &str, dir: &std::path::Path) -> [Cloud; N] {
    broker.create_namespace(&format!("{tenant}/telemetry"));
    broker.create_partitioned_topic(&format!("{tenant}/telemetry/telemetry"), PARTITIONS);
    let keys = format!("rotate_after = \"1s\"\nshared = true\n{}", server.keys());
    std::array::from_fn(|n| {
        let cloud_dir = dir.join(n.to_string());
        std::fs::create_dir(&cloud_dir).unwrap();
        let mut cloud = Cloud::start_with(broker, tenant, &["telemetry"], &cloud_dir, &keys);
        cloud.wait_for("/v1/status", |status| status["ready"] == true);
        cloud
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Maven"]
async fn processes_share_a_bucket_and_store_each_event_once_through_kills_and_pauses() {
    let (broker, server, dir) = (Broker::shared(), S3::start(), tempfile::tempdir().unwrap());
    let mut clouds: [Cloud; 3] = start_sharing(&broker, &server, "shared-bucket", dir.path());
    let mut gateway = LaneProducer::connect(&broker, "shared-bucket", "telemetry").await;
    let events = events_per_round();
    for round in 0..ROUNDS {
        // The number selects the partition, so each of these gateways has one to itself.
        for n in round * events + 1..=(round + 1) * events {
            gateway.send(&format!("press-{}.00ff00ff00ff00ff.telemetry", n % u64::from(PARTITIONS)), n).await;
        }
        gateway.flush().await;
        let cloud = &mut clouds[round as usize % 3];
        match round {
            0 => {
                clouds.iter_mut().for_each(|cloud| _ = cloud.wait_delivered(events as usize));
                let elsewhere = |cloud: &Cloud| cloud.get("/v1/status").unwrap()["lanes"][0]["elsewhere"].as_u64();
                let most = || clouds.iter().filter_map(elsewhere).max();
                eventually("the partitions to be shared", Duration::from_secs(60), most, |most| *most == Some(3)).await;
            }
            1 | 4 => {
                cloud.signal("STOP");
                broker.unload("shared-bucket/telemetry/telemetry");
                tokio::time::sleep(Duration::from_secs(3)).await;
                cloud.signal("CONT");
            }
            _ => {
                tokio::time::sleep(Duration::from_millis(800 + 50 * round)).await;
                cloud.kill9();
                cloud.restart();
            }
        }
    }
    for cloud in &mut clouds {
        cloud.wait_delivered((ROUNDS * events) as usize);
    }
    clouds.iter_mut().for_each(Cloud::stop);
    let stored = read_events(&server.objects().join("plant-7/telemetry")).unwrap();
    let ids: HashSet<_> = stored.iter().map(|event| &event.id).collect();
    assert_eq!((stored.len() as u64, ids.len() as u64), (ROUNDS * events, ROUNDS * events));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Maven"]
async fn bucket_takeover_stores_no_duplicates_when_last_pulsar_message_is_unreadable() {
    let (broker, server, dir) = (Broker::shared(), S3::start(), tempfile::tempdir().unwrap());
    let [mut first, mut second] = start_sharing(&broker, &server, "own", dir.path());
    second.stop();
    let mut gateway = LaneProducer::connect(&broker, "own", "telemetry").await;
    for seq in [4, 8] {
        gateway.send("oven.00ff00ff00ff00ff.telemetry", seq).await;
        gateway.flush().await;
    }
    first.wait_delivered(2);
    first.stop();
    // As after a crash between the commit and its file.
    std::fs::remove_dir_all(server.objects().join("plant-7/telemetry")).unwrap();

    gateway.send("oven.00ff00ff00ff00ff.telemetry", 12).await;
    gateway.flush().await;
    send_unreadable(&broker, "persistent://own/telemetry/telemetry-partition-0").await;
    second.restart();
    second.wait_delivered(3);
    second.stop();
    assert_eq!(read_events(&server.objects().join("plant-7/telemetry")).unwrap().len(), 3);
}

#[test]
#[ignore = "needs Java and Maven"]
fn bucket_rejects_a_former_owner_also_after_old_commits_were_deleted() {
    let (server, dir) = (S3::start(), tempfile::tempdir().unwrap());
    let file = dir.path().join("cloud.toml");
    std::fs::write(&file, format!("[[sink]]\nkind = \"files\"\nshared = true\n{}", server.keys())).unwrap();
    let (config, _) = tidegate_cloud_config::CloudConfig::load(Some(&file), &tidegate_config::Env::empty()).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let open = || {
        let sink = &config.sinks[0];
        let lock = LaneLock::default();
        let never = Default::default();
        match sinks::open(sink, &lock, &config.pulsar, "lane", &Clock::system(), runtime.handle(), &never).unwrap() {
            OpenOutcome::Owned(writer, checkpoint) => (writer, checkpoint),
            OpenOutcome::OwnedByOther(_) => panic!("a bucket has no standby"),
        }
    };
    let at = |entry| Position::new(EntryId { ledger: 1, entry }, 0, 0);
    let [mut owner, mut former, mut paused, mut other] = [(); 4].map(|()| open());
    let advance = |(writer, checkpoint): &mut (Box<dyn LaneSink>, Checkpoint), partition, entry| {
        checkpoint.through.insert(partition, at(entry));
        writer.commit(checkpoint).map(drop)
    };
    advance(&mut owner, 0, 1).unwrap();
    assert!(advance(&mut former, 0, 1).unwrap_err().is_overtaken());
    (2..=40).for_each(|entry| advance(&mut owner, 0, entry).unwrap());
    assert!(advance(&mut paused, 0, 1).unwrap_err().is_overtaken());
    advance(&mut other, 1, 7).unwrap();
    assert_eq!(open().1.through, [(0, at(40)), (1, at(7))].into());
    let kept = std::fs::read_dir(server.objects().join("plant-7/_checkpoints/tidegate-cloud/lane")).unwrap().count();
    assert_eq!(kept, 11, "commits 32 to 41, and the mark of the full one");
}
