//! Tests pending outbox writes against a disk whose commits the test controls.

use std::time::Duration;

use futures_util::task::noop_waker;
use tokio::time::advance;

use super::*;
use crate::memory_budget::MemoryBudget;
use crate::mqtt::event_forwarder::ForwardErrorKind;
use tidegate_common::event::Event;
use tidegate_common::event::testing::sample;
use tidegate_common::observe::metrics::Metrics;
use tidegate_mqtt::packet::ReasonCode;
use tidegate_storage::journal::{JournalMetricsFamily, Settings};
use tidegate_storage::outbox::testing::HungLane;

struct World {
    hung: HungLane,
    journal: Journal,
    flights: InFlightAppends,
    memory: MemoryBudget,
    _dir: tempfile::TempDir,
}

impl World {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let meter = JournalMetricsFamily::new(&Metrics::default()).of("test");
        let journal = Journal::open(dir.path(), Settings::default(), meter, |_| {}).unwrap();
        let memory = MemoryBudget::new(u64::MAX, prometheus_client::metrics::gauge::Gauge::default());
        Self { hung: HungLane::new("a"), journal, flights: InFlightAppends::default(), memory, _dir: dir }
    }

    fn load(&self, ids: std::ops::Range<u16>, bytes: usize) -> AppendBatch {
        let mut load = AppendBatch::new(self.hung.writer().batch());
        for id in ids {
            load.batch.push(&Event { data: vec![0; bytes].into(), ..sample("x") }).unwrap();
            load.add_message(QoS::AtLeastOnce, PacketId::new(id));
        }
        load
    }

    /// Fills the write queue until the disk completes a commit.
    fn fill_queue(&self) -> PendingAppend {
        self.load(1..35, 1_000_000).batch.submit().unwrap()
    }

    fn push(&mut self, load: AppendBatch) {
        let lease = self.memory.reserve();
        self.flights.push(load, Instant::now(), lease);
    }

    /// Submits a write with one QoS 0 message.
    fn submit_qos_0(&mut self, bytes: usize) {
        self.push(AppendBatch { counts: [1, 0, 0], ids: Vec::new(), ..self.load(1..2, bytes) });
        assert!(self.poll().is_pending());
    }

    fn poll(&mut self) -> Poll<AppendOutcome> {
        let waker = noop_waker();
        self.flights.poll(&mut Context::from_waker(&waker), &self.journal)
    }

    fn landed(&mut self) -> AppendOutcome {
        match self.poll() {
            Poll::Ready(landed) => landed,
            Poll::Pending => panic!("still in the air"),
        }
    }
}

fn ids(landed: &AppendOutcome) -> Vec<u16> {
    landed.ids.iter().map(|id| id.get()).collect()
}

#[tokio::test]
async fn mqtt_outbox_writes_complete_in_order_after_the_disk_commit() {
    let mut world = World::new();
    world.push(world.load(1..4, 10));
    world.push(world.load(4..6, 10));
    assert!(world.poll().is_pending());
    assert_eq!(world.hung.complete_appends(), [3, 2], "both were handed over without waiting for each other");
    let landed = world.landed();
    assert_eq!((ids(&landed), landed.result, landed.counts), (vec![1, 2, 3], Ok(()), [0, 3, 0]));
    assert_eq!(ids(&world.landed()), [4, 5]);
    assert!(world.flights.is_empty() && world.flights.has_capacity());
}

#[tokio::test]
async fn mqtt_connection_stops_reading_when_pending_outbox_writes_reach_limit() {
    let mut world = World::new();
    for _ in 0..APPENDS_MAX {
        assert!(world.flights.has_capacity());
        world.push(world.load(1..2, 10));
    }
    assert!(!world.flights.has_capacity());
    let mut world = World::new();
    world.push(world.load(1..2, BYTES_MAX));
    assert!(!world.flights.has_capacity());
}

#[tokio::test]
async fn qos_0_writes_are_deferred_until_an_acknowledgment_waits_behind_them() {
    let mut world = World::new();
    world.submit_qos_0(10);
    assert!(world.flights.has_only_deferred());
    world.push(world.load(1..2, 10));
    assert!(world.poll().is_pending());
    assert_eq!(world.flights.deferred, 0);
    world.submit_qos_0(10);
    assert!(!world.flights.has_only_deferred());
    assert_eq!(world.hung.complete_appends(), [1, 1, 1]);
    assert_eq!([world.landed().counts, world.landed().counts], [[1, 0, 0], [0, 1, 0]]);
    assert!(world.flights.has_only_deferred());
}

#[tokio::test]
async fn deferred_qos_0_writes_never_pause_reading() {
    for bytes in [10, BYTES_MAX / 10, BYTES_MAX] {
        let mut world = World::new();
        while world.flights.has_capacity() {
            assert!(world.flights.queue.len() < ALL_APPENDS_MAX);
            world.submit_qos_0(bytes);
        }
        assert_eq!(world.flights.deferred, 0);
    }
    let mut world = World::new();
    world.submit_qos_0(10);
    world.flights.queue[0].position.refuse();
    assert!(world.poll().is_pending());
    assert_eq!(world.flights.deferred, 0);
}

#[tokio::test]
async fn mqtt_outbox_write_waiting_for_session_journal_sync_delays_later_writes() {
    let mut world = World::new();
    let position = world.journal.append(&[b"intent"]).unwrap();
    let mut first = world.load(1..2, 10);
    first.after = Some(position);
    world.push(first);
    world.push(world.load(2..3, 10));
    // The journal must be synced, not just written: after a power loss the message would be resent under a different
    // ID.
    world.journal.written(position).await.unwrap();
    let begun = std::time::Instant::now();
    while world.poll().is_pending() && world.flights.sent == 0 {
        assert!(begun.elapsed() < Duration::from_secs(20));
        if world.journal.durable_now() < position {
            assert!(world.hung.complete_appends().is_empty());
        }
        tokio::task::yield_now().await;
    }
    assert!(world.journal.durable_now() >= position);
    assert_eq!(world.hung.complete_appends(), [1, 1]);
    assert_eq!(ids(&world.landed()), [1]);
}

#[tokio::test(start_paused = true)]
async fn mqtt_publish_fails_with_quota_exceeded_when_outbox_stays_busy() {
    let mut world = World::new();
    let _receipt = world.fill_queue();
    world.push(world.load(1..2, 10));
    assert!(world.poll().is_pending());
    assert!(!world.flights.has_capacity(), "the sender waits");
    assert_eq!(world.flights.deadline(), Some(Instant::now() + BUSY_RETRY));
    // The queue has space again.
    world.hung.complete_appends();
    assert!(world.poll().is_pending());
    advance(BUSY_RETRY).await;
    assert!(world.poll().is_pending());
    assert_eq!(world.hung.complete_appends(), [1]);
    assert_eq!(world.landed().result, Ok(()));
    // The queue stays full for too long.
    let _receipt = world.fill_queue();
    world.push(world.load(2..3, 10));
    assert!(world.poll().is_pending());
    advance(BUSY_MAX + Duration::from_millis(1)).await;
    let refused = world.landed().result.unwrap_err();
    assert_eq!((refused.kind, refused.reason), (ForwardErrorKind::Busy, ReasonCode::QUOTA_EXCEEDED));
}

/// The sender retries from the first message, so the second must not reach the topic before it.
#[tokio::test(start_paused = true)]
async fn mqtt_messages_queued_behind_a_rejected_outbox_write_are_not_stored() {
    let mut world = World::new();
    let _receipt = world.fill_queue();
    world.push(world.load(1..2, 10));
    world.push(world.load(2..3, 10));
    assert!(world.poll().is_pending());
    advance(BUSY_MAX + Duration::from_millis(1)).await;
    assert!(world.landed().result.is_err());
    // The queue has space again.
    world.hung.complete_appends();
    advance(BUSY_RETRY).await;
    assert!(!world.flights.has_capacity());
    let second = world.landed();
    assert_eq!((ids(&second), second.result.is_err()), (vec![2], true));
    // Messages read afterward are accepted.
    assert!(world.flights.has_capacity());
    world.push(world.load(3..4, 10));
    assert!(world.poll().is_pending());
    assert_eq!(world.hung.complete_appends(), [1]);
    assert_eq!(world.landed().result, Ok(()));
}

#[tokio::test]
async fn mqtt_outbox_write_rejected_for_memory_fails_only_itself_and_later_writes() {
    let mut world = World::new();
    world.push(world.load(1..2, 10));
    let load = world.load(2..3, 10);
    let lease = world.memory.reserve();
    world.flights.reject(load, Instant::now(), lease, ForwardError::from(AppendError::Busy { lane: "a".to_owned() }));
    world.push(world.load(3..4, 10));
    assert!(world.poll().is_pending(), "the first is still on its way");
    assert_eq!(world.hung.complete_appends(), [1]);
    let landed = [world.landed(), world.landed(), world.landed()].map(|l| (ids(&l), l.result.is_ok()));
    assert_eq!(landed, [(vec![1], true), (vec![2], false), (vec![3], false)]);
}

#[tokio::test]
async fn mqtt_message_written_to_closed_outbox_fails_with_closed_error() {
    let mut world = World::new();
    world.hung.close();
    world.push(world.load(1..2, 10));
    assert_eq!(world.landed().result.unwrap_err().kind, ForwardErrorKind::Closed);
}
