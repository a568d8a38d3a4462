//! Two clusters, one edge: what a device got a 202 for at the first cluster's edge arrives once, in order, at a
//! consumer of the second, also when the edge is killed in between.

use std::sync::Arc;
use std::time::Duration;

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::http_devices::{HttpDevices, Plan, simulated};
use crate::support::oracle::judge;
use crate::support::process::Tidegate;
use crate::support::setup;
use crate::support::witness::{Witness, arrivals};

#[test]
#[ignore = "needs Pulsar"]
fn gateway_events_reach_geo_replicated_pulsar_cluster_exactly_once() {
    let dir = tempfile::tempdir().unwrap();
    let (west, east) = (Broker::pulsar(), Broker::pulsar());
    setup::provision_replicated(binary(), dir.path(), [&west, &east], 2);

    let topic = "persistent://tidegate/telemetry/telemetry";
    let there = Witness::start(&east.service_url(), topic, &dir.path().join("east.tsv"));
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &setup::edge_toml(dir.path(), &west));
    edge.wait_ready(Duration::from_secs(30));
    let fleet = HttpDevices::start(Plan {
        url: edge.url(),
        devices: 8,
        events_per_device: 100,
        rate: 400,
        data: Arc::new(simulated),
        prefix: "geo".into(),
    });
    while fleet.acknowledged() < 300 {
        std::thread::sleep(Duration::from_millis(10));
    }
    edge.kill9();
    edge.restart();
    while !fleet.done() {
        std::thread::sleep(Duration::from_millis(20));
    }
    let ledger = fleet.stop();
    edge.wait_drained(Duration::from_secs(60));
    let verdict = judge(&ledger, arrivals(&there.settle(800, Duration::from_secs(60))));
    println!("at the other cluster: {verdict:?}");
    assert!(verdict.is_clean() && verdict.delivered == 800, "{verdict:#?}\n{}", edge.log_tail());
}
