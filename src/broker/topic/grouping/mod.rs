//! Lets the lone events of gateways wait for each other, so that they share a sync.
//!
//! A sync writes at least one page, which is six times the size of such an event. A gateway does not wait for one
//! receipt before it sends the next event, so the wait costs it no throughput. Other clients may, so they never wait.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::publish::Pending;
use super::{State, Topic};
use crate::store::lock;

/// Maximum time that an entry waits for others. With the timer's rounding, it stays below 25 ms.
const WAIT: Duration = Duration::from_millis(23);

/// An entry that arrives this long after the previous one does not wait, because another one is unlikely to follow.
const QUIET: Duration = Duration::from_millis(50);

/// Number of entries that ends the wait. Further ones would save little.
const ENTRIES_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Grouping {
    last_arrival: Option<Instant>,
    /// The end of the wait, as long as everything in the queue may wait.
    pub due: Option<Instant>,
}

/// Ends the waits of all topics. A topic adds at most one wait per commit, and each is removed after [`WAIT`].
#[derive(Default)]
pub struct CommitTimer {
    /// Earliest first.
    waits: Mutex<VecDeque<(Instant, Weak<Topic>)>>,
    added: Notify,
}

impl CommitTimer {
    pub async fn run(&self) {
        loop {
            let next = lock(&self.waits).pop_front();
            let Some((due, topic)) = next else {
                self.added.notified().await;
                continue;
            };
            tokio::time::sleep_until(due).await;
            if let Some(topic) = topic.upgrade() {
                end_wait(&topic, due);
            }
        }
    }
}

/// Starts, continues or ends the wait for `pending`, which is about to join the queue.
pub(super) fn update_wait(topic: &Arc<Topic>, state: &mut State, pending: &Pending) {
    let now = Instant::now();
    let is_busy = state.grouping.last_arrival.replace(now).is_some_and(|last| now - last < QUIET);
    let may_wait = is_busy
        && pending.is_lone_event()
        && state.queue.len() + 1 < ENTRIES_MAX
        // With two unconfirmed batches, a gateway holds back its next events.
        && !state.queue.iter().any(|earlier| Arc::ptr_eq(&earlier.peer, &pending.peer));
    if !may_wait {
        state.grouping.due = None;
    } else if state.queue.is_empty() {
        let due = now + WAIT;
        state.grouping.due = Some(due);
        lock(&topic.store.commit_timer.waits).push_back((due, Arc::downgrade(topic)));
        topic.store.commit_timer.added.notify_one();
    }
}

/// Starts a commit, unless the wait that was to end at `due` has ended early.
fn end_wait(topic: &Arc<Topic>, due: Instant) {
    let state = &mut *topic.lock();
    if state.grouping.due.take_if(|current| *current <= due).is_some() {
        topic.schedule_commit(state);
    }
}

#[cfg(test)]
mod tests;
