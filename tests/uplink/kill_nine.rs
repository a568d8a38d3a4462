//! kill -9 of the edge at random moments under load, with a broker restart in every tenth round: every
//! acknowledged event is in the topic once and in order, as Pulsar's own client counts it.
//!
//! The test `both_are_killed` kills the embedded broker in every round, and the edge in three of four.

use std::time::Duration;

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::http_devices::{HttpDevices, Plan, simulated};
use crate::support::oracle::judge;
use crate::support::process::Tidegate;
use crate::support::random::Random;
use crate::support::witness::{Witness, arrivals, assert_sequences_increase};
use crate::support::{setup, size, wait_for_count};

const DEVICES: usize = 16;
/// Events per second. Without a limit, the devices would leave a restarting Pulsar too little of the processors.
const RATE: u64 = 300;

#[test]
#[ignore = "needs Python"]
fn acknowledged_events_survive_kills_of_gateway_and_broker() {
    kill_mostly_the_gateway(&Broker::embedded());
}

#[test]
#[ignore = "needs Pulsar and Python"]
fn acknowledged_events_survive_kills_of_gateway_and_pulsar() {
    kill_mostly_the_gateway(&Broker::pulsar());
}

#[test]
#[ignore = "needs Python"]
fn gateway_and_embedded_broker_lose_nothing_when_both_are_killed() {
    let rounds = size(4, 100);
    campaign(&Broker::embedded(), rounds, |_, random| (random.below(4) > 0, true));
}

fn kill_mostly_the_gateway(broker: &Broker) {
    campaign(broker, size(6, 100), |round, _| (true, round % 10 == 4));
}

/// `victims` says whether a round kills the edge, and whether it kills the broker.
fn campaign(broker: &Broker, rounds: u64, victims: impl Fn(u64, &mut Random) -> (bool, bool)) {
    let mut random = Random::from_environment();
    let dir = tempfile::tempdir().unwrap();
    setup::provision(binary(), dir.path(), broker, 4);
    let topic = "persistent://tidegate/telemetry/telemetry";
    let witness = Witness::start(&broker.service_url(), topic, &dir.path().join("seen.tsv"));
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &setup::edge_toml(dir.path(), broker));
    edge.wait_ready(Duration::from_secs(30));
    let fleet = HttpDevices::start(Plan {
        url: edge.url(),
        devices: DEVICES,
        events_per_device: u64::MAX,
        rate: RATE,
        data: std::sync::Arc::new(simulated),
        prefix: "device".into(),
    });
    let mut edge_kills = 0;
    for round in 1..=rounds {
        let (kills_edge, kills_broker) = victims(round, &mut random);
        wait_for_count("acknowledged events", round * 10, || fleet.acknowledged());
        if kills_broker {
            // Otherwise the edge could still be waiting to reconnect, and the kill would hit an idle broker.
            wait_for_count("messages since the broker's start", 0, || received(broker));
        }
        std::thread::sleep(Duration::from_millis(random.below(400)));
        if kills_broker {
            broker.kill9();
        }
        if kills_edge {
            edge.kill9();
            edge.restart();
            edge_kills += 1;
        }
        if kills_broker {
            std::thread::sleep(Duration::from_millis(random.below(500)));
            broker.restart();
        }
        edge.wait_ready(Duration::from_secs(30));
        println!("round {round} of {rounds}: {} acknowledged", fleet.acknowledged());
    }
    let ledger = fleet.stop();
    edge.wait_drained(Duration::from_secs(120));
    let acknowledged: u64 = ledger.values().map(|d| d.acknowledged.len() as u64).sum();
    let seen = witness.settle(acknowledged, Duration::from_secs(60));
    let verdict = judge(&ledger, arrivals(&seen));
    println!("{rounds} rounds, {edge_kills} kills of the edge: {verdict:?}");
    assert!(verdict.is_clean(), "seed {}: {verdict:#?}\n{}", random.seed(), edge.log_tail());
    assert!(verdict.acknowledged > rounds * 10, "too little load to mean anything: {verdict:?}");
    assert_sequences_increase(&seen);
}

fn received(broker: &Broker) -> u64 {
    let stats = broker.admin("GET", "persistent/tidegate/telemetry/telemetry/partitioned-stats", "");
    serde_json::from_str::<serde_json::Value>(&stats).unwrap()["msgInCounter"].as_u64().unwrap()
}
