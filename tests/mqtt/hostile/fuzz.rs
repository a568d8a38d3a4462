//! Fuzzes the whole MQTT ingest path in-process: sockets, connections, broker, journal and outbox.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_ingest::mqtt::transport::TransportKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::bystander::Bystander;
use crate::mqtt::listener::harness::MqttServer;
use crate::support::mqtt_mutator::{case, websocket};
use crate::support::random::Random;
use crate::support::{eventually, size};

/// Largest number of cases between checks of the gateway.
const BATCH_MAX: u64 = 20_000;

/// Number of concurrent clients.
const CLIENTS: u64 = 48;

/// A connection that is still open this long after its close counts as hung.
const END_MAX: Duration = Duration::from_secs(20);

/// Allowed growth of resident memory after the first batch. Covers queues, retained messages and the outbox cache at
/// the limits set by [`small`].
const GROWTH_BYTES_MAX: u64 = 96 << 20;

/// Sets limits low enough for the cases to reach them.
fn small(config: &mut EdgeConfig) {
    config.outbox.durability = Durability::Os;
    config.outbox.max_bytes = 256 << 20;
    let mqtt = &mut config.mqtt;
    (mqtt.max_packet, mqtt.receive_max) = (4096, 20);
    (mqtt.max_sessions, mqtt.session_expiry_max) = (300, Duration::from_secs(1));
    (mqtt.max_state_bytes, mqtt.max_queued, mqtt.max_queued_bytes) = (64 << 10, 50, 32 << 10);
    (mqtt.max_retained_bytes, mqtt.max_total_bytes) = (25 << 10, 16 << 20);
    mqtt.connect_timeout = Duration::from_secs(5);
}

#[tokio::test(flavor = "multi_thread")]
async fn fuzzed_mqtt_bytes_end_only_their_own_connection() {
    let seed = Random::from_environment().seed();
    let cases: u64 = size(6000, 40_000);
    let panics = count_panics();
    let server = MqttServer::start(small);
    let lane = server.outbox.status()[0].lane.clone();
    let (tcp, ws) = (server.address(TransportKind::Tcp), server.address(TransportKind::Ws));
    let mut honest = Bystander::connect(tcp).await;
    let (begun, mut memory) = (Instant::now(), None);
    // Memory is compared with that after the first batch, so there are at least two.
    let batch_cases = cases.div_ceil(2).min(BATCH_MAX);
    for batch in (0..cases).step_by(batch_cases as usize) {
        let end = (batch + batch_cases).min(cases);
        let clients: JoinSet<()> = (0..CLIENTS)
            .map(|lane| async move {
                for number in (batch + lane..end).step_by(CLIENTS as usize) {
                    hostile(tcp, ws, seed, number).await;
                }
            })
            .collect();
        let clients = tokio::spawn(clients.join_all());
        while !clients.is_finished() {
            honest.exchange().await;
        }
        clients.await.unwrap();
        honest.exchange().await;
        // Confirm events as an uplink would.
        let uplink = server.outbox.reader(&lane).unwrap();
        uplink.confirm(uplink.last_durable());
        look(&server, &panics, seed, batch, end).await;
        let now = resident();
        let before = *memory.get_or_insert(now);
        assert!(
            now < before + GROWTH_BYTES_MAX,
            "{now} bytes resident after case {end}, {before} after the first batch"
        );
        if end.is_multiple_of(100_000) || end == cases {
            let rate = end as f64 / begun.elapsed().as_secs_f64();
            println!("{end} cases, {rate:.0}/s, {} MiB, honest client at most {:?}", now >> 20, honest.longest);
        }
    }
    assert!(server.tasks.failure().is_none());
    // Most cases are rejected early, but enough must reach the broker.
    for (packet, share) in [("connect", 3), ("publish", 20), ("subscribe", 100), ("pubrel", 500)] {
        let n = server.metric(&format!("tidegate_mqtt_packets_received_total{{type=\"{packet}\"}}"));
        println!("{n} {packet} packets were understood");
        assert!(n >= (cases / share) as f64, "only {n} {packet} packets reached the broker");
    }
}

/// Runs one client, which may split its bytes and may wait for the connection to close.
async fn hostile(tcp: SocketAddr, ws: SocketAddr, seed: u64, number: u64) {
    let mut random = Random::seeded(seed ^ number.rotate_left(32));
    let over_ws = random.below(8) == 0;
    let sent = case(seed, number).bytes();
    let bytes = if over_ws { websocket(seed, number, &sent) } else { sent };
    let mut stream = TcpStream::connect(if over_ws { ws } else { tcp }).await.unwrap();
    let cut = match random.below(4) {
        0 => random.below(bytes.len() as u64 + 1) as usize,
        _ => bytes.len(),
    };
    // It may be closed meanwhile.
    let _ = stream.write_all(&bytes[..cut]).await;
    if cut < bytes.len() {
        tokio::task::yield_now().await;
        let _ = stream.write_all(&bytes[cut..]).await;
    }
    if random.below(8) == 0 {
        return;
    }
    let _ = stream.shutdown().await;
    let mut scratch = [0; 1024];
    let ended = timeout(END_MAX, async { while stream.read(&mut scratch).await.is_ok_and(|n| n > 0) {} }).await;
    assert!(ended.is_ok(), "case {number} of seed {seed} is still served after {END_MAX:?}");
}

/// Asserts that nothing panicked and that the batch left no state behind.
async fn look(server: &MqttServer, panics: &AtomicU64, seed: u64, first: u64, end: u64) {
    let replay = format!("cases {first} to {end} of seed {seed}");
    assert_eq!(panics.load(Ordering::Relaxed), 0, "something panicked: {replay}");
    let connections = || server.hub.counts().connections;
    eventually(&format!("only the honest client is left: {replay}"), END_MAX, connections, |n| *n == 1).await;
    // Sessions end within their second.
    let sessions = || server.hub.counts().sessions;
    eventually(&format!("all sessions have ended: {replay}"), END_MAX, sessions, |n| *n == 1).await;
    let counts = server.hub.counts();
    assert_eq!((counts.subscriptions, counts.shared_subscriptions), (1, 0), "{replay}");
    // The well-behaved client's last acknowledgment may still be in flight.
    let queued = || (server.hub.counts().queued, server.hub.counts().queued_bytes);
    eventually(&format!("nothing waits: {replay}"), END_MAX, queued, |q| *q == (0, 0)).await;
    assert!(counts.retained <= 200 && counts.retained_bytes <= 25 << 10, "{counts:?}: {replay}");
    let open: f64 = ["tcp", "ws"]
        .map(|kind| server.metric(&format!("tidegate_mqtt_connections_open{{kind=\"{kind}\"}}")))
        .iter()
        .sum();
    assert!(open <= 1.0, "{open} connections are counted: {replay}");
}

/// Counts panics in this process from now on, except those of concurrent tests.
fn count_panics() -> Arc<AtomicU64> {
    let count = Arc::new(AtomicU64::new(0));
    let (counter, hook) = (count.clone(), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |info| {
        let is_of_a_test = info.location().is_some_and(|place| place.file().starts_with("tests/"));
        counter.fetch_add(u64::from(!is_of_a_test), Ordering::Relaxed);
        hook(info);
    }));
    count
}

/// Bytes of this process in memory.
fn resident() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    text.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}
