//! Tests delivery to a broker that completes the handshake and then stays silent.

use pulsar::message::proto::{BaseCommand, CommandConnected, base_command::Type};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use super::*;
use crate::Uplink;
use tidegate_common::event::Event;
use tidegate_common::event::testing::sample;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::sys::clock::Clock;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Compression;
use tidegate_pulsar::wire::{Address, Connection};
use tidegate_storage::outbox::{Outbox, testing};

/// Connects to a fake broker that advertises `message_max` as its message size limit, if set.
async fn connect(lane: &LaneTask, message_max: Option<i32>) -> Connection {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let address = Address { host: "127.0.0.1".to_owned(), port, tls: false };
    let broker = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let connected = CommandConnected {
            server_version: "fake".into(),
            max_message_size: message_max,
            ..CommandConnected::default()
        };
        let hello =
            BaseCommand { r#type: Type::Connected as i32, connected: Some(connected), ..BaseCommand::default() };
        let mut out = BytesMut::new();
        frame::command(&mut out, &hello);
        stream.write_all(&out).await.unwrap();
        stream
    };
    let (connected, _stream) = tokio::join!(lane.connector.connect(&address, None), broker);
    connected.unwrap()
}

async fn session(lane: &LaneTask, outbox: &Outbox, message_max: Option<i32>) -> (Producer, SequenceIds) {
    let connection = connect(lane, message_max).await;
    let producer = Producer { name: "p".to_owned(), connection, topic: "t".to_owned(), last_id: None };
    (producer, SequenceIds::new(outbox.reader("telemetry").unwrap().runs(), 0))
}

fn stored(lane: &LaneTask, seq: Seq, event: &Event) -> StoredEvent {
    let mut bytes = Vec::new();
    record::encode(event, &mut bytes);
    StoredEvent { seq, accepted_ms: lane.clock.unix_ms(), record: bytes.into() }
}

fn readings(lane: &LaneTask, events: Seq) -> Vec<StoredEvent> {
    (1..=events).map(|seq| stored(lane, seq, &sample(&seq.to_string()))).collect()
}

#[tokio::test]
async fn batch_ends_where_the_gateways_name_changes() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    let before = testing::open(&config);
    before.writer("telemetry").unwrap().append(vec![sample("1"), sample("2")]).await.unwrap();
    before.close().await;
    drop(before);
    config.gateway.id = "renamed".to_owned();
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::system(), &Metrics::default());
    uplink.schedule.configure(&config);
    let lane = uplink.lane(&config, &outbox.reader("telemetry").unwrap(), outbox.incarnation());
    let session = session(&lane, &outbox, None).await;
    let mut core = Resume::new(0, lane.limits);
    core.opened(None);
    let (confirmed, _through) = watch::channel(0);
    let mut delivery = DeliverySession::new(&lane, &mut core, session, 0, &confirmed);
    delivery.queue.extend(readings(&lane, 5));
    for (batches, events, gateway) in [(1, 2, EdgeConfig::default().gateway.id), (2, 5, config.gateway.id)] {
        delivery.fill().unwrap();
        assert_eq!(
            (delivery.sent.len(), delivery.core.outstanding_events(), &delivery.run.gateway),
            (batches, events, &gateway)
        );
    }
}

/// Readings compress to a tenth of their size. A limit on uncompressed bytes would leave the link idle until the next
/// receipt or tick.
#[tokio::test]
async fn rate_limit_counts_compressed_bytes_on_the_link() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    config.uplink.max_rate = Some(1000);
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::system(), &Metrics::default());
    uplink.schedule.configure(&config);
    let lane = uplink.lane(&config, &outbox.reader("telemetry").unwrap(), outbox.incarnation());
    let session = session(&lane, &outbox, None).await;
    let mut core = Resume::new(0, lane.limits);
    core.opened(None);
    let (confirmed, _through) = watch::channel(0);
    let mut delivery = DeliverySession::new(&lane, &mut core, session, 0, &confirmed);
    delivery.queue.extend(readings(&lane, 1000));
    delivery.update_grant();
    let allowed = delivery.grant.bytes;
    while delivery.fill().unwrap() {}
    let taken = delivery.core.outstanding_bytes();
    assert!(taken > 2 * allowed, "{taken} bytes of events where the link may carry {allowed}");
}

#[tokio::test]
async fn window_and_batches_count_compressed_bytes() {
    let (_dir, config) = testing::config(&["telemetry"]);
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::system(), &Metrics::default());
    uplink.schedule.configure(&config);
    let lane = uplink.lane(&config, &outbox.reader("telemetry").unwrap(), outbox.incarnation());
    let session = session(&lane, &outbox, None).await;
    let mut core = Resume::new(0, lane.limits);
    core.opened(None);
    let (confirmed, _through) = watch::channel(0);
    let mut delivery = DeliverySession::new(&lane, &mut core, session, 0, &confirmed);
    delivery.queue.extend(readings(&lane, 5000));
    while delivery.fill().unwrap() {}
    let events = delivery.core.outstanding_events();
    assert!(events > 500 && delivery.sent.len() < 10, "{events} events in {:?}", delivery.sent);
    assert!(delivery.connection.queued <= delivery.grant.window as u64, "{:?}", delivery.sent);
}

/// Unlike a rate limit, an exceeded daily limit cannot be offset by sending less afterward.
#[tokio::test]
async fn uplink_stays_within_daily_data_limit_when_events_stop_compressing() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::system(), &Metrics::default());
    uplink.schedule.configure(&config);
    let lane = uplink.lane(&config, &outbox.reader("telemetry").unwrap(), outbox.incarnation());
    let session = session(&lane, &outbox, None).await;
    let mut core = Resume::new(0, lane.limits);
    core.opened(None);
    let (confirmed, _through) = watch::channel(0);
    let mut delivery = DeliverySession::new(&lane, &mut core, session, 0, &confirmed);
    let event = |seq: Seq, data: Vec<u8>| stored(&lane, seq, &Event { data: data.into(), ..sample("x") });
    delivery.queue.extend(vec![event(1, vec![0; 3000])]);
    while delivery.fill().unwrap() {}
    let before = delivery.connection.queued;
    assert!((1..1000).contains(&before), "{before} bytes for 3000");

    // The first event is not confirmed, so it still holds 3000 of the bytes that are left.
    let left = 5000;
    let noise = 500;
    config.uplink.max_per_day = Some(before + left);
    uplink.schedule.configure(&config);
    let picture = |seq: Seq| {
        let mut data = vec![0; noise];
        blake3::Hasher::new().update(&seq.to_le_bytes()).finalize_xof().fill(&mut data);
        event(seq, data)
    };
    delivery.queue.extend((2..20).map(picture).collect());
    delivery.update_grant();
    while delivery.fill().unwrap() {}
    let sent = delivery.connection.queued - before;
    let last = 2 * noise as u64; // with its attributes
    assert!((noise as u64..=left + last).contains(&sent), "{sent} bytes where {left} were left");
}

/// An oversized message would make the broker close this connection and every later one that resends it.
#[tokio::test]
async fn batches_never_exceed_the_broker_message_size_limit() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    config.uplink.compression = Compression::None;
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::system(), &Metrics::default());
    uplink.schedule.configure(&config);
    let lane = uplink.lane(&config, &outbox.reader("telemetry").unwrap(), outbox.incarnation());
    let session = session(&lane, &outbox, Some(3000)).await;
    let mut core = Resume::new(0, lane.limits);
    core.opened(None);
    let (confirmed, _through) = watch::channel(0);
    let mut delivery = DeliverySession::new(&lane, &mut core, session, 0, &confirmed);
    delivery.queue.extend(readings(&lane, 100));
    delivery.fill().unwrap();
    let largest = delivery.sent.iter().map(|(_, bytes)| *bytes).max();
    assert!(largest.is_some_and(|bytes| bytes <= 3000), "{largest:?}");
}

/// The scheduler's first window would cut these readings into several batches.
#[tokio::test]
async fn events_that_lingered_are_sent_as_one_batch_and_are_not_late() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    config.uplink.linger = Duration::from_secs(60);
    let outbox = testing::open(&config);
    let uplink = Uplink::new(Links::default(), Clock::set_to(1_800_000_000_000).0, &Metrics::default());
    uplink.schedule.configure(&config);
    uplink.lingers.configure(&config);
    let lane = uplink.lane(&config, &outbox.reader("telemetry").unwrap(), outbox.incarnation());
    let session = session(&lane, &outbox, None).await;
    let mut core = Resume::new(0, lane.limits);
    core.opened(None);
    let (confirmed, _through) = watch::channel(0);
    let mut delivery = DeliverySession::new(&lane, &mut core, session, 0, &confirmed);
    delivery.compression_ratio = 0.1;
    let lingered = |event: StoredEvent| StoredEvent { accepted_ms: event.accepted_ms - 61_000, ..event };
    delivery.queue.extend(readings(&lane, 200).into_iter().map(lingered).collect());
    while delivery.fill().unwrap() {}
    assert_eq!((delivery.sent.len(), delivery.core.outstanding_events(), delivery.late), (1, 200, false));
}
