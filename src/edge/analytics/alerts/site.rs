//! Shows episodes to the clients of the gateway's MQTT broker, and switches sirens and relays.
//!
//! The retained messages are not in the broker's journal. A watcher restores them from its state at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use percent_encoding::percent_encode_byte;
use serde::{Deserialize, Serialize};

use super::Source;
use tidegate_commands::{Publisher, Retained};
use tidegate_common::sys::BoxError;
use tidegate_config::edge::Alert;
use tidegate_readings::rules::{Episode, WordedEpisode};

/// No client can publish below `$SYS`, so none can forge or clear an episode.
const TOPIC_ROOT: &str = "$SYS/tidegate/alerts";
/// A late episode must not replace the retained message of a live one.
const LATE_TOPIC_ROOT: &str = "$SYS/tidegate/alerts/late";
/// Neither must a warning that a rule cannot judge.
const UNJUDGED_TOPIC_ROOT: &str = "$SYS/tidegate/alerts/unjudged";

/// The topic and the payloads of one local rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    pub rule: String,
    topic: String,
    on: String,
    off: String,
}

pub struct Site {
    source: Source,
    publisher: Arc<dyn Publisher>,
    /// The ID of the episode that is retained, by its topic.
    retained: BTreeMap<String, String>,
    /// The payload that this process has last published, by the switch's topic.
    positions: BTreeMap<String, String>,
}

impl Switch {
    pub fn of(alert: &Alert) -> Option<Self> {
        let Alert { name, topic, payload_on, payload_off, .. } = alert.clone();
        Some(Self { rule: name, topic: topic?, on: payload_on, off: payload_off })
    }
}

impl Site {
    pub fn new(source: Source, publisher: Arc<dyn Publisher>) -> Self {
        Self { source, publisher, retained: BTreeMap::new(), positions: BTreeMap::new() }
    }

    /// Publishes a transition. It replaces the previous episode of its rule and series.
    pub fn announce(&mut self, episode: &Episode) {
        let message = self.remember(episode);
        self.publish(message);
    }

    /// Retains an episode that subscribers have been told of before the start.
    pub fn restore(&mut self, episode: &Episode) {
        let message = self.remember(episode);
        log_failure(self.publisher.retain(message));
    }

    /// Removes the retained message of an episode that ended long ago, unless a later one has replaced it.
    pub fn withdraw(&mut self, episode: &Episode) {
        let topic = self.topic(episode);
        if self.retained.get(&topic) == Some(&episode.id) {
            self.retained.remove(&topic);
            log_failure(self.publisher.clear(topic).now_or_never().unwrap_or(Ok(())));
        }
    }

    /// Publishes each switch whose position is new. It is on if any of its rules is among `firing_rules`.
    pub fn switch(&mut self, switches: &[Switch], firing_rules: &BTreeSet<&str>) {
        let mut wanted = BTreeMap::new();
        for switch in switches {
            let payload = wanted.entry(&switch.topic).or_insert(&switch.off);
            if firing_rules.contains(switch.rule.as_str()) {
                *payload = &switch.on;
            }
        }
        for (topic, payload) in wanted {
            if self.positions.get(topic) != Some(payload) {
                self.positions.insert(topic.clone(), payload.clone());
                self.publish(message(topic.clone(), payload.clone().into(), None));
            }
        }
    }

    /// Turns off the topics of `old` that `new` no longer switches, so that no siren is left on.
    pub fn release_switches(&mut self, old: &[Switch], new: &[Switch]) {
        let mut released = old.to_vec();
        released.retain(|switch| new.iter().all(|kept| kept.topic != switch.topic));
        self.switch(&released, &BTreeSet::new());
    }

    fn remember(&mut self, episode: &Episode) -> Retained {
        let topic = self.topic(episode);
        self.retained.insert(topic.clone(), episode.id.clone());
        let shown = WordedEpisode::from(with_ordered_times(episode));
        // Serializing strings and numbers cannot fail.
        message(topic, serde_json::to_vec(&shown).unwrap_or_default().into(), Some("application/json"))
    }

    /// Connected subscribers get the message in the first poll. The rest waits for the journal of the others.
    fn publish(&self, message: Retained) {
        log_failure(self.publisher.publish(message).now_or_never().unwrap_or(Ok(())));
    }

    fn topic(&self, episode: &Episode) -> String {
        let root = if episode.is_late {
            LATE_TOPIC_ROOT
        } else if episode.is_unjudged {
            UNJUDGED_TOPIC_ROOT
        } else {
            TOPIC_ROOT
        };
        let mut topic = format!("{root}/{}/{}/{}", self.source.name(), episode.rule, level(&episode.device));
        if !episode.series.is_empty() {
            topic = format!("{topic}/{}", level(&episode.series));
        }
        topic
    }
}

/// Returns `episode` as the site sees it: it never ends before its start, even if the clock was set back.
///
/// The state and the lane keep the clock's own time, because only that can be corrected later.
pub fn with_ordered_times(episode: &Episode) -> Episode {
    Episode { until: episode.until.map(|until| until.max(episode.since)), ..episode.clone() }
}

fn message(topic: String, payload: Bytes, content_type: Option<&str>) -> Retained {
    Retained { topic, payload, content_type: content_type.map(str::to_owned), user: Vec::new(), expires_in_ms: None }
}

/// Returns `name` as one level of a topic (MQTT 5.0 §4.7). Different names give different levels.
fn level(name: &str) -> String {
    let mut level = String::new();
    for character in name.chars() {
        if character.is_control() || "%/+#".contains(character) {
            level.extend(character.to_string().bytes().map(percent_encode_byte));
        } else {
            level.push(character);
        }
    }
    level
}

fn log_failure(result: Result<(), BoxError>) {
    if let Err(error) = result {
        tracing::debug!(%error, "an MQTT subscriber that is offline may miss an alert");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::event::Timestamp;

    #[test]
    fn shown_episode_never_ends_before_its_start() {
        let json = r#"{"id": "1", "rule": "warm", "severity": "warning", "device": "freezer", "state": "resolved",
            "since": "2026-12-01T00:00:00Z", "observation": {"kind": "sign-of-life"}}"#;
        let episode: Episode = serde_json::from_str(json).unwrap();
        let shown = |until| with_ordered_times(&Episode { until, ..episode.clone() }).until;
        let later = Timestamp::from_unix_ms(episode.since.unix_ms() + 1);
        assert_eq!(shown(Some(Timestamp::from_unix_ms(50_000))), Some(episode.since));
        assert_eq!(shown(Some(later)), Some(later));
        assert_eq!(shown(None), None);
    }

    #[test]
    fn name_stays_one_topic_level_without_wildcards() {
        assert_eq!(level("Kühltruhe 1/a+#%\n"), "Kühltruhe 1%2Fa%2B%23%25%0A");
    }
}
