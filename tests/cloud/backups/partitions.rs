//! Adds partitions to a lane under load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::site::AuditedSite;
use super::{PATIENCE, binary, require, wait_until};
use crate::support::files::read_events;
use crate::support::http_devices::{HttpDevices, Ledger, Plan, simulated};
use crate::support::oracle::judge;
use crate::support::random::Random;
use crate::support::witness::{Witness, arrivals, assert_sequences_increase};
use crate::support::{setup, size, wait_for_count};

const TOPIC: &str = "persistent://tidegate/telemetry/telemetry";

/// Starts another gateway, with devices that send until they are stopped.
fn add_loaded_gateway(site: &mut AuditedSite) -> HttpDevices {
    let name = format!("press-{}", site.gateways.len());
    let gateway = site.add_machine(&name, None);
    let (url, prefix) = (site.gateways[gateway].process.url(), format!("{name}-device"));
    HttpDevices::start(Plan {
        url,
        devices: 3,
        events_per_device: u64::MAX,
        rate: size(10, 100),
        data: Arc::new(simulated),
        prefix,
    })
}

#[test]
#[ignore = "needs Python"]
fn partitions_grow_under_load_without_loss_duplicates_or_disorder() {
    let (mut site, mut random) = (AuditedSite::start(), Random::from_environment());
    let mut fleets = vec![add_loaded_gateway(&mut site), add_loaded_gateway(&mut site)];
    for partitions in [3, 4, 6, 8] {
        for fleet in &fleets {
            wait_for_count("acknowledged events", fleet.acknowledged() + 20, || fleet.acknowledged());
        }
        // The victim is down while the topic grows, and comes back with events that were in flight.
        let victim = usize::try_from(random.below(fleets.len() as u64)).unwrap();
        site.gateways[victim].process.kill9();
        setup::provision(binary(), site.dir(), &site.broker, partitions);
        site.gateways[victim].start_again();
        site.reconnect_all();
        fleets.push(add_loaded_gateway(&mut site));
    }
    fleets.iter().for_each(|fleet| wait_for_count("acknowledged events", 20, || fleet.acknowledged()));
    let ledger: Ledger = fleets.into_iter().flat_map(HttpDevices::stop).collect();
    site.gateways.iter_mut().for_each(|gateway| gateway.process.wait_drained(PATIENCE));

    let accepted: u64 = site.gateways.iter().map(|gateway| gateway.lane()["last_seq"].as_u64().unwrap()).sum();
    let seen =
        Witness::start(&site.broker.service_url(), TOPIC, &site.dir().join("seen.tsv")).settle(accepted, PATIENCE);
    let verdict = judge(&ledger, arrivals(&seen));
    assert!(verdict.is_clean(), "in the topic: {verdict:#?}");
    assert_sequences_increase(&seen);
    let mut partitions: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for message in &seen {
        partitions.entry(message.stream.split('.').next().unwrap()).or_default().insert(&message.topic);
    }
    assert!(partitions.values().all(|used| used.len() == 1), "{partitions:?}");
    let is_new = |topic: &&str| !topic.ends_with("-0") && !topic.ends_with("-1");
    assert!(partitions.values().flatten().any(is_new), "{partitions:?}");

    wait_until(|| {
        let audit = site.clouds[0].get("/v1/audit").ok_or("the audit is not available")?;
        let totals = &audit["totals"];
        let faults = ["missing", "reported_lost", "duplicates_removed", "order_violations", "unchecked"];
        let is_whole = totals["acknowledged"] == seen.len() && totals["delivered"] == seen.len();
        require(is_whole && faults.iter().all(|key| totals[key] == 0), || format!("{} sent: {audit}", seen.len()))
    });
    let verdict = judge(&ledger, read_events(&site.sink_dir()).unwrap());
    assert!(verdict.is_clean(), "in the sink: {verdict:#?}");
}
