//! Schedules retries of failed inbox writes. Each inbox backs off independently and does not block the others. `[pure]`

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::state::rollout::{self, GatewayName};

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
pub const GATEWAYS_MAX: usize = rollout::GATEWAYS_MAX;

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
    gateways: BTreeMap<GatewayName, RetryState>,
    /// Gateways whose failed write is waiting to be retried, ordered by retry time.
    queue: BTreeSet<(Instant, GatewayName)>,
}

impl InboxRetryQueue {
    /// Schedules a retry of a failed write to the Pulsar topic of `gateway`. `is_only_this_topic` is `true` if the
    /// error affects only this topic, not the whole broker.
    pub fn failed(&mut self, gateway: GatewayName, is_only_this_topic: bool, now: Instant) {
        if self.gateways.len() >= GATEWAYS_MAX && !self.gateways.contains_key(&gateway) {
            return;
        }
        let retry = self.gateways.entry(gateway.clone()).or_insert(RetryState { next: WAIT_MIN, due: None });
        let max = if is_only_this_topic { WAIT_MAX } else { WAIT_MAX_LINK };
        let due = now + retry.next.min(max);
        retry.next = (retry.next * 2).min(max);
        if let Some(before) = retry.due.replace(due) {
            self.queue.remove(&(before, gateway.clone()));
        }
        self.queue.insert((due, gateway));
    }

    /// Clears the retry and backoff state of `gateway` after a successful write to its Pulsar topic.
    pub fn done(&mut self, gateway: &GatewayName) {
        if let Some(due) = self.gateways.remove(gateway).and_then(|retry| retry.due) {
            self.queue.remove(&(due, gateway.clone()));
        }
    }

    pub fn is_scheduled(&self, gateway: &GatewayName) -> bool {
        self.gateways.get(gateway).is_some_and(|retry| retry.due.is_some())
    }

    /// Returns the next gateway whose delay has expired, and marks its retry as in flight.
    pub fn due(&mut self, now: Instant) -> Option<GatewayName> {
        let (due, _) = self.queue.first()?;
        if *due > now {
            return None;
        }
        let (_, gateway) = self.queue.pop_first()?;
        if let Some(retry) = self.gateways.get_mut(&gateway) {
            retry.due = None;
        }
        Some(gateway)
    }

    /// Returns the number of retries in flight.
    pub fn in_flight(&self) -> usize {
        self.gateways.len() - self.queue.len()
    }

    pub fn len(&self) -> usize {
        self.gateways.len()
    }

    pub fn clear(&mut self) {
        self.gateways.clear();
        self.queue.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_assignment_send_is_retried_with_capped_exponential_backoff() {
        let mut retries = InboxRetryQueue::default();
        let gateway = GatewayName::from("press-7");
        let mut now = Instant::now();
        let mut waits = Vec::new();
        for _ in 0..9 {
            retries.failed(gateway.clone(), true, now);
            let begun = now;
            while retries.due(now).is_none() {
                assert!(retries.is_scheduled(&gateway) && retries.in_flight() == 0);
                now += Duration::from_secs(1);
            }
            assert!(!retries.is_scheduled(&gateway) && retries.in_flight() == 1);
            waits.push((now - begun).as_secs());
        }
        assert_eq!(waits, [3, 6, 12, 24, 48, 96, 192, 300, 300]);
        retries.failed(gateway.clone(), false, now);
        assert_eq!(retries.due(now + WAIT_MAX_LINK), Some(gateway.clone()), "it is not its fault");
        retries.done(&gateway);
        assert_eq!(retries.len(), 0);
        retries.failed(gateway.clone(), true, now);
        assert_eq!(retries.due(now + WAIT_MIN), Some(gateway));
    }
}
