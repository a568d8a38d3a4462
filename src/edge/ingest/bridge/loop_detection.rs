//! Detects messages that loop between brokers. `[pure]`
//!
//! Bridged messages are marked when they are published locally, and dropped if they come back. MQTT 3.1.1 has no user
//! properties and loses the mark, so frequent repeats are detected as well.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use tidegate_decode::mapping::properties::VIA;
use tidegate_mqtt::broker::record::AppMessage;

/// Maximum number of identical messages within [`SPAN`] before a loop is suspected.
///
/// A sensor that reports "on" ten times a second stays within the limit. A looping message arrives about a thousand
/// times in that period.
const REPEATS_MAX: u32 = 100;

/// Length of the window in which identical messages are counted.
const SPAN: Duration = Duration::from_secs(10);

/// Maximum number of distinct messages that loop detection tracks per time window.
///
/// A looping message repeats so often that it is eventually caught despite this limit.
const COUNTED_MAX: usize = 1024;

/// Adds a user property with this gateway's name to a bridged message, so that the message is recognized if it loops
/// back.
pub fn mark(message: &mut AppMessage, gateway: &str) {
    message.properties.get_or_insert_default().user.push((VIA.to_owned(), gateway.to_owned()));
}

/// Returns whether `message` has a `tidegate-via` user property with this gateway's name, which means that it has
/// looped back.
pub fn is_ours(message: &AppMessage, gateway: &str) -> bool {
    let user = message.properties.iter().flat_map(|properties| &properties.user);
    user.into_iter().any(|(name, value)| name == VIA && value == gateway)
}

/// Counts identical messages within a time window to detect loops.
#[derive(Debug, Default)]
pub struct LoopDetector {
    since: Duration,
    counts: HashMap<u64, u32>,
    reported: bool,
}

impl LoopDetector {
    /// Records a message at monotonic time `now`. Returns `true`, at most once per window, if the message repeats
    /// suspiciously often.
    pub fn record(&mut self, digest: u64, now: Duration) -> bool {
        if now.saturating_sub(self.since) >= SPAN {
            self.since = now;
            self.reported = false;
            self.counts.clear();
        }
        let has_capacity = self.counts.len() < COUNTED_MAX;
        let times = match self.counts.entry(digest) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) if has_capacity => new.insert(0),
            Entry::Vacant(_) => return false,
        };
        *times = times.saturating_add(1);
        *times > REPEATS_MAX && !std::mem::replace(&mut self.reported, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_mqtt::packet::QoS;

    #[test]
    fn mqtt_bridge_treats_message_as_looped_only_if_it_carries_own_marker() {
        let topic = "t".into();
        let payload = "x".into();
        let qos = QoS::AtLeastOnce;
        let mut message =
            AppMessage { topic, qos, retain: false, payload, properties: None, expires_at: None, publisher: None };
        assert!(!is_ours(&message, "edge"));
        mark(&mut message, "other");
        assert!(!is_ours(&message, "edge"));
        mark(&mut message, "edge");
        assert!(is_ours(&message, "edge") && is_ours(&message, "other"));
    }

    #[test]
    fn bridge_loop_is_reported_once_per_window_with_bounded_memory() {
        let mut rounds = LoopDetector::default();
        let ms = Duration::from_millis;
        // Ten repeats per second are tolerated.
        assert!((0..1_000).all(|n| !rounds.record(1, ms(n * 100))));
        let at = ms(200_000);
        let noticed: Vec<_> = (0..300).filter(|_| rounds.record(2, at)).collect();
        assert_eq!(noticed, [100]);
        assert!((0..5_000).all(|n| !rounds.record(n, at)) && rounds.counts.len() <= COUNTED_MAX);
        assert_eq!((0..300).filter(|_| rounds.record(2, at + SPAN)).count(), 1);
    }
}
