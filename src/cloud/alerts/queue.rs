//! Queues the notifications for all receivers. [pure]
//!
//! Notifications are numbered. They are in one log, and each receiver has a *cursor*: the number of the next
//! notification that it must get.

use std::collections::{BTreeMap, VecDeque};

use tidegate_api::alerts::Alert;

/// Number of notifications that are kept for the console, even if all receivers have them.
const RECENT_MAX: usize = 200;
/// Number of notifications that may wait for a receiver. Beyond that, it misses the oldest.
const WAITING_MAX: usize = 20_000;

/// A notification is a copy of an alert at the moment when it fired or resolved.
#[derive(Clone, Debug, Default)]
pub struct NotificationQueue {
    /// Oldest first.
    pub log: VecDeque<Alert>,
    /// The number of the oldest notification in the log.
    pub first: u64,
    /// By the receiver's name.
    pub cursors: BTreeMap<String, u64>,
}

/// The next notifications for one receiver.
pub struct Delivery {
    pub alerts: Vec<Alert>,
    /// The receiver's cursor once it has accepted them.
    pub next_cursor: u64,
}

impl NotificationQueue {
    /// Drops the cursors of all other receivers. A new receiver gets only the notifications from now on.
    pub fn set_receivers(&mut self, names: &[&str]) {
        let end = self.end();
        self.cursors.retain(|name, _| names.contains(&name.as_str()));
        for name in names {
            self.cursors.entry((*name).to_owned()).or_insert(end);
        }
    }

    pub fn push(&mut self, alert: Alert) {
        self.log.push_back(alert);
        while self.log.len() > self.length_limit() {
            self.log.pop_front();
            self.first += 1;
        }
    }

    /// Returns the oldest notifications that wait for `receiver`, at most `limit`.
    pub fn next_delivery(&self, receiver: &str, limit: usize) -> Delivery {
        let cursor = self.cursor(receiver);
        let delivered = (cursor - self.first) as usize;
        let alerts: Vec<Alert> = self.log.range(delivered..).take(limit).cloned().collect();
        Delivery { next_cursor: cursor + alerts.len() as u64, alerts }
    }

    pub fn count_waiting(&self, receiver: &str) -> usize {
        (self.end() - self.cursor(receiver)) as usize
    }

    /// Returns the last notifications, newest first.
    pub fn recent(&self) -> impl Iterator<Item = &Alert> {
        self.log.iter().rev().take(RECENT_MAX)
    }

    /// Returns the number that the next notification will get.
    fn end(&self) -> u64 {
        self.first + self.log.len() as u64
    }

    /// Returns the receiver's cursor within the log. The saved one may name a notification that was dropped.
    fn cursor(&self, receiver: &str) -> u64 {
        match self.cursors.get(receiver) {
            Some(&cursor) => cursor.clamp(self.first, self.end()),
            None => self.end(),
        }
    }

    fn length_limit(&self) -> usize {
        let is_oldest_waiting = self.cursors.values().any(|&cursor| cursor <= self.first);
        if is_oldest_waiting { WAITING_MAX } else { RECENT_MAX }
    }
}
