//! Injects random faults into a gateway, its link and its broker while devices post. Every acknowledged event must be
//! in the topic once and in order, as counted by Pulsar's own client.
//!
//! At the long size, a fault lasts up to a minute.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::support::binary;
use crate::support::broker::{Broker, Options};
use crate::support::http_devices::{HttpDevices, Plan, simulated};
use crate::support::oracle::judge;
use crate::support::process::{Tidegate, run};
use crate::support::random::Random;
use crate::support::tokens::{authentication, token};
use crate::support::wait_for_count;
use crate::support::witness::{Witness, arrivals, assert_sequences_increase};
use crate::support::{setup, size};

/// Token lifetime in seconds, longer than any run.
const A_DAY: u32 = 86_400;
const PARTITIONS: u32 = 4;

/// Events per second; low enough that a minute's backlog drains within seconds.
const RATE: u64 = 800;

/// Maximum time from the end of a fault to the next confirmed event. Detecting a silent link takes up to 10 s, and
/// other tests load the machine.
const BACK_MAX: Duration = Duration::from_secs(60);

/// Timeout for draining the backlog of ten faults.
const DRAINED_WITHIN: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// kill -9 of the gateway.
    Edge,
    /// kill -9 of the broker.
    Broker,
    /// The broker process is frozen.
    Pause,
    /// The topic is unloaded and loaded again.
    Unload,
    /// All connections are closed.
    Cut,
    /// Traffic is dropped, but connections stay open.
    Silence,
    /// Bandwidth drops to a hundredth.
    Slow,
    /// Everything arrives byte by byte.
    Slices,
    /// Connections are refused.
    Closed,
    /// A captive portal answers instead of the broker.
    Portal,
    /// Connections are repeatedly closed during the handshake.
    Flapping,
    /// The gateway's permissions are revoked, then granted again.
    Forbidden,
}

const ALL: [Fault; 12] = [
    Fault::Edge,
    Fault::Broker,
    Fault::Pause,
    Fault::Unload,
    Fault::Cut,
    Fault::Silence,
    Fault::Slow,
    Fault::Slices,
    Fault::Closed,
    Fault::Portal,
    Fault::Flapping,
    Fault::Forbidden,
];

struct FaultInjector {
    broker: Broker,
    edge: Tidegate,
    random: Random,
    /// The longest fault, in ms.
    longest: u64,
    /// The cloud's configuration.
    cloud: PathBuf,
}

impl FaultInjector {
    /// Short faults are more frequent than long ones.
    fn wait(&mut self) {
        let most = self.random.below(self.longest);
        sleep(Duration::from_millis(self.random.below(most)));
    }

    fn signal_broker(&self, name: &str) {
        let pid = self.broker.pid().to_string();
        assert!(Command::new("kill").args([&format!("-{name}"), &pid]).status().unwrap().success());
    }

    fn strike(&mut self, fault: Fault) {
        match fault {
            Fault::Edge => {
                self.edge.kill9();
                self.edge.restart();
                self.edge.wait_ready(Duration::from_secs(30));
            }
            Fault::Broker => {
                self.broker.kill9();
                self.wait();
                self.broker.restart();
            }
            Fault::Pause => {
                self.signal_broker("STOP");
                self.wait();
                self.signal_broker("CONT");
            }
            Fault::Unload => {
                let partition = self.random.below(PARTITIONS.into());
                self.broker.unload(&format!("tidegate/telemetry/telemetry-partition-{partition}"));
            }
            Fault::Cut => self.broker.proxy().cut(),
            Fault::Silence => {
                self.broker.proxy().silence(true);
                self.wait();
                self.broker.proxy().silence(false);
            }
            Fault::Slow => {
                self.broker.proxy().slow(2000);
                self.wait();
                self.broker.proxy().slow(0);
            }
            Fault::Slices => {
                self.broker.proxy().slices(true);
                self.wait();
                self.broker.proxy().slices(false);
            }
            Fault::Closed => {
                self.broker.proxy().close();
                self.wait();
                self.broker.proxy().open();
            }
            Fault::Portal => {
                self.broker.proxy().portal(true);
                self.wait();
                self.broker.proxy().portal(false);
            }
            Fault::Flapping => {
                for _ in 0..=self.random.below(8) {
                    self.broker.proxy().cut();
                    sleep(Duration::from_millis(self.random.below(60)));
                }
            }
            Fault::Forbidden => {
                self.access("revoke");
                self.wait();
                self.access("grant");
            }
        }
    }

    /// Runs `tidegate broker access` for the gateway.
    fn access(&self, what: &str) {
        let (code, _, error) =
            run(binary(), &["broker", "access", what, "edge-1", "--config", &self.cloud.to_string_lossy()]);
        assert_eq!(code, 0, "{what}: {error}");
    }

    /// Waits until more events are confirmed and returns the elapsed time.
    fn comes_back(&mut self) -> Duration {
        let confirmed = |edge: &Tidegate| edge.get("/v1/status")?["lanes"][0]["confirmed_seq"].as_u64();
        let (before, begun) = (confirmed(&self.edge), Instant::now());
        assert!(before.is_some(), "{}", self.edge.log_tail());
        self.edge.wait_for("more events in Pulsar", BACK_MAX, |edge| confirmed(edge) > before);
        begun.elapsed()
    }
}

#[test]
#[ignore = "needs Python"]
fn events_arrive_once_and_in_order_despite_link_faults() {
    let all = ALL.len() as u64;
    let faults = size(all, 40);
    let random = Random::from_environment();
    let dir = tempfile::tempdir().unwrap();
    let admin = token("admin", A_DAY);
    let (conf, admin_token) = (authentication(&admin), Some(admin.clone()));
    let broker = Broker::start_with(Options { proxied: true, conf, admin_token, ..Options::default() });
    setup::provision(binary(), dir.path(), &broker, PARTITIONS);
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, token("edge-1", A_DAY)).unwrap();
    let config = format!("{}token_file = {token_file:?}\n", setup::edge_toml(dir.path(), &broker));
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
    edge.wait_ready(Duration::from_secs(30));
    let fleet = HttpDevices::start(Plan {
        url: edge.url(),
        devices: 16,
        events_per_device: u64::MAX,
        rate: size(RATE / 3, RATE),
        data: Arc::new(simulated),
        prefix: "device".into(),
    });
    let longest = size(3000, 60_000);
    let mut injector = FaultInjector { broker, edge, random, longest, cloud: dir.path().join("provision.toml") };
    injector.access("grant");
    let mut slowest: BTreeMap<Fault, Duration> = BTreeMap::new();
    for n in 0..faults {
        // Each fault twice, then random ones.
        let fault = ALL[if n < 2 * all { n % all } else { injector.random.below(all) } as usize];
        injector.strike(fault);
        // Every second fault hits before the gateway has recovered from the previous one.
        if (n + n / all).is_multiple_of(2) {
            let took = injector.comes_back();
            let slowest = slowest.entry(fault).or_default();
            *slowest = took.max(*slowest);
        }
        // Without this pause, almost all events would be delivered only after the last fault.
        if n % 10 == 9 {
            // Devices keep posting, so less than one second of events counts as drained.
            let is_drained = |edge: &Tidegate| edge.backlog().is_some_and(|events| events < RATE);
            injector.edge.wait_for("to deliver what has piled up", DRAINED_WITHIN, is_drained);
        }
        wait_for_count("acknowledged events", (n + 1) * 100, || fleet.acknowledged());
        println!("{n}: {fault:?}, {} acknowledged", fleet.acknowledged());
    }
    let ledger = fleet.stop();
    injector.edge.wait_drained(DRAINED_WITHIN);
    let acknowledged: u64 = ledger.values().map(|device| device.acknowledged.len() as u64).sum();
    // The witness reads from the first message, after all faults have ended.
    let topic = "persistent://tidegate/telemetry/telemetry";
    let witness = Witness::start_as(Some(&admin), &injector.broker.service_url(), topic, &dir.path().join("seen.tsv"));
    let seen = witness.settle(acknowledged, Duration::from_secs(120));
    let verdict = judge(&ledger, arrivals(&seen));
    println!("{faults} faults, {verdict:?}; until more arrives, at most: {slowest:.1?}");
    assert!(verdict.is_clean(), "seed {}: {verdict:#?}\n{}", injector.random.seed(), injector.edge.log_tail());
    assert!(verdict.acknowledged > faults * 100, "too little load to mean anything: {verdict:?}");
    assert_sequences_increase(&seen);
}
