//! Tests MQTT connections that are numerous, slow, oversized, or open at shutdown.

use std::time::{Duration, Instant};

use futures_util::future::select_all;
use tidegate_ingest::mqtt::transport::TransportKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use super::harness::MqttServer;
use crate::support::eventually;
use crate::support::mqtt::{Client, Options, PATIENCE, Reply};

#[tokio::test(flavor = "multi_thread")]
async fn missing_connect_packet_times_out_the_connection() {
    let server = MqttServer::start(|c| c.mqtt.connect_timeout = Duration::from_millis(300));
    let begun = Instant::now();
    let silent = TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap();
    let slow = TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap();
    let upgrade = TcpStream::connect(server.address(TransportKind::Ws)).await.unwrap();
    let drip = |mut stream: TcpStream, bytes: Vec<u8>| async move {
        for byte in bytes.chunks(1) {
            if stream.write_all(byte).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let _ = stream.read(&mut [0; 8]).await;
    };
    let connect = Options::new("a").bytes();
    tokio::join!(drip(silent, Vec::new()), drip(slow, connect), drip(upgrade, b"GET / HTTP/1.1\r\nHost: x".to_vec()));
    // The default timeout would take 10 s.
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    server.connect(Options::new("a")).await.ping().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_mqtt_subscribe_is_rejected_before_its_body_arrives() {
    let server = MqttServer::start(|c| c.mqtt.max_packet = 2048);
    let mut client = server.connect(Options::new("a")).await;
    // A SUBSCRIBE: four megabytes are announced, and none comes.
    client.write(&[0x82, 0xFF, 0xFF, 0xFF, 0x01]).await;
    assert_eq!(client.next().await, Reply::Disconnect { reason: 0x95 });
    assert!(client.ends().await);
}

/// An oversized message is discarded as it arrives, under the usual read timeout.
#[tokio::test]
async fn gateway_does_not_buffer_oversized_mqtt_publish_while_it_arrives() {
    let server = MqttServer::start(|c| c.mqtt.max_packet = 2048);
    let mut client = server.connect(Options::new("a")).await;
    let publish = client.publish_bytes("t", &[b'x'; 100_000], 1, 1);
    client.write(&publish[..50_000]).await;
    let received = || server.metric("tidegate_mqtt_received_bytes_total");
    eventually("half of it is here", PATIENCE, received, |bytes| *bytes >= 50_000.0).await;
    assert!(server.metric("tidegate_mqtt_memory_bytes") < 2048.0);
    tokio::time::pause();
    // The timeout is one minute plus 48 s for 48 KiB.
    tokio::time::advance(Duration::from_secs(100)).await;
    client.write(&publish[50_000..50_001]).await;
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!(client.next().await, Reply::Disconnect { reason: 0x97 });
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_packet_is_limited_to_256_kib() {
    let server = MqttServer::start(|_| {});
    let mut client = Client::raw(TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap(), true);
    let mut connect = Options::new("a").bytes();
    // A remaining length of 256 KiB.
    connect.splice(1..2, [0x80, 0x80, 0x10]);
    client.write(&connect).await;
    // No reply is possible before the protocol version is known.
    assert!(client.ends().await);
}

/// A partial packet holds part of the shared memory budget for large packets.
#[tokio::test]
async fn stalled_large_mqtt_packet_times_out() {
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a")).await;
    let publish = client.publish_bytes("t", &[b'x'; 100_000], 1, 1);
    client.write(&publish[..50_000]).await;
    let held = || server.metric("tidegate_mqtt_memory_bytes");
    eventually("half of it is here", PATIENCE, held, |held| *held >= 50_000.0).await;
    tokio::time::pause();
    // The timeout is one minute plus 48 s for 48 KiB.
    tokio::time::advance(Duration::from_secs(100)).await;
    client.write(&publish[50_000..50_001]).await;
    assert!(held() >= 50_000.0);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!(client.next().await, Reply::Disconnect { reason: 0x97 });
    eventually("it is given back", PATIENCE, held, |held| *held == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_mqtt_packets_from_one_address_leave_memory_for_others() {
    let server = MqttServer::start(|_| {});
    let mut hogs = Vec::new();
    // Exceed the shared budget of 32 MiB.
    for n in 0..160 {
        let mut hog = server.connect(Options::new(&format!("hog-{n}"))).await;
        let publish = hog.publish_bytes("t", &[b'x'; 260_000], 0, 1);
        // It may be closed already.
        let _ = hog.try_write(&publish[..250_000]).await;
        hogs.push(hog);
    }
    // The first rejection shows that the limit is reached.
    select_all(hogs.iter_mut().map(|hog| Box::pin(hog.next_or_end()))).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
    let stream = socket.connect(server.address(TransportKind::Tcp)).await.unwrap();
    let mut other = Client::over(stream, Options::new("other")).await;
    other.publish_and_wait("t", vec![b'x'; 900_000]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_mqtt_bytes_close_only_their_own_connection() {
    let server = MqttServer::start(|_| {});
    let mut well = server.connect(Options::new("well")).await;
    let mut client = Client::raw(TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap(), true);
    client.write(b"GET / HTTP/1.1\r\n\r\n").await;
    assert!(client.ends().await);
    let mut client = server.connect(Options::new("a")).await;
    client.write(&[0x00, 0x00]).await;
    assert_eq!(client.next().await, Reply::Disconnect { reason: 0x81 });
    assert!(client.ends().await);
    well.publish_and_wait("t", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_mqtt_subscriber_does_not_affect_other_clients() {
    const MESSAGES: usize = 400;
    let server = MqttServer::start(|c| c.mqtt.unmapped = tidegate_config::edge::UnmappedPolicy::Local);
    // It subscribes and never reads again.
    let mut slow = server.connect(Options::new("slow")).await;
    slow.subscribe("t", 0).await;
    let mut quick = server.connect(Options::new("quick")).await;
    quick.subscribe("t", 1).await;
    let mut publisher = server.connect(Options::new("publisher")).await;
    // 40 MB is more than all buffers on the way to the slow client.
    let payload = vec![b'x'; 100_000];
    let begun = Instant::now();
    for _ in 0..MESSAGES {
        publisher.publish_and_wait("t", &payload).await;
        let Reply::Publish { id, .. } = quick.next().await else { panic!("not a message") };
        quick.answer(0x40, id).await;
    }
    assert!(begun.elapsed() < 3 * PATIENCE, "the broker waited for the slow client: {:?}", begun.elapsed());
    let counts = server.hub.counts();
    assert!(counts.dropped.slow > 0, "{counts:?}");
    drop(slow);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_answers_mqtt_ping_while_many_messages_are_queued_for_that_client() {
    const MESSAGES: usize = 200;
    let server = MqttServer::start(|c| {
        c.mqtt.unmapped = tidegate_config::edge::UnmappedPolicy::Local;
        c.mqtt.max_queued_bytes = 32 << 20;
    });
    let mut reader = server.connect(Options::new("reader")).await;
    reader.subscribe("t", 0).await;
    let mut publisher = server.connect(Options::new("publisher")).await;
    // The kernel buffers about 4 MB of the 20 MB; the rest is queued in the broker.
    let payload = vec![b'x'; 100_000];
    for _ in 0..MESSAGES {
        publisher.publish_and_wait("t", &payload).await;
    }
    reader.write(&[0xC0, 0]).await;
    // The broker now has output pending until the queue is empty.
    let mut before = 0;
    while let Reply::Publish { .. } = reader.next().await {
        before += 1;
    }
    assert!(before < MESSAGES / 2, "the PINGREQ was read after {before} of {MESSAGES} messages");
    for _ in before..MESSAGES {
        assert_eq!(reader.next().await.payload().len(), payload.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_connections_beyond_the_limit_wait_and_are_served_later() {
    let server = MqttServer::start(|c| {
        // Each further port adds a slot, which TCP can take before that port's task has started.
        (c.mqtt.tls_listen, c.mqtt.ws_listen, c.mqtt.wss_listen) = (None, None, None);
        c.mqtt.max_connections = 1;
    });
    let first = server.connect(Options::new("a")).await;
    let mut second = Client::raw(TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap(), true);
    second.write(&Options::new("b").bytes()).await;
    assert_eq!(second.within(Duration::from_millis(200)).await, None);
    first.disconnect().await;
    assert_eq!(second.next().await, Reply::Connack { present: false, reason: 0 });
}

/// Memory limit per idle connection: 10,000 may use 120 MB, including 8 MB for the process itself.
const BYTES_PER_CONNECTION_MAX: u64 = 11 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn idle_mqtt_connection_uses_little_memory() {
    let count: u64 = 2000;
    tidegate_common::sys::limits::raise_open_files(count + 100).unwrap();
    let edge = super::kill::start();
    // Exclude one-time costs: threads, their buffers and the first commit.
    let mut first = Client::connect(edge.mqtt, Options::new("first")).await;
    first.publish_and_wait("devices/d/r", "1").await;
    let before = edge.process.own_bytes();
    let mut clients = Vec::new();
    for n in 0..count {
        let mut client =
            Client::connect(edge.mqtt, Options { keep_alive: 600, ..Options::new(&format!("c{n}")) }).await;
        client.subscribe(&format!("devices/c{n}/commands/#"), 1).await;
        client.publish_and_wait("site/x", "hello").await;
        clients.push(client);
    }
    let each = (edge.process.own_bytes() - before) / count;
    println!("{each} bytes each");
    assert!(each <= BYTES_PER_CONNECTION_MAX, "{each} bytes each");
}

#[tokio::test(flavor = "multi_thread")]
async fn publish_pipelined_behind_connect_is_processed() {
    let server = MqttServer::start(|_| {});
    let mut client = Client::raw(TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap(), true);
    let mut bytes = Options::new("a").bytes();
    bytes.extend(client.publish_bytes("devices/d/r", b"1", 1, 7));
    client.write(&bytes).await;
    assert_eq!(client.next().await, Reply::Connack { present: false, reason: 0 });
    client.puback(7).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_acknowledges_in_flight_publishes_and_disconnects_clients() {
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a")).await;
    let mut old = server.connect(Options::v311("b")).await;
    let idle = server.connect(Options::new("c").will("devices/c/state", "gone")).await;
    let mut bytes = Vec::new();
    for id in 1..=50 {
        bytes.extend(client.publish_bytes("devices/d/r", b"1", 1, id));
    }
    client.write(&bytes).await;
    eventually("some are stored", PATIENCE, || server.last("telemetry"), |n| *n > 0).await;
    assert!(server.tasks.stop(PATIENCE).await, "everything ended in time");
    let mut acknowledged = 0;
    loop {
        match client.next().await {
            Reply::Puback { reason: 0 | 0x10, .. } => acknowledged += 1,
            Reply::Disconnect { reason: 0x8B } => break,
            other => panic!("{other:?}"),
        }
    }
    assert!(client.ends().await && old.ends().await);
    drop(idle);
    let stored = server.stored("telemetry").await;
    let wills = stored.iter().filter(|e| &e.data[..] == b"gone").count();
    assert_eq!(wills, 1, "a client that is cut off leaves its will, also when it is the gateway that ends");
    assert_eq!(stored.len() - wills, acknowledged);
    assert!(server.hub.is_empty());
}
