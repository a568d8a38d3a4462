//! Tests the session store with an undersized journal.

use std::assert_matches;
use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::mqtt::event_forwarder::EventForwarder;
use crate::mqtt::metrics::MqttMetrics;
use crate::router::Router;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_mqtt::broker::{ClientIdentity, PublishOutcome, TopicPermissions};
use tidegate_mqtt::packet::{Connect, PacketId, Publish, QoS, Version, Will};
use tidegate_mqtt::testing::{anonymous, connect};
use tidegate_storage::journal::{JournalMetricsFamily, Settings};
use tidegate_storage::outbox::{Outbox, testing};

/// Journal limits; a third of the total is 128 KiB.
const SETTINGS: Settings =
    Settings { durable: true, segment_bytes_max: 64 << 10, total_bytes_max: 384 << 10, commit_wait: Duration::ZERO };

fn open(dir: &Path) -> (SharedBroker, Metrics) {
    let metrics = Metrics::default();
    let meter = JournalMetricsFamily::new(&metrics).of("mqtt");
    let mut broker =
        Broker::new(tidegate_mqtt::limits::limits(&EdgeConfig::default()), 1, Arc::new(Authenticator::open()));
    let restore = |record| broker.restore(record);
    let shelf = SessionStore::open(dir, SETTINGS, meter, &Clock::system(), restore).unwrap();
    (SharedBroker::new(broker, shelf, Authenticator::open()), metrics)
}

fn file_sizes(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    files.map(|file| (file.path(), file.metadata().unwrap().len())).collect()
}

fn with_will(n: usize, payload: usize) -> Connect {
    let message = Publish { topic: "will".into(), payload: vec![0; payload].into(), ..Publish::default() };
    Connect {
        bridge: false,
        version: Version::V5,
        clean_start: true,
        keep_alive_s: 0,
        client_id: n.to_string(),
        will: Some(Will { message, delay_s: 0 }),
        user_name: None,
        password: None,
        session_expiry_s: None,
        receive_maximum: NonZeroU16::MAX,
        maximum_packet_size: None,
        topic_alias_maximum: 0,
        request_response_information: false,
        request_problem_information: true,
        authentication_method: None,
        user_properties: Vec::new(),
    }
}

#[derive(Debug)]
struct Everything;

impl TopicPermissions for Everything {
    fn may_publish(&self, _: &str) -> bool {
        true
    }
    fn may_subscribe(&self, _: &str) -> bool {
        true
    }
}

#[tokio::test]
async fn wills_queued_for_the_outbox_are_bounded_in_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let (hub, _) = open(dir.path());
    for n in 0..400 {
        let seat = hub.register_connection();
        let who = ClientIdentity { owner: "".into(), rules: Arc::new(Everything) };
        let ((), effects) = seat.with_guard(|turn| turn.connect(with_will(n, 60_000), who));
        assert_eq!(effects.close, None);
    }
    let mut unstored = hub.0.will_receiver.lock().take().unwrap();
    let mut bytes = 0;
    while let Ok((will, _lease)) = unstored.try_recv() {
        bytes += will.bytes as u64;
    }
    assert!((QUEUED_WILL_BYTES_MAX - 100_000..=QUEUED_WILL_BYTES_MAX).contains(&bytes), "{bytes}");
    assert!(hub.0.will_budget.reserve().grow(QUEUED_WILL_BYTES_MAX as usize).is_ok(), "it is given back");
}

#[tokio::test]
async fn simultaneous_wills_share_outbox_commits() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    config.outbox.commit_wait = Duration::from_millis(100);
    let clock = Clock::system();
    let metrics = Metrics::default();
    let outbox = Outbox::open(&config, &clock, &metrics).unwrap();
    let router = Router::new(&config.lanes, &outbox).unwrap();
    let forwarder = EventForwarder::new(&config, &router, clock.clone());
    let hub =
        SharedBroker::open(&config, &clock, &JournalMetricsFamily::new(&Metrics::default()), &Authenticator::open())
            .unwrap();
    for n in 0..20 {
        let topic = "devices/d/gone".into();
        let message = Publish { topic, payload: Bytes::from_static(b"1"), ..Publish::default() };
        let connect = Connect { will: Some(Will { message, delay_s: 0 }), ..with_will(n, 0) };
        hub.register_connection().with_guard(|turn| turn.connect(connect, anonymous()));
    }
    let counters = MqttMetrics::new(&Metrics::default());
    let links = Links::default();
    let work = BackgroundContext { forwarder, counters, outbox: outbox.clone(), links, sys_interval: Duration::ZERO };
    let tasks = Tasks::new();
    hub.start(&tasks, work);
    eventually("all are stored", || outbox.status()[0].last == 20).await;
    let text = metrics.text().unwrap();
    let count =
        |line: &str| line.strip_prefix("tidegate_outbox_commit_seconds_count{lane=\"telemetry\"} ")?.parse().ok();
    let commits: u64 = text.lines().find_map(count).unwrap();
    assert!(commits < 10, "{commits} commits for 20 wills");
    assert!(tasks.stop(Duration::from_secs(20)).await);
}

fn retained(n: u8, payload: Vec<u8>) -> AppMessage {
    let topic = n.to_string().into();
    let payload = Bytes::from(payload);
    AppMessage {
        topic,
        qos: QoS::AtLeastOnce,
        retain: true,
        payload,
        properties: None,
        expires_at: None,
        publisher: None,
    }
}

async fn eventually(what: &str, is: impl Fn() -> bool) {
    for _ in 0..2000 {
        if is() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("not within 20 s: {what}");
}

/// The gateway is killed after storing the message but before acknowledging it. The client reconnects after the
/// deduplication window.
#[tokio::test]
async fn stored_qos_2_message_is_recognized_after_deduplication_window() {
    let (_dir, mut config) = testing::config(&["telemetry"]);
    let (clock, hand) = Clock::set_to(1_800_000_000_000);
    let connect = || Connect { clean_start: false, session_expiry_s: Some(86_400), ..connect("press/7") };
    let publish = |topic: &str, id| Publish {
        qos: QoS::ExactlyOnce,
        topic: topic.into(),
        packet_id: PacketId::new(id),
        payload: Bytes::from_static(b"1"),
        ..Publish::default()
    };
    for run in 0..3 {
        let outbox = Outbox::open(&config, &clock, &Metrics::default()).unwrap();
        let router = Router::new(&config.lanes, &outbox).unwrap();
        let upstream = EventForwarder::new(&config, &router, clock.clone());
        let hub = SharedBroker::open(
            &config,
            &clock,
            &JournalMetricsFamily::new(&Metrics::default()),
            &Authenticator::open(),
        )
        .unwrap();
        hub.resolve(&upstream, &outbox.take_recovered_ids());
        let seat = hub.register_connection();
        seat.with_guard(|turn| turn.connect(connect(), anonymous()));
        let (stored, _) = seat.with_guard(|turn| turn.publish(publish("devices/d/stored", 1)));
        let (lost, effects) = seat.with_guard(|turn| turn.publish(publish("devices/d/lost", 2)));
        assert_matches!(lost, PublishOutcome::New { .. }, "of this one nobody knows");
        match stored {
            PublishOutcome::New { message, name } if run == 0 => {
                hub.journal().durable(effects.after.unwrap()).await.unwrap();
                let stored = upstream.store(&upstream.origin("d", "press/7"), &message, name).await;
                assert_eq!(stored, Ok(true));
            }
            PublishOutcome::Answered if run > 0 => {}
            other => panic!("{run} {other:?}"),
        }
        drop(seat);
        hub.close().await;
        outbox.close().await;
        hand.fetch_add(3_600_000, Ordering::Relaxed);
        config.outbox.dedup_window = Duration::ZERO;
    }
}

#[tokio::test]
async fn full_mqtt_session_journal_retries_compaction_only_after_broker_state_shrinks() {
    let dir = tempfile::tempdir().unwrap();
    let (hub, metrics) = open(dir.path());
    for n in 0..20 {
        hub.publish_nowait(Source::Gateway, retained(n, vec![n; 10_000]));
    }
    assert!(hub.journal().failure().is_some());
    let mut progress = hub.journal().progress();
    progress.wait_for(|progress| progress.failing.is_some()).await.unwrap();
    let syncs = || {
        let page = metrics.text().unwrap();
        let line = page.lines().find(|line| line.starts_with("tidegate_journal_sync_seconds_count")).unwrap();
        line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()
    };
    let syncs_before = syncs();
    let tidying = async {
        let Ok(()) = hub.clone().run_compactions().await;
    };
    let story = async {
        // A rewrite that fails syncs what it has written, and then the next one is due.
        eventually("a rewriting was tried", || syncs() > syncs_before && progress.borrow().compaction_due).await;
        let written = || (syncs(), file_sizes(dir.path()));
        let before = written();
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(written(), before, "it writes for nothing");
        assert!(hub.journal().failure().is_some());
        for n in 0..15 {
            hub.publish_nowait(Source::Gateway, retained(n, Vec::new()));
        }
        eventually("it works again", || hub.journal().failure().is_none()).await;
        hub.publish(retained(30, vec![1; 10]), true).await.unwrap();
    };
    tokio::select! {
        () = tidying => {}
        () = story => {}
    }
    hub.close().await;
    drop(hub);
    assert_eq!(open(dir.path()).0.counts().retained, 6);
}
