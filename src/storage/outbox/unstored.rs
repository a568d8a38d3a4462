//! Shows followers the events that the disk does not take, so that alert rules still see them.
//!
//! An event is *unstored* if its lane has rejected it for want of a working disk with room, or if its commit hangs. It
//! is not acknowledged. It can come again, both unstored and stored, after a retry or when the disk responds.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Seq;
use super::clock_periods::Acceptance;
use super::commit_queue::AppendRequest;
use super::follower::{FollowedEvent, Positions};
use super::lane::OutboxLane;
use tidegate_common::event::record;

/// Maximum bytes of the unstored events that wait for one follower. Beyond it, the oldest are dropped.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// Memory that the copy of a commit keeps for the next one.
const COPY_BYTES_KEPT: usize = 2 << 20;

/// The queues of the followers that want unstored events.
#[derive(Debug, Default)]
pub struct UnstoredQueues(Mutex<Vec<Weak<Mutex<UnstoredQueue>>>>);

#[derive(Debug, Default)]
pub struct UnstoredQueue {
    /// The lane that is not followed.
    except: &'static str,
    events: VecDeque<FollowedEvent>,
    bytes: usize,
    pub has_overflowed: bool,
}

/// The commit on which a lane's thread is working.
#[derive(Debug, Default)]
pub struct CommitInFlight {
    stage: Stage,
    /// The last sequence number before this commit.
    after: Seq,
    /// A copy of its events if a follower wants them, because a thread that hangs cannot hand them over.
    records: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Started,
    /// [`check_commit`] has seen it once.
    Noticed,
}

/// Shows followers the events in and behind a commit that has been in flight since the previous call.
pub fn check_commit(lane: &OutboxLane) {
    let mut commit = lane.commit_in_flight.lock();
    match commit.stage {
        Stage::Idle => {}
        Stage::Started => commit.stage = Stage::Noticed,
        Stage::Noticed => pass_on_hanging(lane, &mut commit),
    }
}

pub fn begin_commit(lane: &OutboxLane, group: &[AppendRequest]) {
    let mut commit = lane.commit_in_flight.lock();
    commit.stage = Stage::Started;
    if lane.settings.followers.unstored.is_wanted() {
        commit.after = lane.state().last;
        group.iter().for_each(|append| commit.records.extend_from_slice(&append.records));
    }
}

pub fn end_commit(lane: &OutboxLane) {
    let mut commit = lane.commit_in_flight.lock();
    commit.stage = Stage::Idle;
    commit.records.clear();
    commit.records.shrink_to(COPY_BYTES_KEPT);
}

/// Returns whether the commit in flight has taken longer than a working disk needs.
pub fn is_hanging(lane: &OutboxLane) -> bool {
    lane.commit_in_flight.lock().stage == Stage::Noticed
}

/// Shows followers the encoded events in `records`.
pub fn pass_on(lane: &OutboxLane, records: &[u8]) {
    let last = lane.state().last;
    lane.settings.followers.unstored.push(lane, last, records);
    lane.settings.followers.notify();
}

fn pass_on_hanging(lane: &OutboxLane, commit: &mut CommitInFlight) {
    let records = std::mem::take(&mut commit.records);
    // Under this lock, no follower can read an event as stored before it has got it as unstored.
    let state = lane.state();
    if state.last == commit.after {
        lane.settings.followers.unstored.push(lane, state.last, &records);
    }
    drop(state);
    lane.queue.visit_new_appends(|append| pass_on(lane, &append.records));
    // A commit can also hang after its events are stored, and before it has woken the followers.
    lane.settings.followers.notify();
}

impl UnstoredQueues {
    pub fn add(&self, except: &'static str) -> Arc<Mutex<UnstoredQueue>> {
        let queue = Arc::new(Mutex::new(UnstoredQueue { except, ..UnstoredQueue::default() }));
        let mut queues = self.0.lock();
        queues.retain(|queue| queue.strong_count() > 0);
        queues.push(Arc::downgrade(&queue));
        queue
    }

    fn is_wanted(&self) -> bool {
        self.0.lock().iter().any(|queue| queue.strong_count() > 0)
    }

    fn push(&self, lane: &OutboxLane, after: Seq, mut records: &[u8]) {
        let queues: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        if queues.is_empty() {
            return;
        }
        let name: Arc<str> = lane.name.as_str().into();
        let running_ms = Some(lane.clock.running_ms());
        let acceptance = Acceptance { running_ms, is_this_boot: true, unix_ms: lane.clock.unix_ms() };
        while let Some((record, rest)) = record::peek_len(records).and_then(|len| records.split_at_checked(len)) {
            records = rest;
            let record = Bytes::copy_from_slice(record);
            let event = FollowedEvent { lane: name.clone(), seq: after, is_stored: false, acceptance, record };
            queues.iter().for_each(|queue| queue.lock().push(event.clone()));
        }
    }
}

impl UnstoredQueue {
    /// Puts the events that came before `positions` in their places among `stored`, which ends there.
    pub fn merge_into(&mut self, stored: Vec<FollowedEvent>, positions: &Positions) -> Vec<FollowedEvent> {
        if self.events.is_empty() {
            return stored;
        }
        let is_due = |event: &FollowedEvent| positions.get(&*event.lane).is_some_and(|seq| event.seq <= *seq);
        let (mut due, later): (VecDeque<_>, _) = self.events.drain(..).partition(is_due);
        self.bytes = later.iter().map(memory_bytes).sum();
        self.events = later;
        let mut merged = Vec::with_capacity(stored.len() + due.len());
        for event in stored {
            let is_earlier = |unstored: &FollowedEvent| unstored.lane == event.lane && unstored.seq < event.seq;
            if due.iter().find(|unstored| unstored.lane == event.lane).is_some_and(is_earlier) {
                let (earlier, rest): (VecDeque<_>, _) = due.into_iter().partition(is_earlier);
                merged.extend(earlier);
                due = rest;
            }
            merged.push(event);
        }
        merged.extend(due);
        merged
    }

    fn push(&mut self, event: FollowedEvent) {
        if *event.lane == *self.except {
            return;
        }
        self.bytes += memory_bytes(&event);
        self.events.push_back(event);
        while self.bytes > WAITING_BYTES_MAX
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= memory_bytes(&oldest);
            self.has_overflowed = true;
        }
    }
}

fn memory_bytes(event: &FollowedEvent) -> usize {
    size_of::<FollowedEvent>() + event.record.len()
}
