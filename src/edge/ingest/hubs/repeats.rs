//! Recognizes the saved states that Zigbee2MQTT sends again without a mark. `[pure]`
//!
//! It sends them when it starts, and half a minute after Home Assistant has started (`controller.ts` and
//! `homeassistant.ts` in its version 2). A state that differs from the last one is never taken for a repeat, because the
//! gateway may have missed the change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::table::{DEVICES_MAX, NAME_BYTES_MAX};
use tidegate_mqtt::broker::record::digest;

/// The repeats come within this time after a start.
const REPEATS_WITHIN_MS: i64 = 5 * 60_000;
/// Changed states ask for a save at most this often, which spares the flash.
const SAVE_PAUSE_MS: i64 = 10 * 60_000;
/// Zigbee2MQTT saves no press of a button, and two presses can look the same.
const ACTION_KEY: &[u8] = br#""action":""#;

/// The last state on each topic. All times are running times.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct LastStates {
    by_topic: BTreeMap<String, LastState>,
    #[serde(skip)]
    started_ms: Option<i64>,
    #[serde(skip)]
    next_save_ms: i64,
    #[serde(skip)]
    pub is_unsaved: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct LastState {
    digest: u64,
    /// It is `None` for a state from before the gateway's start.
    #[serde(skip)]
    changed_ms: Option<i64>,
}

impl LastStates {
    pub fn is_empty(&self) -> bool {
        self.by_topic.is_empty()
    }

    pub fn record_start(&mut self, now_ms: i64) {
        self.started_ms = Some(now_ms);
    }

    /// Remembers a state, and returns whether it only repeats the one from before a start.
    pub fn record(&mut self, topic: &str, payload: &[u8], now_ms: i64) -> bool {
        let digest = digest(topic, payload);
        let changed = LastState { digest, changed_ms: Some(now_ms) };
        match self.by_topic.get_mut(topic) {
            Some(last) if last.digest == digest => {
                let started_ms = self.started_ms.filter(|started_ms| now_ms - started_ms <= REPEATS_WITHIN_MS);
                // A sender also repeats a message that the gateway could not store.
                let is_from_before = started_ms.is_some() && last.changed_ms <= started_ms;
                return is_from_before && memchr::memmem::find(payload, ACTION_KEY).is_none();
            }
            Some(last) => *last = changed,
            None if topic.len() > NAME_BYTES_MAX => return false,
            None => {
                if self.by_topic.len() >= DEVICES_MAX {
                    self.forget_oldest_half();
                }
                self.by_topic.insert(topic.to_owned(), changed);
            }
        }
        self.is_unsaved = true;
        false
    }

    /// Returns `true` once for each save that the changes need.
    pub fn take_due_save(&mut self, now_ms: i64) -> bool {
        let is_due = self.is_unsaved && now_ms >= self.next_save_ms;
        if is_due {
            self.next_save_ms = now_ms + SAVE_PAUSE_MS;
        }
        is_due
    }

    fn forget_oldest_half(&mut self) {
        let mut states = Vec::from_iter(std::mem::take(&mut self.by_topic));
        states.sort_by_key(|(_, state)| state.changed_ms);
        self.by_topic.extend(states.drain(DEVICES_MAX / 2..));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_state_soon_after_a_start_is_a_repeat() {
        let mut states = LastStates::default();
        let press = br#"{"action":"single"}"#;
        for (topic, payload) in [("dead", &b"-20"[..]), ("door", b"closed"), ("button", press)] {
            assert!(!states.record(topic, payload, 0));
            assert!(!states.record(topic, payload, 1));
        }
        let mut states: LastStates = serde_json::from_str(&serde_json::to_string(&states).unwrap()).unwrap();
        states.record_start(10);
        assert!(states.record("dead", b"-20", 11));
        assert!(!states.record("button", press, 11));
        assert!(!states.record("door", b"open", 11));
        assert!(!states.record("door", b"open", 12));
        assert!(!states.record("dead", b"-20", 11 + REPEATS_WITHIN_MS));
    }

    #[test]
    fn states_are_limited_and_ask_for_few_saves() {
        let mut states = LastStates::default();
        let mut saves = 0;
        for second in 0..40_000 {
            states.record(&second.to_string(), b"1", second * 1000);
            saves += i64::from(states.take_due_save(second * 1000));
        }
        assert!(states.by_topic.len() <= DEVICES_MAX && states.by_topic.contains_key("39999"));
        assert_eq!(saves, 40_000_000 / SAVE_PAUSE_MS + 1);
    }
}
