//! Lists the episodes of many devices in a range of time, from the stored events and the alerts that fire.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Alerts, intake};
use tidegate_api::alerts::{AckRequest, Acknowledgment, Alert, EpisodeList, EpisodeView, Key, State};
use tidegate_common::event::pattern::matches;
use tidegate_config::EPISODES_LANE;
use tidegate_readings::rules::{Episode, EpisodeState, extend_silence};
use tidegate_store::stored::scan::{Scan, Selection, StoredEvents};

/// The start of an episode is looked for this long before the range. An older one is described by its end.
const LOOK_BACK_MS: i64 = 31 * 86_400_000;
/// The end of an episode is looked for this long after the range.
const LOOK_AHEAD_MS: i64 = 3660 * 86_400_000;
/// Maximum compressed size of the stored episodes that one list reads.
const READ_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of episodes in a list, and in the note of one acknowledgment.
const EPISODES_MAX: usize = 20_000;

/// The IDs of episodes, by gateway.
pub type EpisodeIds = BTreeMap<String, Vec<String>>;

pub struct EpisodeQuery<'q> {
    /// `None` selects all.
    pub gateways: Option<&'q [&'q str]>,
    /// A pattern.
    pub devices: &'q str,
    pub range_ms: Range<i64>,
}

/// The episodes by gateway and ID.
type Episodes = BTreeMap<(String, String), EpisodeView>;

impl Alerts {
    /// Returns the episodes that `request` has just acknowledged.
    pub fn acknowledged_episodes(&self, request: &AckRequest) -> EpisodeIds {
        let engine = self.engine();
        let is_acknowledged =
            |(_, alert): &(&Episode, &Alert)| alert.acknowledged_by.is_some() && request.selects(&alert.key);
        let mut ids = EpisodeIds::new();
        for (episode, alert) in engine.firing_episodes().filter(is_acknowledged).take(EPISODES_MAX) {
            ids.entry(alert.key.gateway.clone()).or_default().push(episode.id.clone());
        }
        ids
    }

    /// Only the episodes that fire have their acknowledgments. Blocks on disk I/O.
    pub fn episodes(&self, stored: &StoredEvents, query: &EpisodeQuery<'_>) -> EpisodeList {
        let mut found = Episodes::new();
        let mut firing_until_ms = BTreeMap::new();
        let now_ms = self.clock.unix_ms();
        for (episode, alert) in self.engine().firing_episodes() {
            let Key { gateway, device, .. } = &alert.key;
            if query.gateways.is_none_or(|all| all.contains(&gateway.as_str())) && matches(query.devices, device) {
                let view = view_of_alert(alert, episode);
                let id = (gateway.clone(), view.id.clone());
                firing_until_ms.insert(id.clone(), alert.stale_since_ms.unwrap_or(now_ms));
                found.insert(id, view);
            }
        }
        let missing = add_stored(&mut found, stored, query);
        for (id, view) in &mut found {
            if let Some(known_ms) = view.until_ms.or(firing_until_ms.get(id).copied()) {
                extend_silence(&mut view.observation, view.since_ms..known_ms);
                view.summary = view.observation.describe(&view.key.series, None);
            }
        }
        let overlaps = |view: &EpisodeView| {
            let last_ms = if view.state == State::Firing { i64::MAX } else { view.until_ms.unwrap_or(view.since_ms) };
            view.since_ms < query.range_ms.end && last_ms >= query.range_ms.start
        };
        let mut items: Vec<EpisodeView> = found.into_values().filter(overlaps).collect();
        items.sort_by_key(|view| view.since_ms);
        EpisodeList { items, missing, has_all_acknowledgments: false }
    }
}

/// Returns descriptions of the episodes that it cannot add.
fn add_stored(found: &mut Episodes, stored: &StoredEvents, query: &EpisodeQuery<'_>) -> Vec<String> {
    let range_ms = &query.range_ms;
    let searched_ms = range_ms.start - LOOK_BACK_MS..range_ms.end + LOOK_AHEAD_MS;
    let selection =
        Selection { gateways: query.gateways, devices: None, ranges_ms: Some(std::slice::from_ref(&searched_ms)) };
    let mut has_room = true;
    let scan = Scan { bytes_max: READ_BYTES_MAX, ..Scan::new(selection) };
    let losses = stored.scan_lane(EPISODES_LANE, scan, |stored| {
        let episode = intake::episode_of(stored.event).filter(|episode| matches(query.devices, &episode.device));
        let Some(episode) = episode else { return Ok(()) };
        let view = view_of_episode(stored.event.gateway(), &episode.bounded());
        let id = (view.key.gateway.clone(), view.id.clone());
        if view.since_ms >= range_ms.end || view.until_ms.is_some_and(|until_ms| until_ms < range_ms.start) {
            found.remove(&id);
        } else if let Some(known) = found.get_mut(&id) {
            merge(known, view);
        } else if found.len() < EPISODES_MAX {
            found.insert(id, view);
        } else {
            has_room = false;
        }
        Ok(())
    });
    let mut missing = match losses {
        Ok(losses) => losses.iter().map(ToString::to_string).collect(),
        Err(error) => vec![format!("the alarms that cannot be read: {error}")],
    };
    if !has_room {
        missing.push(format!("the alarms after the first {EPISODES_MAX}; choose fewer sites or a shorter time"));
    }
    missing
}

/// Takes the observation from an episode's start, and the rest from its end. They can come in any order.
fn merge(known: &mut EpisodeView, other: EpisodeView) {
    if other.until_ms.is_some() {
        let EpisodeView { observation, summary, acknowledgment, .. } = known.clone();
        *known = EpisodeView { observation, summary, acknowledgment, ..other };
    } else if known.until_ms.is_some() {
        known.observation = other.observation;
        known.summary = other.summary;
    } else {
        // An alert that flaps has the start of its first episode.
        *known = EpisodeView { state: known.state, acknowledgment: known.acknowledgment.take(), ..other };
    }
}

/// A stored start alone does not show that the episode still fires.
fn view_of_episode(gateway: &str, episode: &Episode) -> EpisodeView {
    EpisodeView {
        id: episode.id.clone(),
        key: Key::of_episode(gateway, episode),
        severity: episode.severity,
        observation: episode.observation.clone(),
        summary: episode.observation.describe(&episode.series, None),
        state: if episode.state == EpisodeState::Resolved { State::Resolved } else { State::Unwatched },
        is_late: episode.is_late,
        since_ms: episode.since.unix_ms(),
        until_ms: episode.until.map(|until| until.max(episode.since).unix_ms()),
        worst: episode.worst.as_ref().filter(|_| !episode.is_open()).and_then(serde_json::Number::as_f64),
        acknowledgment: None,
    }
}

fn view_of_alert(alert: &Alert, episode: &Episode) -> EpisodeView {
    EpisodeView {
        state: State::Firing,
        since_ms: alert.since_ms,
        until_ms: None,
        acknowledgment: alert.acknowledged_by.clone().map(|by| Acknowledgment { by, at_ms: None }),
        ..view_of_episode(&alert.key.gateway, episode)
    }
}
