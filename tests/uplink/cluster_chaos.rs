//! Tests repeated failures of the first of two replicating clusters while devices post and the gateway is killed. A
//! cloud at the second cluster must store every acknowledged event once.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::binary;
use crate::support::broker::{Broker, Options};
use crate::support::cloud::Cloud;
use crate::support::http_devices::{HttpDevices, Plan};
use crate::support::oracle::{Arrival, judge};
use crate::support::process::Tidegate;
use crate::support::random::Random;
use crate::support::wait_for_count;
use crate::support::{setup, size};

/// Partition count of both clusters' topics; matches the cloud's configuration.
const PARTITIONS: u32 = crate::support::lane_producer::PARTITIONS;

/// Timeout for a failover, which takes 2 s plus up to 10 s to detect a silent connection.
const MOVED_WITHIN: Duration = Duration::from_secs(60);

/// A way in which a cluster fails.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// Connections are refused.
    Closed,
    /// Its broker is killed.
    Killed,
    /// Traffic is dropped, but connections stay open.
    Silent,
    /// The broker process is frozen.
    Still,
}

const LOSSES: [Loss; 4] = [Loss::Silent, Loss::Killed, Loss::Still, Loss::Closed];

impl Loss {
    fn begin(self, cluster: &Broker) {
        match self {
            Self::Closed => cluster.proxy().close(),
            Self::Killed => cluster.kill9(),
            Self::Silent => cluster.proxy().silence(true),
            Self::Still => signal(cluster, "STOP"),
        }
    }

    fn end(self, cluster: &Broker) {
        match self {
            Self::Closed => cluster.proxy().open(),
            Self::Killed => cluster.restart(),
            Self::Silent => cluster.proxy().silence(false),
            Self::Still => signal(cluster, "CONT"),
        }
    }
}

fn signal(broker: &Broker, name: &str) {
    assert!(Command::new("kill").args([&format!("-{name}"), &broker.pid().to_string()]).status().unwrap().success());
}

/// Returns a payload that is unchanged when the cloud parses and serializes it.
fn counted(_: usize, n: u64) -> Vec<u8> {
    format!("{{\"n\":{n}}}").into_bytes()
}

/// Waits until `cluster` confirms more events and returns the elapsed time.
fn arrives_at(edge: &mut Tidegate, cluster: &str) -> Duration {
    let confirmed = |edge: &Tidegate| {
        let lane = edge.get("/v1/status")?["lanes"][0].take();
        (lane["link"]["cluster"] == cluster).then(|| lane["confirmed_seq"].as_u64()).flatten()
    };
    let begun = Instant::now();
    edge.wait_for(&format!("to use {cluster}"), MOVED_WITHIN, |edge| confirmed(edge).is_some());
    let before = confirmed(edge);
    edge.wait_for(&format!("to deliver to {cluster}"), MOVED_WITHIN, |edge| confirmed(edge) > before);
    begun.elapsed()
}

#[test]
#[ignore = "needs Pulsar"]
fn each_event_is_stored_once_while_primary_cluster_flaps() {
    let rounds = size(1, LOSSES.len() as u64);
    let mut random = Random::from_environment();
    let dir = tempfile::tempdir().unwrap();
    // Replication from the second cluster also goes through the first one's proxy.
    let (east, west) = (Broker::pulsar_with(Options { proxied: true, ..Options::default() }), Broker::pulsar());
    setup::provision_replicated(binary(), dir.path(), [&east, &west], PARTITIONS);
    let mut cloud = Cloud::start(&west, "tidegate", &["telemetry"], &dir.path().join("cloud"));
    let config = format!(
        "{}cluster = \"east\"\nstandby = [\"west {}\"]\nfail_over_after = \"2s\"\nfail_back_after = \"2s\"\n",
        setup::edge_toml(dir.path(), &east),
        west.service_url()
    );
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
    edge.wait_ready(Duration::from_secs(30));
    let fleet = HttpDevices::start(Plan {
        url: edge.url(),
        devices: 16,
        events_per_device: u64::MAX,
        rate: size(100, 400),
        data: Arc::new(counted),
        prefix: "device".into(),
    });
    arrives_at(&mut edge, "east");
    for n in 0..rounds {
        let loss = LOSSES[n as usize % LOSSES.len()];
        loss.begin(&east);
        let over = arrives_at(&mut edge, "west");
        if random.below(2) == 0 {
            // After a restart the gateway tries the first cluster, which is still down.
            edge.kill9();
            edge.restart();
            edge.wait_ready(Duration::from_secs(30));
            arrives_at(&mut edge, "west");
        }
        loss.end(&east);
        let back = arrives_at(&mut edge, "east");
        wait_for_count("acknowledged events", (n + 1) * 400, || fleet.acknowledged());
        println!("{n}: {loss:?}, {over:.1?} to the second, {back:.1?} back; {} acknowledged", fleet.acknowledged());
    }
    let ledger = fleet.stop();
    edge.wait_drained(Duration::from_secs(60));

    let acknowledged: u64 = ledger.values().map(|device| device.acknowledged.len() as u64).sum();
    let audit = cloud.wait_for("/v1/audit", |audit| {
        audit["totals"]["delivered"].as_u64() >= Some(acknowledged) && audit["totals"]["missing"] == 0
    });
    cloud.stop();
    let stored = cloud.stored("telemetry").into_iter().map(|(_, event)| Arrival {
        id: event["id"].as_str().unwrap().to_owned(),
        crc: crc32fast::hash(event["data"].to_string().as_bytes()),
    });
    let verdict = judge(&ledger, stored);
    println!("{rounds} fail-overs, {verdict:?}; removed as duplicates: {}", audit["totals"]["duplicates_removed"]);
    // Order is not checked: replicated events arrive later than direct ones.
    let wrong = verdict.missing + verdict.duplicates + verdict.altered;
    assert_eq!(wrong, 0, "seed {}: {verdict:#?}\n{}", random.seed(), edge.log_tail());
    assert!(verdict.acknowledged > rounds * 400, "too little load to mean anything: {verdict:?}");
}
