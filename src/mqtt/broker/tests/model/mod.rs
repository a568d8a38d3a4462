//! Tests the broker with conforming clients and crashes, against an oracle that tracks its guarantees.

mod device;
mod faults;
mod oracle;
mod world;

use faults::{InjectedFault, PLANTED};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use world::{Outcome, World};

use crate::packet::QoS;

/// A broken promise that the model has found. It is only shown.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(String);

impl From<String> for Violation {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for Violation {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

/// A message's unique number, or 0 for an empty payload.
pub type Payload = u32;

const TOPICS: [&str; 3] = ["a", "b/c", "s"];
/// Matched only by a shared subscription, except in [`Site::Both`].
const SHARED_TOPIC: &str = "s";
const FILTERS: [&str; 6] = ["a", "b/c", "+/c", "b/#", "$share/g/s", "s"];
/// Indexes in [`FILTERS`] of the shared filter and of the non-shared filter for the same topic.
const SHARED: usize = 4;
const OWN: usize = 5;

fn number(payload: &[u8]) -> Payload {
    let text = std::str::from_utf8(payload).unwrap_or_default();
    text.split(' ').next().and_then(|n| n.parse().ok()).unwrap_or(0)
}

/// One step of a test case. Times, lengths and indexes wrap around to the valid range.
#[derive(Clone, Debug)]
pub enum Op {
    Connect {
        device: usize,
        clean: bool,
        expiry_s: u32,
    },
    Lose {
        device: usize,
    },
    /// The client loses its outgoing state and restarts at packet ID 1. Its session remains.
    Forget {
        device: usize,
    },
    Disconnect {
        device: usize,
        expiry: bool,
    },
    Subscribe {
        device: usize,
        filter: usize,
        qos: QoS,
    },
    Unsubscribe {
        device: usize,
        filter: usize,
    },
    Publish {
        device: usize,
        topic: usize,
        qos: QoS,
        retain: bool,
        empty: bool,
    },
    Server {
        device: usize,
        packets: usize,
    },
    Store {
        device: usize,
        pick: usize,
        count: usize,
        ok: bool,
        tell: bool,
    },
    Take {
        device: usize,
        max_bytes: usize,
    },
    Client {
        device: usize,
        packets: usize,
        lazy: bool,
    },
    Acknowledge {
        device: usize,
        pick: usize,
    },
    Sync {
        part: usize,
    },
    Pass {
        ms: u64,
    },
    Crash {
        part: usize,
        long: bool,
    },
    Tidy {
        max_bytes: usize,
    },
}

/// The initial subscriptions, which also determine most publish topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Site {
    /// Each device has a different filter.
    Mixed,
    /// All devices share one subscription.
    Shared,
    /// All devices share one subscription, and each also subscribes to the topic directly.
    Both,
}

fn op(site: Site) -> impl Strategy<Value = Op> {
    let device = || 0..4_usize;
    let topics = if site == Site::Mixed { 0..TOPICS.len() } else { TOPICS.len() - 1..TOPICS.len() };
    let filters = match site {
        Site::Mixed => 0..OWN,
        Site::Shared => SHARED..OWN,
        Site::Both => SHARED..FILTERS.len(),
    };
    let qos =
        || prop_oneof![Just(QoS::AtMostOnce), Just(QoS::AtLeastOnce), Just(QoS::ExactlyOnce), Just(QoS::ExactlyOnce)];
    prop_oneof![
        10 => (device(), prop::bool::weighted(0.15), prop_oneof![Just(0), Just(5), Just(1_000), Just(1_000)])
            .prop_map(|(device, clean, expiry_s)| Op::Connect { device, clean, expiry_s }),
        3 => device().prop_map(|device| Op::Lose { device }),
        2 => device().prop_map(|device| Op::Forget { device }),
        2 => (device(), prop::bool::weighted(0.2)).prop_map(|(device, expiry)| Op::Disconnect { device, expiry }),
        8 => (device(), filters.clone(), qos()).prop_map(|(device, filter, qos)| Op::Subscribe { device, filter, qos }),
        1 => (device(), filters).prop_map(|(device, filter)| Op::Unsubscribe { device, filter }),
        20 => (device(), topics, qos(), prop::bool::weighted(0.2), prop::bool::weighted(0.3))
            .prop_map(|(device, topic, qos, retain, empty)| Op::Publish { device, topic, qos, retain, empty }),
        25 => (device(), 1..6_usize).prop_map(|(device, packets)| Op::Server { device, packets }),
        15 => (device(), 0..4_usize, 1..4_usize, prop::bool::weighted(0.95), prop::bool::weighted(0.9))
            .prop_map(|(device, pick, count, ok, tell)| Op::Store { device, pick, count, ok, tell }),
        15 => (device(), prop_oneof![Just(1), Just(50), Just(10_000)])
            .prop_map(|(device, max_bytes)| Op::Take { device, max_bytes }),
        25 => (device(), 1..6_usize, prop::bool::weighted(0.2))
            .prop_map(|(device, packets, lazy)| Op::Client { device, packets, lazy }),
        3 => (device(), 0..4_usize).prop_map(|(device, pick)| Op::Acknowledge { device, pick }),
        10 => (1..5_usize).prop_map(|part| Op::Sync { part }),
        2 => prop_oneof![Just(500), Just(3_000), Just(6_000)].prop_map(|ms| Op::Pass { ms }),
        2 => (0..5_usize, any::<bool>()).prop_map(|(part, long)| Op::Crash { part, long }),
        3 => prop_oneof![Just(1), Just(200), Just(100_000)].prop_map(|max_bytes| Op::Tidy { max_bytes }),
    ]
}

fn ops(site: Site) -> impl Strategy<Value = Vec<Op>> {
    prop::collection::vec(op(site), 1..120)
}

fn run(site: Site, tight: bool, fault: InjectedFault, ops: &[Op]) -> Outcome {
    let mut world = World::new(site, tight, fault);
    for device in 0..world.devices.len() {
        // Connects every device so that most operations have an effect.
        world.step(&Op::Connect { device, clean: false, expiry_s: 1_000 })?;
        world.step(&Op::Sync { part: 4 })?;
        world.step(&Op::Client { device, packets: 1, lazy: false })?;
        let filters = match site {
            Site::Mixed => device..device + 1,
            Site::Shared => SHARED..OWN,
            Site::Both => SHARED..FILTERS.len(),
        };
        for filter in filters {
            world.step(&Op::Subscribe { device, filter, qos: QoS::ExactlyOnce })?;
        }
    }
    for op in ops {
        world.step(op)?;
    }
    world.settle()
}

proptest! {
    #![proptest_config(tidegate_common::cases!(150))]

    #[test]
    fn mqtt_delivery_guarantees_hold_under_random_operations(
        tight in prop::bool::weighted(0.2),
        ops in ops(Site::Mixed)
    ) {
        prop_assert_eq!(run(Site::Mixed, tight, InjectedFault::None, &ops), Ok(()));
    }

    #[test]
    fn shared_subscription_guarantees_hold_under_random_operations(
        tight in prop::bool::weighted(0.2),
        ops in ops(Site::Shared)
    ) {
        prop_assert_eq!(run(Site::Shared, tight, InjectedFault::None, &ops), Ok(()));
    }

    #[test]
    fn mixed_shared_and_plain_subscription_guarantees_hold_under_random_operations(
        tight in prop::bool::weighted(0.2), ops in ops(Site::Both),
    ) {
        prop_assert_eq!(run(Site::Both, tight, InjectedFault::None, &ops), Ok(()));
    }
}

/// The message is stored, its connection is taken over before the result arrives, and the outbox is busy when it is
/// resent.
#[test]
fn resent_qos_2_message_possibly_already_stored_is_not_rejected_by_busy_outbox() {
    let qos = QoS::ExactlyOnce;
    let ops = [
        Op::Publish { device: 0, topic: 0, qos, retain: false, empty: false },
        Op::Server { device: 0, packets: 2 },
        Op::Store { device: 0, pick: 0, count: 1, ok: true, tell: false },
        Op::Connect { device: 0, clean: false, expiry_s: 1_000 },
        Op::Sync { part: 4 },
        Op::Client { device: 0, packets: 1, lazy: false },
        Op::Server { device: 0, packets: 1 },
        Op::Store { device: 0, pick: 0, count: 1, ok: false, tell: true },
    ];
    run(Site::Mixed, false, InjectedFault::None, &ops).unwrap();
}

/// The message is stored, its client requests a clean start, and the gateway crashes before it replies. A client that
/// resends its old in-flight message creates a new one; [MQTT-3.1.2-4] requires the client to discard it.
#[test]
fn crash_during_clean_start_causes_no_duplicate_message() {
    let qos = QoS::ExactlyOnce;
    let ops = [
        Op::Publish { device: 0, topic: 0, qos, retain: false, empty: false },
        Op::Server { device: 0, packets: 2 },
        Op::Store { device: 0, pick: 0, count: 1, ok: true, tell: false },
        Op::Connect { device: 0, clean: true, expiry_s: 1_000 },
        Op::Crash { part: 4, long: false },
        Op::Connect { device: 0, clean: false, expiry_s: 1_000 },
    ];
    run(Site::Mixed, false, InjectedFault::None, &ops).unwrap();
    let violation = run(Site::Mixed, false, InjectedFault::KeptAfterCleanStart, &ops).unwrap_err();
    assert_eq!(violation.to_string(), "1 is 2 times in the outbox");
}

/// Neither message was acknowledged, so a crash between their records can leave the first one retained.
#[test]
fn crash_between_two_unacknowledged_retained_publishes_keeps_mqtt_state_valid() {
    let publish = || Op::Publish { device: 1, topic: 2, qos: QoS::ExactlyOnce, retain: true, empty: false };
    let ops = [
        publish(),
        publish(),
        Op::Server { device: 1, packets: 3 },
        Op::Store { device: 1, pick: 0, count: 2, ok: true, tell: true },
        Op::Connect { device: 0, clean: false, expiry_s: 0 },
        Op::Crash { part: 1, long: false },
        Op::Connect { device: 1, clean: true, expiry_s: 0 },
    ];
    assert_eq!(run(Site::Shared, true, InjectedFault::None, &ops), Ok(()));
}

/// A clean start ends the session that holds the message, and a client without a persistent session inherits it. If the
/// crash restored the ended session, a third member would inherit the message too.
#[test]
fn reassigned_qos_2_message_reaches_one_member_across_power_failure() {
    let qos = QoS::ExactlyOnce;
    let ops = [
        Op::Publish { device: 2, topic: 2, qos, retain: false, empty: false },
        Op::Server { device: 1, packets: 1 },
        Op::Connect { device: 3, clean: false, expiry_s: 0 },
        Op::Server { device: 2, packets: 2 },
        Op::Store { device: 2, pick: 0, count: 1, ok: true, tell: true },
        Op::Connect { device: 0, clean: false, expiry_s: 0 },
        Op::Connect { device: 0, clean: false, expiry_s: 0 },
        Op::Crash { part: 0, long: false },
        Op::Connect { device: 0, clean: false, expiry_s: 0 },
        Op::Lose { device: 0 },
        Op::Connect { device: 3, clean: false, expiry_s: 0 },
        Op::Subscribe { device: 3, filter: SHARED, qos },
        Op::Server { device: 3, packets: 1 },
        Op::Connect { device: 1, clean: true, expiry_s: 0 },
        Op::Take { device: 3, max_bytes: 1 },
        Op::Client { device: 3, packets: 2, lazy: false },
        Op::Crash { part: 0, long: false },
    ];
    assert_eq!(run(Site::Shared, false, InjectedFault::None, &ops), Ok(()));
}

/// Number of cases generated per seed.
const CASES_OF_SEED: u32 = 50;

/// Random cases are only useful if they detect faults. Some faults need 3,000 cases on average, so the search starts at
/// a known good seed. If a change invalidates that seed, the search continues; copy the printed seed into [`PLANTED`].
#[test]
fn mqtt_broker_simulation_detects_each_injected_bug() {
    for (fault, first) in PLANTED {
        let site = fault.site();
        let finds = |seed: &u64| {
            let config =
                Config { cases: CASES_OF_SEED, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
            let mut bytes = [0; 32];
            bytes[..8].copy_from_slice(&seed.to_le_bytes());
            let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
            let mut runner = TestRunner::new_with_rng(config, rng);
            runner
                .run(&ops(site), |ops| run(site, false, fault, &ops).map_err(|e| TestCaseError::fail(e.to_string())))
                .is_err()
        };
        // Tries far more seeds than needed, so that no fault is missed by chance.
        let last = first + 2000;
        let seed = (first..last).find(finds);
        println!("{fault:?}: found by seed {}", seed.unwrap_or_else(|| panic!("{fault:?} was not found")));
    }
}
