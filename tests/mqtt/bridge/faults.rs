//! Kill -9 of the gateway, cut connections and restarts of mosquitto while messages are published: none is missing.

use std::collections::{HashMap, HashSet};
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tidegate_common::event::Event;
use tidegate_common::sys::tasks::thread;

use super::harness::{PATIENCE, start_bridge};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::{self, Mosquitto};
use crate::support::ports::free_port;
use crate::support::proxy::Proxy;
use crate::support::random::Random;
use crate::support::size;

const DEVICES: u64 = 4;
const BURST: u64 = 100;

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_3_bridge_loses_no_qos_1_messages_under_faults() {
    campaign("version = \"3.1.1\"", 1, true).await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_5_bridge_loses_no_qos_1_messages_under_faults() {
    campaign("version = \"5.0\"", 1, true).await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_3_bridge_loses_no_qos_2_messages_under_faults() {
    campaign("qos = 2", 2, true).await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_5_bridge_loses_no_qos_2_messages_under_faults() {
    campaign("qos = 2\nversion = \"5.0\"", 2, true).await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_3_bridge_duplicates_no_qos_2_messages_without_gateway_crash() {
    campaign("qos = 2", 2, false).await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mqtt_5_bridge_duplicates_no_qos_2_messages_without_gateway_crash() {
    campaign("qos = 2\nversion = \"5.0\"", 2, false).await;
}

/// On a graceful stop, the gateway's acknowledgments for all stored messages reach mosquitto.
#[test]
#[ignore = "needs mosquitto"]
fn graceful_stops_under_load_cause_no_bridge_duplicates() {
    let broker = Mosquitto::start();
    let mut gateway = start_bridge(&broker.url(), "", "");
    gateway.wait_connected();
    let publishers = Publishers::start(broker.port(), 1);
    for _ in 0..size(3, 8) {
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(gateway.process.terminate(PATIENCE), Some(0));
        gateway.process.restart();
        gateway.wait_connected();
    }
    let sent: u64 = publishers.finish().iter().sum();
    gateway.wait_stored(sent);
    gateway.wait_quiet();
    assert_eq!(gateway.stored(), sent);
}

/// Threads that publish bursts until stopped and count each device's accepted messages.
struct Publishers {
    stop: Arc<AtomicBool>,
    /// Read-locked during a burst; write-locked while mosquitto restarts.
    gate: Arc<RwLock<()>>,
    sent: Arc<AtomicU64>,
    threads: Vec<std::thread::JoinHandle<u64>>,
}

impl Publishers {
    fn start(port: u16, qos: u8) -> Self {
        let (stop, gate, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(RwLock::new(())), Arc::default());
        let mut all = Self { stop, gate, sent, threads: Vec::new() };
        for device in 0..DEVICES {
            let (stop, gate, sent) = (all.stop.clone(), all.gate.clone(), all.sent.clone());
            let publish = move || {
                let mut n = 0;
                while !stop.load(Ordering::Relaxed) {
                    let mut lines = String::new();
                    (n + 1..=n + BURST).for_each(|i| writeln!(lines, "{i}").unwrap());
                    let gate = gate.read();
                    let topic = format!("devices/d{device}/telemetry");
                    mosquitto::publish(port, &["-l", "-q", &qos.to_string(), "-t", &topic], &lines);
                    drop(gate);
                    n += BURST;
                    sent.fetch_add(BURST, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(10));
                }
                n
            };
            all.threads.push(thread("publisher", publish).unwrap());
        }
        all
    }

    fn finish(self) -> Vec<u64> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().map(|t| t.join().unwrap()).collect()
    }
}

/// A fault that must not lose any message.
enum Fault {
    Kill,
    Cut,
    Restart,
}

impl Fault {
    /// Returns each kind once, and then random ones. Without `kill`, it returns only cuts.
    fn of_round(round: u64, random: &mut Random, kill: bool) -> Self {
        match round {
            _ if !kill => Self::Cut,
            1 => Self::Kill,
            2 => Self::Cut,
            3 => Self::Restart,
            _ => match random.below(8) {
                0..=3 => Self::Kill,
                7 => Self::Restart,
                _ => Self::Cut,
            },
        }
    }
}

async fn campaign(keys: &str, qos: u8, kill: bool) {
    let rounds = size(4, 12);
    let mut random = Random::from_environment();
    let mut broker = Mosquitto::start();
    let proxy = Proxy::start(free_port(), broker.port());
    let mut gateway = start_bridge(&format!("mqtt://127.0.0.1:{}", proxy.port()), keys, "");
    gateway.wait_connected();
    let publishers = Publishers::start(broker.port(), qos);
    let mut kills = 0;
    for round in 1..=rounds {
        std::thread::sleep(Duration::from_millis(100 + random.below(400)));
        match Fault::of_round(round, &mut random, kill) {
            Fault::Kill => {
                gateway.process.kill9();
                kills += 1;
                gateway.process.restart();
                gateway.process.wait_ready(PATIENCE);
            }
            Fault::Restart => {
                let quiet = publishers.gate.write();
                broker.stop();
                std::thread::sleep(Duration::from_millis(random.below(300)));
                broker.restart();
                drop(quiet);
            }
            Fault::Cut if kill => proxy.cut(),
            Fault::Cut => cut_resumed_session(&proxy, &gateway, &broker),
        }
        let published = publishers.sent.load(Ordering::Relaxed);
        println!("round {round} of {rounds}: {published} published, {} stored", gateway.stored());
    }
    let sent = publishers.finish();
    for _ in 0..200 {
        if gateway.stored() >= sent.iter().sum() && gateway.bridge_status()["unacknowledged"] == 0 {
            break;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    gateway.wait_stored(sent.iter().sum());
    // The count includes duplicates, and silence need not mean the end: mosquitto 2.0.11 walks its in-flight list for
    // each PUBREC and may stall for long on a live connection. Reconnecting only speeds this up.
    loop {
        gateway.wait_connected();
        gateway.wait_quiet();
        let (stored, connects) = (gateway.stored(), gateway.bridge_counter("bridge_connects"));
        cut_resumed_session(&proxy, &gateway, &broker);
        gateway.wait_bridge_counter("bridge_connects", connects);
        gateway.wait_connected();
        gateway.wait_quiet();
        if gateway.stored() == stored {
            break;
        }
        println!("{} more came with another connection", gateway.stored() - stored);
    }
    let recognised = gateway.bridge_counter("bridge_repeated");
    let verdict = Verdict::of(&sent, &gateway.stop_and_read_events().await);
    let published: u64 = sent.iter().sum();
    println!(
        "{keys:?}: {published} published, {verdict:?}; {rounds} faults, {kills} of them kills; the last process recognised {recognised} repetitions"
    );
    assert_eq!((verdict.missing, verdict.out_of_order), (0, 0), "seed {}", random.seed());
    // Duplicates after a kill depend on mosquitto: 2.0.11 sends 20 more messages per acknowledgment, regardless of how
    // many are unacknowledged. After its own restart it resends QoS 2 messages for which it had a PUBREC (only the
    // first 20 are restored in their previous state).
    if qos == 2 && !kill {
        assert_eq!(verdict.doubled, 0, "seed {}", random.seed());
    }
}

/// Cuts the bridge's connection, but not while mosquitto resumes the session.
///
/// If the connection drops before mosquitto 2.0.11 has resent a PUBREL, it publishes that message again under a packet
/// ID that it has released (`db__message_reconnect_reset_outgoing`). To a receiver, that is a new message.
fn cut_resumed_session(proxy: &Proxy, gateway: &Gateway, broker: &Mosquitto) {
    proxy.refuse_new();
    if gateway.is_connected() {
        // mosquitto has one thread, and resumes a session in one step. So it has finished once it answers somebody else.
        broker.publish(&["-q", "1", "-t", "$probe", "-n"]);
        proxy.cut();
    }
    proxy.open();
}

/// Comparison of published and stored messages.
#[derive(Debug, Default)]
struct Verdict {
    missing: usize,
    doubled: u64,
    /// First arrivals of a device's message after a later one of the same device.
    out_of_order: u64,
    examples: Vec<(u64, u64)>,
}

impl Verdict {
    fn of(sent: &[u64], events: &[Event]) -> Self {
        let mut verdict = Self::default();
        let mut seen: HashSet<(u64, u64)> = HashSet::new();
        let mut last: HashMap<u64, u64> = HashMap::new();
        for event in events {
            let device: u64 = event.subject.as_deref().and_then(|s| s.strip_prefix('d')).unwrap().parse().unwrap();
            let n: u64 = std::str::from_utf8(&event.data).unwrap().parse().unwrap();
            if !seen.insert((device, n)) {
                verdict.doubled += 1;
            } else if last.insert(device, n).is_some_and(|before| before > n) {
                verdict.out_of_order += 1;
            }
        }
        let all = sent.iter().zip(0..).flat_map(|(&most, device)| (1..=most).map(move |n| (device, n)));
        let missing: Vec<_> = all.filter(|message| !seen.contains(message)).collect();
        verdict.missing = missing.len();
        verdict.examples = missing.into_iter().take(5).collect();
        verdict
    }
}
