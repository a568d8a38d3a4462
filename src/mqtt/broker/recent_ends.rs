//! Tracks persistent sessions that ended so recently that the end may not be on disk yet. `[pure]`

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::record::Millis;

/// How long the broker remembers that a session has ended, in milliseconds. This gives the journal time to write the
/// fact to disk.
///
/// If the disk stalls for longer, no client gets replies anyway.
const RECENT_MS: Millis = 600_000;

/// Maximum number of remembered clients, about one megabyte. The oldest are forgotten first.
const ENDED_MAX: usize = 10_000;

/// Clients whose persistent session ended recently, and whose CONNACK must therefore wait for a journal sync.
///
/// A CONNACK without records is normally sent immediately. But a power failure could bring the ended session back, and
/// the client would mistake it for its new one.
#[derive(Debug, Default)]
pub(super) struct RecentlyEndedSessions {
    at: HashMap<Arc<str>, Millis>,
    order: VecDeque<(Millis, Arc<str>)>,
}

impl RecentlyEndedSessions {
    pub fn add(&mut self, now: Millis, client_id: &Arc<str>) {
        self.at.insert(client_id.clone(), now);
        self.order.push_back((now, client_id.clone()));
        while self.order.len() > ENDED_MAX || self.order.front().is_some_and(|(at, _)| *at + RECENT_MS < now) {
            let Some((at, client_id)) = self.order.pop_front() else { break };
            if self.at.get(&client_id) == Some(&at) {
                self.at.remove(&client_id);
            }
        }
    }

    pub fn contains(&self, now: Millis, client_id: &str) -> bool {
        self.at.get(client_id).is_some_and(|at| *at + RECENT_MS >= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mqtt_broker_forgets_ended_sessions_beyond_count_or_age_limit() {
        let mut ended = RecentlyEndedSessions::default();
        let name = |n: usize| Arc::from(n.to_string());
        for n in 0..=ENDED_MAX {
            ended.add(1, &name(n));
        }
        assert!(!ended.contains(1, "0") && ended.contains(1, "1"));
        assert_eq!(ended.at.len(), ENDED_MAX);
        assert!(ended.contains(RECENT_MS + 1, "1") && !ended.contains(RECENT_MS + 2, "1"));
        ended.add(RECENT_MS + 2, &name(7));
        assert_eq!((ended.at.len(), ended.order.len()), (1, 1));
        ended.add(RECENT_MS + 2, &name(7));
        ended.add(2 * RECENT_MS, &name(8));
        assert!(ended.contains(2 * RECENT_MS, "7"));
    }
}
