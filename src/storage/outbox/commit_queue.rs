//! The bounded queue in which appends wait for their lane's commit thread, which takes them out in groups.
//!
//! An append for which no sender waits is *deferred*: it shares a commit with those that follow it within a second.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::dedup_window::Fingerprint;
use super::raw::Split;
use super::{AppendError, AppendReceipt};
use crate::gather::Gather;

/// Maximum number of queued appends per lane. It is enough for one append from each of the 10,240 allowed HTTP
/// connections.
const QUEUE_APPENDS_MAX: usize = 16_384;

/// Maximum queued bytes per lane. Enough for two 16 MiB bodies, and affordable on a gateway with 512 MB of memory.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// Maximum size of a group commit, in bytes. It limits how long the first append in the group waits.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// Queued bytes at which a commit stops waiting for more senders. A larger one would save little, because copying
/// then costs more than syncing.
const GATHER_BYTES_MAX: usize = 128 << 10;

/// Minimum time between two commits for deferred appends. A kill or a power cut loses the appends of that time.
const DEFER_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a lane that rejects events checks whether it can accept them again.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// One value for each event of an append. Most appends have a single event, which needs no allocation.
pub type PerEvent<T> = SmallVec<T, 1>;

/// A batch of encoded events that is queued for the thread that writes a lane to disk.
#[derive(Debug)]
pub struct AppendRequest {
    /// The encoded event records, concatenated.
    pub records: Vec<u8>,
    /// End offset of each record in `records`.
    pub ends: PerEvent<usize>,
    /// The fingerprint of each event that has an ID from its sender, for deduplication.
    pub fingerprints: PerEvent<Option<Fingerprint>>,
    /// The sender of the events, or `None` for the gateway itself.
    pub sender: Option<Arc<str>>,
    /// The append's position in a pipelined series, if any. Rejecting one append also rejects the rest of the series.
    pub position: Option<PipelinePosition>,
    /// Whether the commit may wait for up to a second, because no sender waits for it.
    pub is_deferred: bool,
    pub split: Split,
    pub reply: oneshot::Sender<Result<AppendReceipt, AppendError>>,
}

/// Links the appends that a sender submits without waiting for replies. Once one is rejected, all later ones are too,
/// so that a retry cannot reorder events.
#[derive(Clone, Debug)]
pub struct PipelinePosition {
    number: u64,
    /// Number of the first rejected append in the pipeline.
    first_rejected: Arc<AtomicU64>,
}

impl Default for PipelinePosition {
    fn default() -> Self {
        Self { number: 0, first_rejected: Arc::new(AtomicU64::new(u64::MAX)) }
    }
}

impl PipelinePosition {
    pub fn next(&self) -> Self {
        Self { number: self.number + 1, first_rejected: self.first_rejected.clone() }
    }

    /// Marks this append as rejected, which also rejects all later ones.
    pub fn refuse(&self) {
        self.first_rejected.fetch_min(self.number, Ordering::Relaxed);
    }

    /// Returns whether this append or an earlier one was rejected.
    pub fn is_refused(&self) -> bool {
        self.first_rejected.load(Ordering::Relaxed) <= self.number
    }
}

impl AppendRequest {
    pub(super) fn record(&self, i: usize) -> &[u8] {
        let start = if i == 0 { 0 } else { self.ends[i - 1] };
        &self.records[start..self.ends[i]]
    }
}

#[derive(Debug, Default)]
pub struct Queue {
    /// How long the first append of a commit waits for more to arrive.
    wait: Duration,
    state: Mutex<QueueState>,
    /// Wakes the committer when enough appends are queued or the queue is closed.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    waiting: VecDeque<AppendRequest>,
    bytes: usize,
    /// Number of the first waiting appends that [`Queue::visit_new_appends`] has shown.
    visited: usize,
    closed: bool,
    /// Number of appends and of bytes at which the commit thread is woken. Waking it for every append would cost more
    /// than the append itself.
    wake_at: (usize, usize),
    /// Whether the queued appends should be committed without waiting for more.
    flush_requested: bool,
    /// Whether somebody waits for one of the queued appends.
    is_awaited: bool,
    /// Whether the commit thread sleeps because nobody does.
    is_deferring: bool,
    /// Time before which deferred appends get no commit of their own.
    defer_until: Option<Instant>,
}

impl QueueState {
    fn has_enough(&self) -> bool {
        let (appends, bytes) = self.wake_at;
        self.waiting.len() >= appends || self.bytes >= bytes || self.is_deferring && self.is_awaited
    }
}

/// An append that the queue did not take.
#[derive(Debug)]
pub struct RejectedAppend {
    pub reason: QueueError,
    pub append: Box<AppendRequest>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueError {
    Busy,
    Closed,
}

impl Queue {
    pub fn new(wait: Duration) -> Self {
        Self { wait, ..Self::default() }
    }

    /// Queues an append, or returns it with the error. An empty queue accepts an append of any size.
    pub fn push(&self, append: AppendRequest) -> Result<(), RejectedAppend> {
        let mut state = self.lock();
        if state.closed {
            return Err(RejectedAppend { reason: QueueError::Closed, append: Box::new(append) });
        }
        let bytes = append.records.len();
        let full = state.waiting.len() >= QUEUE_APPENDS_MAX || state.bytes.saturating_add(bytes) > QUEUE_BYTES_MAX;
        if full && !state.waiting.is_empty() {
            return Err(RejectedAppend { reason: QueueError::Busy, append: Box::new(append) });
        }
        let had_enough = state.has_enough();
        state.bytes += bytes;
        state.is_awaited |= !append.is_deferred;
        state.waiting.push_back(append);
        let wakes = !had_enough && state.has_enough();
        drop(state);
        if wakes {
            self.changed.notify_one();
        }
        Ok(())
    }

    /// Queues appends for one commit, beyond the limits if necessary. Returns them if the queue is closed.
    pub(super) fn push_all(&self, appends: Vec<AppendRequest>) -> Vec<AppendRequest> {
        let mut state = self.lock();
        if state.closed {
            return appends;
        }
        state.bytes += appends.iter().map(|append| append.records.len()).sum::<usize>();
        state.waiting.extend(appends);
        // Deferred appends have already waited in their ordinary lane.
        state.is_awaited = true;
        drop(state);
        self.changed.notify_one();
        Vec::new()
    }

    pub(super) fn has_capacity(&self) -> bool {
        let state = self.lock();
        !state.closed && state.waiting.len() < QUEUE_APPENDS_MAX && state.bytes < QUEUE_BYTES_MAX
    }

    /// Treats the queued appends as if their senders waited for them.
    pub fn expedite(&self) {
        let mut state = self.lock();
        state.is_awaited = !state.waiting.is_empty();
        if state.is_deferring {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Commits the queued appends without waiting for more.
    pub fn flush(&self) {
        self.expedite();
        if !self.wait.is_zero() {
            let mut state = self.lock();
            state.flush_requested = !state.waiting.is_empty();
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Rejects further appends. Queued ones are still committed.
    pub fn close(&self) {
        self.lock().closed = true;
        self.changed.notify_all();
    }

    /// Closes the queue and drops all queued appends. Their senders see a closed reply channel.
    pub(super) fn abandon(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.waiting.clear();
        state.bytes = 0;
    }

    /// Waits for the appends of the next commit. Returns an empty list after [`IDLE_MAX`] without any, and `None` once
    /// the queue is closed and empty.
    pub(super) fn take(&self, gather: Option<Gather>) -> Option<Vec<AppendRequest>> {
        let mut state = self.lock();
        if let Some(Gather { appends, timeout }) = gather.filter(|_| self.wait.is_zero()) {
            state = self.wait(state, (appends, GATHER_BYTES_MAX), timeout);
        }
        state = self.wait(state, (1, GROUP_BYTES_MAX), IDLE_MAX);
        if !self.wait.is_zero() && !state.waiting.is_empty() {
            state = self.wait(state, (QUEUE_APPENDS_MAX, GROUP_BYTES_MAX), self.wait);
        }
        state = self.defer(state);
        if state.waiting.is_empty() && state.closed {
            return None;
        }
        let mut group = Vec::with_capacity(state.waiting.len());
        let mut bytes = 0;
        while bytes < GROUP_BYTES_MAX
            && let Some(append) = state.waiting.pop_front()
        {
            bytes += append.records.len();
            group.push(append);
        }
        state.bytes -= bytes;
        state.visited = state.visited.saturating_sub(group.len());
        state.flush_requested &= !state.waiting.is_empty();
        state.is_awaited &= !state.waiting.is_empty();
        if group.iter().any(|append| append.is_deferred) {
            state.defer_until = Some(Instant::now() + DEFER_INTERVAL);
        }
        Some(group)
    }

    /// Waits while the queue holds only deferred appends, which are neither due nor many.
    fn defer<'a>(&self, mut state: MutexGuard<'a, QueueState>) -> MutexGuard<'a, QueueState> {
        if !state.is_awaited
            && !state.waiting.is_empty()
            && let Some(left) = state.defer_until.and_then(|until| until.checked_duration_since(Instant::now()))
        {
            state.is_deferring = true;
            state = self.wait(state, (QUEUE_APPENDS_MAX / 2, GATHER_BYTES_MAX), left);
            state.is_deferring = false;
        }
        state
    }

    /// Sleeps until an append is queued or the queue is closed.
    pub(super) fn wait_for_append(&self) {
        drop(self.wait(self.lock(), (1, GROUP_BYTES_MAX), Duration::MAX));
    }

    /// Shows each queued append to `visit`, unless an earlier call has.
    pub(super) fn visit_new_appends(&self, visit: impl FnMut(&AppendRequest)) {
        let mut state = self.lock();
        state.waiting.iter().skip(state.visited).for_each(visit);
        state.visited = state.waiting.len();
    }

    /// Returns the number of queued appends.
    pub(super) fn waiting(&self) -> usize {
        self.lock().waiting.len()
    }

    fn wait<'a>(
        &self,
        mut state: MutexGuard<'a, QueueState>,
        wake_at: (usize, usize),
        timeout: Duration,
    ) -> MutexGuard<'a, QueueState> {
        state.wake_at = wake_at;
        let few = |s: &mut QueueState| !s.has_enough() && !s.closed && !s.flush_requested;
        self.changed.wait_while_for(&mut state, few, timeout);
        state
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &Queue, bytes: usize) -> Result<(), QueueError> {
        queue.push(append(bytes)).map_err(|rejected| rejected.reason)
    }

    fn append(bytes: usize) -> AppendRequest {
        AppendRequest {
            records: vec![0; bytes],
            ends: [bytes].into(),
            fingerprints: [None].into(),
            sender: None,
            position: None,
            is_deferred: false,
            split: Split::Whole,
            reply: oneshot::channel().0,
        }
    }

    fn push_deferred(queue: &Queue, bytes: usize) {
        queue.push(AppendRequest { is_deferred: true, ..append(bytes) }).unwrap();
    }

    fn take_sizes(queue: &Queue) -> Vec<usize> {
        queue.take(None).unwrap().iter().map(|append| append.records.len()).collect()
    }

    /// Returns the sizes in the commit that `action` causes, while one byte is deferred for two minutes.
    fn commit_after(action: impl FnOnce(&Queue)) -> Vec<usize> {
        let queue = Queue::default();
        let until = Instant::now() + Duration::from_secs(120);
        queue.lock().defer_until = Some(until);
        push_deferred(&queue, 1);
        let sizes = std::thread::scope(|scope| {
            let committer = scope.spawn(|| take_sizes(&queue));
            while !queue.lock().is_deferring {
                assert!(!committer.is_finished(), "the append was not deferred");
                std::thread::sleep(Duration::from_millis(1));
            }
            action(&queue);
            committer.join().unwrap()
        });
        assert!(Instant::now() < until, "the commit waited for its timeout");
        sizes
    }

    #[test]
    fn deferred_appends_wait_only_for_a_second_after_earlier_ones() {
        let queue = Queue::default();
        push(&queue, 1).unwrap();
        assert_eq!(take_sizes(&queue), [1]);
        let begun = Instant::now();
        push_deferred(&queue, 2);
        assert_eq!(queue.lock().defer_until, None);
        assert_eq!(take_sizes(&queue), [2]);
        let until = queue.lock().defer_until;
        push_deferred(&queue, 3);
        push_deferred(&queue, 4);
        assert_eq!(queue.lock().defer_until, until, "later appends must not postpone the commit");
        assert_eq!(take_sizes(&queue), [3, 4]);
        assert!(begun.elapsed() >= DEFER_INTERVAL);
    }

    #[test]
    fn deferred_appends_are_committed_for_a_waiting_sender_a_flood_or_shutdown() {
        assert_eq!(commit_after(|queue| push(queue, 2).unwrap()), [1, 2]);
        assert_eq!(commit_after(|queue| push_deferred(queue, GATHER_BYTES_MAX)), [1, GATHER_BYTES_MAX]);
        assert_eq!(commit_after(Queue::expedite), [1]);
        assert_eq!(commit_after(Queue::flush), [1]);
        assert_eq!(commit_after(Queue::close), [1]);
    }

    #[test]
    fn commit_queue_is_bounded_and_ends_when_closed() {
        let queue = Queue::default();
        assert_eq!(push(&queue, QUEUE_BYTES_MAX + 1), Ok(()), "one alone may be larger");
        assert_eq!(push(&queue, 1), Err(QueueError::Busy));
        assert_eq!(queue.take(None).map(|g| g.len()), Some(1));
        for _ in 0..QUEUE_APPENDS_MAX {
            assert_eq!(push(&queue, 1), Ok(()));
        }
        assert_eq!(push(&queue, 1), Err(QueueError::Busy));
        queue.close();
        assert_eq!(push(&queue, 1), Err(QueueError::Closed));
        assert_eq!(queue.take(None).map(|g| g.len()), Some(QUEUE_APPENDS_MAX), "what waits is still committed");
        assert!(queue.take(None).is_none());
    }

    #[test]
    fn outbox_delays_commit_until_timeout_or_batch_is_full() {
        let queue = Queue::new(Duration::from_secs(20));
        (0..2).for_each(|_| push(&queue, GROUP_BYTES_MAX / 2).unwrap());
        assert_eq!(queue.take(None).map(|group| group.len()), Some(2), "a whole group does not wait");
        std::thread::scope(|scope| {
            push(&queue, 1).unwrap();
            scope.spawn(|| {
                for bytes in [1, GROUP_BYTES_MAX] {
                    std::thread::sleep(Duration::from_millis(20));
                    push(&queue, bytes).unwrap();
                }
            });
            assert_eq!(queue.take(None).map(|group| group.len()), Some(3), "only the last one fills the group");
        });
        let (begun, queue) = (Instant::now(), Queue::new(Duration::from_millis(50)));
        (0..2).for_each(|_| push(&queue, 1).unwrap());
        assert_eq!(queue.take(None).map(|group| group.len()), Some(2));
        assert!(begun.elapsed() >= Duration::from_millis(50));
    }

    #[test]
    fn outbox_flush_commits_queued_events_at_once_but_not_later_ones() {
        let begun = Instant::now();
        let queue = Queue::new(Duration::from_secs(20));
        (0..2).for_each(|_| push(&queue, 1).unwrap());
        queue.flush();
        assert_eq!(queue.take(None).map(|group| group.len()), Some(2));
        assert!(begun.elapsed() < Duration::from_secs(20));
        let (begun, queue) = (Instant::now(), Queue::new(Duration::from_millis(50)));
        queue.flush();
        push(&queue, 1).unwrap();
        assert_eq!(queue.take(None).map(|group| group.len()), Some(1));
        assert!(begun.elapsed() >= Duration::from_millis(50));
    }

    #[test]
    fn outbox_commit_waits_for_concurrent_appends_unless_batch_is_already_large() {
        let (queue, begun) = (Queue::default(), Instant::now());
        let gather = Some(Gather { appends: 3, timeout: Duration::from_secs(20) });
        for (sizes, expected) in [(&[1, 1, 1][..], 3), (&[1, GATHER_BYTES_MAX], 2)] {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for bytes in sizes {
                        std::thread::sleep(Duration::from_millis(20));
                        push(&queue, *bytes).unwrap();
                    }
                });
                assert_eq!(queue.take(gather).map(|group| group.len()), Some(expected));
            });
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "a commit waited for its timeout");
    }

    #[test]
    fn outbox_group_commit_takes_appends_only_up_to_its_byte_limit() {
        let queue = Queue::default();
        for _ in 0..5 {
            assert_eq!(push(&queue, GROUP_BYTES_MAX / 2), Ok(()));
        }
        assert_eq!(queue.take(None).map(|g| g.len()), Some(2));
    }
}
