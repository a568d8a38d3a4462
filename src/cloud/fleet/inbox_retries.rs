//! Schedules retries of failed inbox writes. Each inbox backs off independently and does not block the others. [pure]

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::rollout::{self, NodeId};

/// Initial delay before retrying a failed write to a gateway's inbox, the Pulsar topic that carries its control
/// messages.
pub const WAIT_MIN: Duration = Duration::from_secs(3);

/// Maximum retry delay after an error that affects only one gateway's inbox topic. It bounds how long recovery takes
/// once the cause is fixed.
pub const WAIT_MAX: Duration = Duration::from_secs(300);

/// Maximum delay between retries of a write to a gateway's topic while the broker is unreachable.
///
/// A shorter delay would keep a CPU core busy in a large fleet. All topics recover together when the broker returns.
pub const WAIT_MAX_LINK: Duration = Duration::from_secs(30);

/// Maximum number of gateways with a pending retry.
pub const NODES_MAX: usize = rollout::NODES_MAX;

#[derive(Clone, Copy, Debug)]
struct RetryState {
    /// Backoff delay to apply if the next write also fails.
    next: Duration,
    /// Time of the next attempt, or `None` while an attempt is in flight.
    due: Option<Instant>,
}

/// Retry schedule for failed writes to gateways' inbox topics, with a separate exponential backoff per gateway.
#[derive(Debug, Default)]
pub struct InboxRetryQueue {
    nodes: BTreeMap<NodeId, RetryState>,
    /// Gateways whose failed write is waiting to be retried, ordered by retry time.
    queue: BTreeSet<(Instant, NodeId)>,
}

impl InboxRetryQueue {
    /// Schedules a retry of a failed write to the Pulsar topic of `node`. `alone` is `true` if the error affects only
    /// this topic, not the whole broker.
    pub fn failed(&mut self, node: NodeId, alone: bool, now: Instant) {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&node) {
            return;
        }
        let wait = self.nodes.entry(node.clone()).or_insert(RetryState { next: WAIT_MIN, due: None });
        let max = if alone { WAIT_MAX } else { WAIT_MAX_LINK };
        let due = now + wait.next.min(max);
        wait.next = (wait.next * 2).min(max);
        if let Some(before) = wait.due.replace(due) {
            self.queue.remove(&(before, node.clone()));
        }
        self.queue.insert((due, node));
    }

    /// Clears the retry and backoff state of `node` after a successful write to its Pulsar topic.
    pub fn done(&mut self, node: &NodeId) {
        if let Some(due) = self.nodes.remove(node).and_then(|wait| wait.due) {
            self.queue.remove(&(due, node.clone()));
        }
    }

    pub fn is_scheduled(&self, node: &NodeId) -> bool {
        self.nodes.get(node).is_some_and(|wait| wait.due.is_some())
    }

    /// Returns the next node whose delay has expired, and marks its retry as in flight.
    pub fn due(&mut self, now: Instant) -> Option<NodeId> {
        self.queue.first().filter(|(due, _)| *due <= now)?;
        let (_, node) = self.queue.pop_first()?;
        if let Some(wait) = self.nodes.get_mut(&node) {
            wait.due = None;
        }
        Some(node)
    }

    /// Returns the number of retries in flight.
    pub fn in_flight(&self) -> usize {
        self.nodes.len() - self.queue.len()
    }

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn clear(&mut self) {
        (self.nodes, self.queue) = Default::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_assignment_send_is_retried_with_capped_exponential_backoff() {
        let (mut later, node, mut now) = (InboxRetryQueue::default(), NodeId::from("press-7"), Instant::now());
        let mut waits = Vec::new();
        for _ in 0..9 {
            later.failed(node.clone(), true, now);
            let begun = now;
            while later.due(now).is_none() {
                assert!(later.is_scheduled(&node) && later.in_flight() == 0);
                now += Duration::from_secs(1);
            }
            assert!(!later.is_scheduled(&node) && later.in_flight() == 1);
            waits.push((now - begun).as_secs());
        }
        assert_eq!(waits, [3, 6, 12, 24, 48, 96, 192, 300, 300]);
        later.failed(node.clone(), false, now);
        assert_eq!(later.due(now + WAIT_MAX_LINK), Some(node.clone()), "it is not its fault");
        later.done(&node);
        assert_eq!(later.len(), 0);
        later.failed(node.clone(), true, now);
        assert_eq!(later.due(now + WAIT_MIN), Some(node));
    }
}
