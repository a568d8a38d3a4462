//! Adds the alerts that fire to the views of devices, and the episodes to their charts.
//!
//! The engine soon forgets an alert that has ended, so past episodes come from the stored events of their lane.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::intake;
use tidegate_api::alerts::OpenAlert;
use tidegate_api::history::{DeviceView, EpisodeMark};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::text::escape;
use tidegate_config::EPISODES_LANE;
use tidegate_readings::rules::Episode;
use tidegate_store::stored::scan::{Scan, Selection, StoredEvents};

/// An episode's end is stored at the time when it happens. It is looked for until this long after a chart's end.
const LOOK_AHEAD_MS: i64 = 31 * 86_400_000;
/// Maximum compressed size of the stored episodes that one chart reads.
const READ_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of episodes of one device that one chart shows.
const EPISODES_PER_DEVICE_MAX: usize = 500;

/// Marks the episodes in `range_ms` on the series of `devices`, whose `alerts` must be set. Returns `false` if some may
/// be missing. Blocks on disk I/O.
pub fn mark_episodes(stored: &StoredEvents, devices: &mut [DeviceView], range_ms: &Range<i64>) -> bool {
    let mut found = vec![BTreeMap::new(); devices.len()];
    // A damaged file must not cost the whole chart.
    let is_complete = read_episodes(stored, devices, range_ms, &mut found).unwrap_or(false);
    for (device, episodes) in devices.iter_mut().zip(found) {
        for series in &mut device.series {
            // An episode without a series is about the whole device.
            let is_about = |name: &str| name.is_empty() || name == series.name || name == escape(&series.name);
            let episodes = episodes.values().filter(|episode| is_about(&episode.series));
            let firing = device.alerts.iter().filter(|open| is_about(&open.alert.key.series));
            let mut marks = to_marks(episodes, firing);
            marks.retain(|mark| overlaps(mark, range_ms));
            series.episodes = marks;
        }
    }
    is_complete
}

/// Fills `found` with the last word on each episode, for each device and by ID. Returns whether that is all.
fn read_episodes(
    stored: &StoredEvents,
    devices: &[DeviceView],
    range_ms: &Range<i64>,
    found: &mut [BTreeMap<String, Episode>],
) -> io::Result<bool> {
    let names: Vec<&str> = devices.iter().map(|view| view.device.as_str()).collect();
    let gateways: Vec<&str> = devices.iter().map(|view| view.gateway.as_str()).collect();
    let searched_ms = range_ms.start..range_ms.end.saturating_add(LOOK_AHEAD_MS);
    let selection = Selection {
        gateways: Some(&gateways),
        devices: Some(&names),
        ranges_ms: Some(std::slice::from_ref(&searched_ms)),
    };
    let mut has_room = true;
    let scan = Scan { bytes_max: READ_BYTES_MAX, ..Scan::new(selection) };
    let losses = stored.scan_lane(EPISODES_LANE, scan, |stored| {
        let gateway = stored.event.gateway();
        let device = stored.event.device();
        let is_sender = |view: &DeviceView| view.device == device && view.gateway == gateway;
        let Some(index) = devices.iter().position(is_sender) else { return Ok(()) };
        let Some(episode) = intake::episode_of(stored.event) else { return Ok(()) };
        let episodes = &mut found[index];
        let is_before = episode.until.is_some_and(|until| until.unix_ms() < range_ms.start);
        if is_before || episode.since.unix_ms() >= range_ms.end {
            episodes.remove(&episode.id);
        } else if let Some(known) = episodes.get_mut(&episode.id) {
            if known.is_open() {
                *known = episode;
            }
        } else if episodes.len() < EPISODES_PER_DEVICE_MAX {
            episodes.insert(episode.id.clone(), episode);
        } else {
            has_room = false;
        }
        Ok(())
    })?;
    Ok(has_room && losses.is_empty())
}

/// Returns the marks of one series, oldest first. Only an alert that fires lets an episode reach to the present.
fn to_marks<'e>(
    episodes: impl Iterator<Item = &'e Episode>,
    firing: impl Iterator<Item = &'e OpenAlert>,
) -> Vec<EpisodeMark> {
    let to_mark = |episode: &Episode| EpisodeMark {
        rule: episode.rule.clone(),
        severity: episode.severity,
        since_ms: episode.since.unix_ms(),
        until_ms: episode.until.map(|until| until.max(episode.since)).map(Timestamp::unix_ms),
        is_firing: false,
    };
    let mut marks: Vec<EpisodeMark> = episodes.map(to_mark).collect();
    marks.sort_by_key(|mark| mark.since_ms);
    for OpenAlert { alert, .. } in firing {
        let last = marks.iter_mut().rfind(|mark| mark.rule == alert.key.rule);
        let has_earlier = last.is_some();
        match last.filter(|mark| mark.until_ms.is_none() && mark.since_ms >= alert.since_ms) {
            Some(open) => open.is_firing = true,
            // An alert that flaps has the start of its first episode, and did not fire all the time since.
            None if alert.episodes > 1 && has_earlier => {}
            None => marks.push(EpisodeMark {
                rule: alert.key.rule.clone(),
                severity: alert.severity,
                since_ms: alert.since_ms,
                until_ms: None,
                is_firing: true,
            }),
        }
    }
    marks
}

fn overlaps(mark: &EpisodeMark, range_ms: &Range<i64>) -> bool {
    mark.since_ms < range_ms.end && (mark.is_firing || mark.until_ms.unwrap_or(mark.since_ms) >= range_ms.start)
}
