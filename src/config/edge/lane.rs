//! The `[[lane]]` tables of `edge.toml`, and the rule that every event has exactly one lane.

use std::time::Duration;

use super::uplink::limits::HoursOfDay;
use super::uplink::{LINGER, QUOTA, RATE};
use super::{Hours, Mapping};
use crate::shared::rules::check_unique_names;
use crate::shared::{EPISODES_LANE, RAW_LANE};
use crate::syntax::names::{LANE_NAME, TopicFilter, TypePattern};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{Section, key, section};
use crate::syntax::units::{MIB, TIB, format_duration};
use crate::syntax::value_types::{Count, List, OneOf, Optional, Size};
use tidegate_common::event::pattern;

/// A type pattern that matches no event, because event types are never empty.
pub(crate) const MATCHES_NOTHING: &str = "";

section! {
    /// `[[lane]]`: an ordered queue of events with its own sequence numbers, topic and limits. Each event goes
    /// to the first lane that matches its type. The last lane must have no `types` and receives all remaining events.
    "lane" => Lane {
        /// Name of the lane, also used in its topic: 1 to 32 lower-case letters, digits or `-`.
        name: String = "telemetry".into(), key(LANE_NAME).required();
        /// Event types that go to this lane. `*` matches any sequence of characters. An empty list matches all
        /// remaining events.
        types: Vec<String> = Vec::new(), key(List(TypePattern, 256)).example("[\"*.alarm\"]");
        /// MQTT topic filters whose messages go to this lane regardless of their type. A lane with `mqtt` but no
        /// `types` receives only these messages.
        mqtt: Vec<String> = Vec::new(), key(List(TopicFilter, 256)).example("[\"+/alarm\"]");
        /// Behavior when the disk budget is used up.
        /// "refuse": reject new events (HTTP 503) and keep all accepted ones.
        /// "drop-oldest": evict the oldest events.
        /// "thin": evict every second event of each device from the older half, repeatedly, so that a long outage
        /// reduces resolution before it leaves gaps.
        /// Eviction starts with the devices that use the most space. Evicted events are counted and reported to the
        /// server.
        on_full: OnFull = OnFull::Refuse,
            key(OneOf(&[("refuse", OnFull::Refuse), ("drop-oldest", OnFull::DropOldest), ("thin", OnFull::Thin)]));
        /// Priority of the lane, where 1 is the highest. New events of higher-priority lanes are sent to the broker
        /// first, and priority 1 is exempt from the uplink's `max_per_day`, `max_per_month` and `quiet_hours`. When the
        /// shared disk budget is used up, lower-priority lanes are evicted first if their `on_full` allows it. See
        /// docs/reference/link.md.
        priority: u32 = 5, key(Count(1, 9));
        /// Relative share of the bandwidth among lanes of the same priority, and among lanes that are sending a
        /// backlog.
        weight: u32 = 1, key(Count(1, 100));
        /// How long this lane's events may wait on disk to be sent together. Lanes with `priority = 1` never wait.
        linger: Option<Duration> = None, key(Optional(LINGER)).default_note("`uplink.linger`").example("\"10s\"");
        /// Bandwidth limit for this lane. `uplink.max_rate` also applies.
        max_rate: Option<u64> = None, key(Optional(RATE)).example("\"64kbit/s\"");
        /// Maximum IP bytes of this lane per day. `uplink.max_per_day` also applies.
        max_per_day: Option<u64> = None, key(Optional(QUOTA)).example("\"20MB\"");
        /// Maximum IP bytes of this lane per calendar month. `uplink.max_per_month` also applies.
        max_per_month: Option<u64> = None, key(Optional(QUOTA)).example("\"500MB\"");
        /// Local times of day during which this lane sends nothing, in addition to `uplink.quiet_hours`.
        quiet_hours: Vec<Hours> = Vec::new(), key(List(HoursOfDay, 8)).example("[\"06:00-18:00\"]");
        /// Maximum disk space for this lane, within `outbox.max_bytes`. `on_full` applies when it is reached. Values
        /// below 24MiB count as 24MiB, because events are stored in segments of 8 MiB. Segments are smaller if
        /// `outbox.max_bytes` is less than 64 MiB per lane.
        max_bytes: Option<u64> = None, key(Optional(Size(8 * MIB, 64 * TIB))).example("\"256MiB\"");
    }
}

/// A lane's behavior when the disk budget is used up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnFull {
    /// Reject new events and keep all stored ones.
    #[default]
    Refuse,
    /// Evict the oldest events.
    DropOldest,
    /// Downsample old events by deleting every other event of each device.
    Thin,
}

impl Lane {
    /// Returns the settings of a built-in lane, or of a removed lane that still has a backlog. Neither has a limit
    /// of its own, and the events of neither are evicted.
    pub fn unconfigured(name: &str) -> Self {
        let default = Self::default();
        let priority = match name {
            EPISODES_LANE => 1,
            // Lower than any configured lane, so that none is evicted for it.
            RAW_LANE => u32::MAX,
            _ => default.priority,
        };
        Self { name: name.to_owned(), priority, on_full: OnFull::Refuse, ..default }
    }

    /// Returns the lane's line for `tidegate config check`.
    pub(super) fn describe(&self, linger: Duration) -> String {
        let mut matched: Vec<String> =
            self.types.iter().filter(|pattern| *pattern != MATCHES_NOTHING).cloned().collect();
        matched.extend(self.mqtt.iter().map(|filter| format!("MQTT {filter}")));
        let takes = if matched.is_empty() { "what no other lane matches".to_owned() } else { matched.join(", ") };
        let mut line = format!("lane {}: takes {takes}", self.name);
        match self.on_full {
            OnFull::Refuse => {}
            OnFull::DropOldest => line += "; when full the oldest events are evicted",
            OnFull::Thin => line += "; when full old events are thinned out",
        }
        if !linger.is_zero() {
            line += &format!("; events linger for up to {}", format_duration(linger));
        }
        line
    }
}

/// Reads the `[[lane]]` tables. Without any, there is the default lane.
pub(super) fn read_all(reader: &mut ConfigReader<'_>) -> Vec<Lane> {
    let lanes = reader.tables_with(Lane::NAME, |fields| {
        let mut lane = Lane::read(fields);
        if fields.has("mqtt") && !fields.has("types") {
            // An empty `types` list would match every event.
            lane.types = vec![MATCHES_NOTHING.to_owned()];
        }
        Some(lane)
    });
    if lanes.is_empty() { vec![Lane::default()] } else { lanes }
}

/// Checks that every lane can receive events and that every event type has a lane.
pub(super) fn check(lanes: &[Lane], mappings: &[Mapping], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Lane>() {
        return;
    }
    check_unique_names::<Lane>(lanes.iter().map(|lane| lane.name.as_str()), reader);
    for (index, lane) in lanes.iter().enumerate() {
        if lane.name == EPISODES_LANE {
            reader.error(KeyPath::in_table::<Lane>(index, "name"), "is that of the lane for alerts; choose another");
        }
        let takes_only_mqtt = lane.types == [MATCHES_NOTHING];
        if !takes_only_mqtt {
            check_reachable(lane, &lanes[..index], mappings, reader);
        }
        if lane.priority == 1 && lane.linger.is_some_and(|linger| !linger.is_zero()) {
            let text = "has no effect, because a lane with priority 1 never waits; remove it or change the priority";
            reader.report_no_effect(KeyPath::in_table::<Lane>(index, "linger"), text);
        }
    }
    if covering_lane(lanes, "*").is_none() {
        let last = lanes.len().saturating_sub(1);
        let text = "no lane receives the remaining event types; add a last [[lane]] with a name and without types";
        reader.error(KeyPath::in_table::<Lane>(last, "types"), text);
    }
}

/// Warns if `earlier` lanes take all events of one of the lane's patterns. It is an error if they do so for all of
/// them, and neither `mqtt` filters nor `mappings` send events to the lane.
fn check_reachable(lane: &Lane, earlier: &[Lane], mappings: &[Mapping], reader: &mut ConfigReader<'_>) {
    let patterns = patterns(lane);
    // Each pattern that can never match, with the name of the earlier lane that takes its events.
    let mut shadowed = Vec::new();
    for pattern in &patterns {
        if let Some(taker) = covering_lane(earlier, pattern) {
            shadowed.push((pattern, taker));
        }
    }
    let Some(&(pattern, taker)) = shadowed.first() else { return };
    let index = earlier.len();
    let key = KeyPath::in_table::<Lane>(index, if lane.types.is_empty() { "name" } else { "types" });
    let is_named_by_mapping = mappings.iter().any(|mapping| mapping.lane.as_ref() == Some(&lane.name));
    let can_receive_events = shadowed.len() < patterns.len() || !lane.mqtt.is_empty() || is_named_by_mapping;
    if can_receive_events {
        reader.warn(key, format!("{pattern:?} can never match: the earlier lane {taker:?} matches all of its events"));
        return;
    }
    let has_one_taker = shadowed.iter().all(|(_, other)| *other == taker);
    let events = if has_one_taker { "all of its events" } else { "its events, together with other lanes" };
    let text =
        format!("can never match: the earlier lane {taker:?} matches {events}; move this [[lane]] before that one");
    reader.error(key, text);
}

/// Returns the name of the first lane that matches all event types of `pattern`.
fn covering_lane<'l>(lanes: &'l [Lane], pattern: &str) -> Option<&'l str> {
    let lane = lanes.iter().find(|lane| patterns(lane).iter().any(|wider| covers(wider, pattern)))?;
    Some(&lane.name)
}

/// Returns the lane's type patterns. An empty `types` list stands for `*`.
fn patterns(lane: &Lane) -> Vec<&str> {
    if lane.types.is_empty() { vec!["*"] } else { lane.types.iter().map(String::as_str).collect() }
}

/// Returns whether `wider` matches every event type that `narrower` matches.
///
/// This holds exactly if `wider` matches the text of `narrower`, where a `*` in that text can only be matched by
/// another `*`.
fn covers(wider: &str, narrower: &str) -> bool {
    pattern::matches(wider, narrower)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn event_type_pattern_is_recognized_as_superset_of_narrower_pattern() {
        for (wider, narrower) in
            [("*", "*.alarm"), ("*", "*"), ("*", ""), ("a*", "a*b"), ("*.alarm", "x*.alarm"), ("a", "a")]
        {
            assert!(covers(wider, narrower), "{wider} {narrower}");
        }
        for (wider, narrower) in [("*.alarm", "*"), ("a*b", "a*"), ("a", "*"), ("", "a"), ("a*", "*a")] {
            assert!(!covers(wider, narrower), "{wider} {narrower}");
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// A pattern matches everything that the patterns it covers match.
        #[test]
        fn event_type_matching_a_narrower_pattern_also_matches_the_wider_pattern(
            wider in "[ab*]{0,6}", narrower in "[ab*]{0,6}", fill in "[ab]{0,2}"
        ) {
            if covers(&wider, &narrower) {
                let event_type = narrower.replace('*', &fill);
                prop_assert!(covers(&wider, &event_type), "{} {} {}", wider, narrower, event_type);
            }
        }
    }
}
