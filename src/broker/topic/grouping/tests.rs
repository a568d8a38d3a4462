//! The clock is paused, and the timer runs only when a test says so. An entry that waits by mistake is never stored.

use pulsar::message::proto::{CommandSend, MessageMetadata, ProducerAccessMode};

use super::*;
use crate::broker::Broker;
use crate::name::TopicName;
use crate::peer::{Link, Peer};
use crate::producers::Producer;
use crate::tests::entry_bytes;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;

/// The producer that is no gateway. The gateways have the keys below it.
const OTHER_CLIENT: u64 = 40;

struct Lane {
    broker: Broker,
    topic: Arc<Topic>,
    sent: u64,
    _dir: tempfile::TempDir,
}

impl Lane {
    /// Returns a topic that has just stored an entry.
    async fn busy() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = CloudConfig::default().broker;
        settings.dir = dir.path().to_owned();
        let broker = Broker::open(settings, "test".to_owned(), Clock::system()).unwrap();
        let topic = broker.open_topic("role", &TopicName::parse("t").unwrap(), true).await.unwrap();
        topic.lock().policies.deduplicates = true;
        for key in 0..=OTHER_CLIENT {
            let account = broker.store.roles.account("role");
            let peer = Peer::new(([127, 0, 0, 1], 1).into(), &account, true, (key != OTHER_CLIENT).then_some(key));
            let link = Link { peer: Arc::new(peer), id: key, partition: -1, permit: None };
            let producer = Producer { key, name: key.to_string().into(), link };
            topic.open_producer(producer, ProducerAccessMode::Shared, None).unwrap();
        }
        let mut lane = Self { broker, topic, sent: 0, _dir: dir };
        lane.send_lone(0);
        lane.wait_until_stored();
        lane
    }

    fn send(&mut self, key: u64, events: i32, bytes: usize) {
        self.sent += 1;
        let metadata = MessageMetadata { num_messages_in_batch: Some(events), ..Default::default() };
        let send = CommandSend { sequence_id: self.sent, ..Default::default() };
        let memory = self.broker.publish_memory.clone().try_acquire_owned().unwrap();
        self.topic.publish(key, send, entry_bytes(&metadata, &vec![7; bytes]), memory);
    }

    fn send_lone(&mut self, key: u64) {
        self.send(key, 1, 500);
    }

    #[track_caller]
    fn assert_waiting(&self, entries: usize) {
        let state = self.topic.lock();
        assert_eq!((state.queue.len(), state.is_committing), (entries, false));
    }

    /// Blocks the thread, because the clock would jump ahead during an `await`.
    #[track_caller]
    fn wait_until_stored(&self) {
        let start = std::time::Instant::now();
        while self.topic.lock().log.end < self.sent {
            assert!(start.elapsed() < Duration::from_secs(60), "an entry still waits");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lone_events_of_gateways_share_one_commit_after_the_wait() {
    let mut lane = Lane::busy().await;
    let store = lane.broker.store.clone();
    let mut timer = std::pin::pin!(store.commit_timer.run());
    for key in 1..=3 {
        lane.send_lone(key);
        let _ = tokio::time::timeout(WAIT / 4, &mut timer).await;
    }
    lane.assert_waiting(3);
    let _ = tokio::time::timeout(WAIT / 2, &mut timer).await;
    lane.wait_until_stored();
}

#[tokio::test(start_paused = true)]
async fn backlog_and_other_clients_end_the_wait() {
    let mut lane = Lane::busy().await;
    // A batch, a large event, the gateway's second event, and another client.
    for (key, events, bytes) in [(2, 2, 500), (2, 1, 5000), (1, 1, 500), (OTHER_CLIENT, 1, 500)] {
        lane.send_lone(1);
        lane.assert_waiting(1);
        lane.send(key, events, bytes);
        lane.wait_until_stored();
    }
    for key in 0..ENTRIES_MAX as u64 {
        lane.send_lone(key);
    }
    lane.wait_until_stored();
}

#[tokio::test(start_paused = true)]
async fn event_on_a_quiet_topic_does_not_wait() {
    let mut lane = Lane::busy().await;
    tokio::time::advance(QUIET).await;
    lane.send_lone(1);
    lane.wait_until_stored();
}

#[tokio::test(start_paused = true)]
async fn waiting_event_is_stored_before_its_gateway_resumes_or_the_broker_stops() {
    let mut lane = Lane::busy().await;
    lane.send_lone(1);
    lane.topic.remove_producer(1, None);
    lane.assert_waiting(1);
    lane.topic.finish_commits_of("1").await;
    assert_eq!(lane.topic.lock().log.end, 2);
    lane.send_lone(2);
    lane.send_lone(3);
    lane.broker.close().await;
    assert_eq!(lane.topic.lock().log.end, 4);
}
