//! Kills the gateway, and sometimes Pulsar, at random moments while MQTT devices publish with QoS 1 and 2.
//!
//! Every acknowledged message must be in the topic, as seen by Pulsar's own client. QoS 2 messages must reach the topic
//! and persistent subscribers exactly once.

use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options, split};
use crate::support::mqtt_devices::{Ledger, MqttDevices, Plan};
use crate::support::mqtt_oracle::{judge, judge_downstream, missing_downstream};
use crate::support::mqtt_subscriber::Subscriber;
use crate::support::process::Tidegate;
use crate::support::random::Random;
use crate::support::setup;
use crate::support::wait_for_count;
use crate::support::witness::Witness;
use crate::support::{binary, size};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const TOPIC: &str = "persistent://tidegate/telemetry/telemetry";
const PAUSE_MS_MAX: u64 = 1200;

/// Rounds between kills of the Pulsar broker. CI runs fewer rounds and leaves this to `kill_nine`.
///
/// A kill under full load occasionally leaves Pulsar 4.0.7 with a ledger that it cannot recover ("Error while
/// recovering ledger error code: -10", seen once in a long run). The gateway then keeps its events, retries and reports
/// the error, but the test cannot count anything.
const BROKER_EVERY: u64 = 10;
const READY: Duration = Duration::from_secs(60);

/// Devices pause when a subscriber lags by more than this many messages. Well below `max_queued`, where messages are
/// dropped.
const LAG_MAX: u64 = 20_000;

/// Every nth device sometimes requests a clean start. Must be even: those devices use MQTT 5.0, where the new session
/// is persistent too.
const FORGETFUL: usize = 4;

/// Retained messages slow down journal compaction, so that kills hit it.
const RETAINED: u32 = 1500;

fn start_gateway(broker: &Broker) -> Gateway {
    Gateway::builder()
        .mqtt("max_queued = 65535\nmax_queued_bytes = \"128MiB\"\nmax_total_bytes = \"512MiB\"")
        .sections("[[mapping]]\ntopic = \"kept/#\"\nupstream = false\n")
        .uplink(&broker.service_url(), "tidegate")
        .start()
}

impl Gateway {
    async fn retain_something(&self) {
        let mut client = Client::connect(self.mqtt, Options::new("retainer")).await;
        for some in (0..RETAINED).collect::<Vec<_>>().chunks(50) {
            let mut ids = Vec::new();
            for n in some {
                ids.push(client.retain(&format!("kept/{n}"), vec![*n as u8; 1000]).await);
            }
            for id in ids {
                client.puback(id).await;
            }
        }
        client.disconnect().await;
    }

    async fn retained(&self) -> usize {
        let mut client = Client::connect(self.mqtt, Options::new("reader")).await;
        client.subscribe("kept/#", 0).await;
        let mut count = 0;
        // Waits long for the expected messages, and briefly for any more.
        while client.within(Duration::from_secs(if count < RETAINED as usize { 60 } else { 2 })).await.is_some() {
            count += 1;
        }
        count
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn acknowledged_mqtt_messages_survive_kills_and_qos_2_arrives_once() {
    let rounds = size(6, 100);
    let mut random = Random::from_environment();
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start();
    setup::provision(binary(), dir.path(), &broker, 4);
    let witness = Witness::start(&broker.service_url(), TOPIC, &dir.path().join("seen.tsv"));
    let mut gateway = start_gateway(&broker);
    gateway.retain_something().await;
    let subscribers =
        [Subscriber::start(gateway.mqtt, "new", true).await, Subscriber::start(gateway.mqtt, "old", false).await];
    let plan = Plan {
        address: gateway.mqtt,
        devices: 12,
        window: 16,
        forgetful: FORGETFUL,
        rate: size(600, 2000),
        seed: random.seed(),
        refusable: false,
    };
    let received = subscribers.each_ref().map(Subscriber::counter);
    let fleet = MqttDevices::start(plan, move |acknowledged| received.iter().any(|got| got() + LAG_MAX < acknowledged));
    let mut kills = 0;
    for round in 1..=rounds {
        let acknowledged = || fleet.acknowledged();
        tokio::task::block_in_place(|| wait_for_count("acknowledged messages", round * 100, acknowledged));
        kills += disturb(&mut gateway.process, &broker, round, &mut random).await;
        println!("round {round} of {rounds}: {kills} kills, {} acknowledged", fleet.acknowledged());
    }
    let ledger = fleet.stop().await;
    gateway.process.wait_drained(Duration::from_secs(300));
    let summary = Summary::of(&ledger);
    let seen = witness.settle(summary.acknowledged, Duration::from_secs(120));
    let verdict = judge(&ledger, &seen);
    println!("{kills} kills, {summary:?}: {verdict:?}");
    let context = || format!("seed {}\n{}", random.seed(), gateway.process.log_tail());
    assert!(verdict.is_clean(), "{verdict:#?}\n{}", context());
    assert_eq!((summary.sessions_lost, summary.answers_out_of_order), (0, 0), "{}", context());
    assert!(summary.acknowledged > rounds * 100, "too little load to mean anything: {summary:?}");
    assert!(!gateway.process.log().contains("panicked"), "{}", context());
    for subscriber in subscribers {
        let received = subscriber.stop(|r| missing_downstream(&ledger, r) == 0, Duration::from_secs(120)).await;
        let verdict = judge_downstream(&ledger, &received);
        println!("subscriber: {verdict:?}");
        assert!(verdict.is_clean(), "{verdict:#?}\n{}", context());
        assert_eq!(received.sessions_lost, 0, "{}", context());
    }
    assert_eq!(gateway.retained().await, RETAINED as usize, "{}", context());
}

/// Injects one fault and returns how often the gateway was killed.
async fn disturb(edge: &mut Tidegate, broker: &Broker, round: u64, random: &mut Random) -> u64 {
    tokio::time::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
    let broker_too = round % BROKER_EVERY == BROKER_EVERY - 1;
    if broker_too {
        tokio::task::block_in_place(|| broker.kill9());
        tokio::time::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
    }
    let mut kills = 1;
    edge.kill9();
    // Also kill it during startup, recovery and its first writes.
    for _ in 0..random.below(3) {
        edge.restart();
        tokio::time::sleep(Duration::from_millis(random.below(600))).await;
        edge.kill9();
        kills += 1;
    }
    edge.restart();
    if broker_too {
        tokio::time::sleep(Duration::from_millis(random.below(PAUSE_MS_MAX))).await;
        tokio::task::block_in_place(|| broker.restart());
    }
    if random.below(2) == 0 {
        edge.wait_ready(READY);
    }
    kills
}

/// Message counts as seen by the devices.
#[derive(Debug, Default)]
struct Summary {
    offered: u64,
    acknowledged: u64,
    connections: u64,
    renewals_unheard: u64,
    repeated: u64,
    sessions_lost: u64,
    answers_out_of_order: u64,
}

impl Summary {
    fn of(ledger: &Ledger) -> Self {
        let mut sum = Self::default();
        for known in ledger.values() {
            sum.offered += u64::from(known.offered);
            sum.acknowledged += known.acknowledged.iter().filter(|a| **a).count() as u64;
            sum.connections += known.connections;
            sum.renewals_unheard += known.renewals_unheard;
            sum.repeated += known.repeated;
            sum.sessions_lost += known.sessions_lost;
            sum.answers_out_of_order += known.answers_out_of_order;
        }
        sum
    }
}

/// The gateway may be killed between creating a session and sending CONNACK. A device that then resumed its old session
/// would cause duplicates itself.
#[tokio::test]
async fn simulated_mqtt_device_repeats_clean_session_request_until_it_gets_connack() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let plan = Plan { address, devices: 1, window: 4, forgetful: 1, rate: 10_000, seed: 1, refusable: false };
    let _fleet = MqttDevices::start(plan, |_| false);
    let (mut published, mut unheard) = (false, 0);
    for _ in 0..1000 {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut read = Vec::new();
        let (_, connect) = sent(&mut stream, &mut read).await;
        let clean = connect[7] & 2 != 0;
        assert!(clean || unheard == 0, "it takes a session that it never heard of for the old one");
        if clean && published && unheard < 3 {
            unheard += 1;
            continue;
        }
        stream.write_all(&[0x20, 3, u8::from(!clean), 0, 0]).await.unwrap();
        let (publish, _) = sent(&mut stream, &mut read).await;
        if unheard == 3 {
            assert_eq!(publish & 0xF8, 0x30, "it sends again what is gone with the old session");
            return;
        }
        published = true;
    }
    panic!("it never asks for a new session");
}

/// The next packet of a client.
async fn sent(stream: &mut TcpStream, read: &mut Vec<u8>) -> (u8, Vec<u8>) {
    loop {
        if let Some((first, body, used)) = split(read) {
            read.drain(..used);
            return (first, body);
        }
        assert!(stream.read_buf(read).await.unwrap() > 0, "it closes the connection");
    }
}
