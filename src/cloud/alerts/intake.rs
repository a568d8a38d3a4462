//! Reads the episodes that the files sink has stored. It has its own position, so no backlog of history delays it.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::Alerts;
use super::engine::Transition;
use tidegate_cloud_migrations as migrations;
use tidegate_common::event::Timestamp;
use tidegate_config::EPISODES_LANE;
use tidegate_control::views::Views;
use tidegate_readings::rules::{EVENT_TYPE, Episode};
use tidegate_store::senders::UNTAGGED;
use tidegate_store::stored::follow::{Bookmark, Consumer, LaneFollower};
use tidegate_store::stored::{FileError, StoredEvent, StoredFile, listing};

/// A gateway's own lines have under 2 KB.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Number of transitions that are applied while the engine is locked once.
const CHUNK_TRANSITIONS: usize = 200;
/// Without a position, the episodes that were stored before this time are skipped. They were most likely notified.
const UNREAD_AGE_MS_MAX: i64 = 3_600_000;

#[derive(Debug, thiserror::Error)]
pub enum IntakeError {
    #[error("cannot read the stored episodes: {0}")]
    Files(#[from] FileError),
    #[error("the gateways' keys, or the rules, have not been read from the broker yet")]
    FleetUnknown,
}

/// The fields of a stored line that alerts use.
#[derive(Deserialize)]
struct StoredEpisode {
    gateway: String,
    seq: u64,
    #[serde(rename = "type")]
    ty: String,
    time: Timestamp,
    #[serde(default)]
    extensions: Extensions,
    #[serde(default)]
    properties: serde_json::Map<String, serde_json::Value>,
    data: Episode,
}

#[derive(Default, Deserialize)]
struct Extensions {
    tgoriginaltime: Option<String>,
}

pub struct Intake {
    /// The lane's directory.
    dir: PathBuf,
    follower: LaneFollower,
}

/// The work of one poll.
struct Poll<'p> {
    alerts: &'p Alerts,
    views: &'p Views,
    /// Episodes that were stored earlier are skipped.
    from_ms: i64,
    /// The transitions that have not been applied yet.
    transitions: Vec<Transition>,
}

impl Intake {
    pub fn new(sink_dir: &Path) -> Self {
        let dir = sink_dir.join(EPISODES_LANE);
        Self { follower: LaneFollower::new(dir.clone()), dir }
    }

    /// Applies all episodes that were committed since the last call, unless it breaks off. Blocks on disk I/O.
    pub fn poll(&mut self, alerts: &Alerts, views: &Views) -> Result<ControlFlow<()>, IntakeError> {
        let saved = alerts.engine().position().cloned();
        let from_ms = if saved.is_some() { i64::MIN } else { alerts.now().unix_ms - UNREAD_AGE_MS_MAX };
        let mut bookmark = match saved {
            Some(bookmark) => bookmark,
            None => self.bookmark_before(from_ms)?,
        };
        let flow = self.follower.poll(&mut bookmark, &mut Poll { alerts, views, from_ms, transitions: Vec::new() })?;
        let mut engine = alerts.engine();
        if engine.position() != Some(&bookmark) {
            engine.set_position(bookmark);
        }
        Ok(flow)
    }

    /// Returns a bookmark that passes over the files that were last written before `from_ms`.
    fn bookmark_before(&self, from_ms: i64) -> Result<Bookmark, FileError> {
        let mut files = listing::logs(&self.dir)?;
        files.append(&mut listing::all_parquet_files(&self.dir)?);
        let recent = files.iter().filter(|file| file.is_open() || file.written_ms >= from_ms);
        let next_log = files.iter().map(|file| file.last_log() + 1).max().unwrap_or(0);
        Ok(Bookmark::from_log(recent.map(StoredFile::first_log).min().unwrap_or(next_log)))
    }
}

impl Poll<'_> {
    /// Applies those transitions whose gateway has joined, and empties the list.
    fn apply(&mut self) -> Result<(), IntakeError> {
        let names: BTreeSet<&str> = self.transitions.iter().map(|transition| &*transition.gateway).collect();
        let gateways = self.views.conditions_of(names).ok_or(IntakeError::FleetUnknown)?;
        let mut engine = self.alerts.engine();
        let now = self.alerts.now();
        for transition in self.transitions.drain(..) {
            if let Some(gateway) = gateways.get(&transition.gateway) {
                engine.apply(&transition, gateway, now);
            }
        }
        Ok(())
    }
}

impl Consumer for Poll<'_> {
    type Error = IntakeError;

    fn take(&mut self, event: &StoredEvent<'_>, _: Timestamp, stored_ms: i64) -> Result<(), IntakeError> {
        if stored_ms >= self.from_ms {
            self.transitions.extend(parse(&event.line()));
        }
        if self.transitions.len() == CHUNK_TRANSITIONS { self.apply() } else { Ok(()) }
    }

    fn reach(&mut self, bookmark: &Bookmark, _: u64) -> Result<ControlFlow<()>, IntakeError> {
        self.apply()?;
        self.alerts.engine().set_position(bookmark.clone());
        Ok(ControlFlow::Continue(()))
    }
}

/// Like [`parse`], for the episode alone. A chart reads thousands, and most have no attribute that needs a look.
pub fn episode_of(event: &StoredEvent<'_>) -> Option<Episode> {
    match event.plain_data() {
        Some(data) if event.ty() == EVENT_TYPE && data.len() <= LINE_BYTES_MAX => {
            migrations::read(data.as_bytes(), migrations::reports::episode).ok()
        }
        _ => parse(&event.line()).map(|transition| transition.episode),
    }
}

/// Returns `None` unless the line is an episode, and its gateway's tag was checked.
fn parse(line: &[u8]) -> Option<Transition> {
    if line.len() > LINE_BYTES_MAX {
        return None;
    }
    let StoredEpisode { gateway, seq, ty, time, extensions, properties, data: mut episode } =
        migrations::read(line, migrations::reports::stored_episode).ok()?;
    if ty != EVENT_TYPE || properties.contains_key(UNTAGGED) {
        return None;
    }
    let has_wrong_clock = extensions.tgoriginaltime.is_some();
    if let Some(original) = extensions.tgoriginaltime.and_then(|text| Timestamp::parse(&text).ok()) {
        episode.correct_times(original, time);
    }
    Some(Transition { gateway, seq, at_ms: time.unix_ms(), has_wrong_clock, episode })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn times_of_an_episode_follow_the_correction_of_its_event() {
        let episode = json!({
            "id": "00ff", "rule": "warm", "severity": "info", "device": "d", "state": "firing",
            "observation": { "kind": "sign-of-life" },
            "since": "1970-01-01T00:09:00Z",
        });
        let line = json!({
            "gateway": "g", "seq": 1, "type": EVENT_TYPE, "time": "2027-01-01T12:00:00Z", "data": episode,
            "extensions": { "tgoriginaltime": "1970-01-01T00:10:00Z" },
        });
        let transition = parse(line.to_string().as_bytes()).unwrap();
        assert_eq!(transition.episode.since.to_string(), "2027-01-01T11:59:00Z");
    }
}
