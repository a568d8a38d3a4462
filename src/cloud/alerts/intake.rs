//! Reads the episodes that the files sink has stored. It has its own position, so no backlog of history delays it.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::Alerts;
use super::engine::{LanePosition, Transition};
use crate::fleet::views::Views;
use crate::store::senders::UNTAGGED;
use crate::store::stored::{self, StoredFile};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::files;
use tidegate_config::EPISODES_LANE;
use tidegate_readings::rules::{EVENT_TYPE, Episode};

/// A gateway's own lines have under 2 KB.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Number of transitions that are applied while the engine is locked once.
const CHUNK_TRANSITIONS: usize = 200;
/// Without a position, the files that were last written before this time are skipped. They were most likely notified.
const UNREAD_AGE_MS_MAX: i64 = 3_600_000;

#[derive(Debug, thiserror::Error)]
pub enum IntakeError {
    #[error("cannot read the stored episodes: {0}")]
    Files(#[from] io::Error),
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

pub struct Intake<'i> {
    alerts: &'i Alerts,
    views: &'i Views,
    dir: PathBuf,
}

impl<'i> Intake<'i> {
    pub fn new(alerts: &'i Alerts, views: &'i Views, sink_dir: &Path) -> Self {
        Self { alerts, views, dir: sink_dir.join(EPISODES_LANE) }
    }

    /// Applies all episodes that were committed since the last call. Blocks on disk I/O.
    pub fn poll(&self) -> Result<(), IntakeError> {
        let position = self.alerts.engine().position().cloned();
        for (file, start) in self.unread_files(position)? {
            match self.read(&file, start) {
                // Other errors may pass, so the next poll tries again.
                Err(IntakeError::Files(error)) if is_loss(&error) => {
                    tracing::warn!(file = file.key(), %error, "alerts skip the unreadable rest of a stored file");
                }
                result => result?,
            }
            self.alerts.engine().set_position(LanePosition { file: file.name, offset: file.bytes });
        }
        Ok(())
    }

    /// Returns the files that have unread bytes, oldest first, each with the offset of those.
    fn unread_files(&self, position: Option<LanePosition>) -> io::Result<Vec<(StoredFile, u64)>> {
        let is_at = |file: &StoredFile| position.as_ref().is_some_and(|position| position.file == file.name);
        let mut files = match stored::open_file(&self.dir) {
            Some(open) if is_at(&open) => vec![open],
            _ if self.dir.try_exists()? => stored::lane_files(&self.dir)?,
            _ => Vec::new(),
        };
        let first = files.iter().position(is_at).unwrap_or_else(|| self.first_unread(&files, position.as_ref()));
        let mut unread = Vec::new();
        for file in files.drain(first..) {
            let offset = position.as_ref().filter(|_| is_at(&file)).map_or(0, |position| position.offset);
            if offset != file.bytes {
                // A restored sink has other content. The engine knows the episodes that it has had.
                let start = if offset < file.bytes && file.has_frame_at(offset) { offset } else { 0 };
                unread.push((file, start));
            }
        }
        Ok(unread)
    }

    /// Returns the index at which to go on, if the file of `position` is not among `files`.
    fn first_unread(&self, files: &[StoredFile], position: Option<&LanePosition>) -> usize {
        let last_read = position.and_then(|position| stored::file_number(&position.file));
        let is_later = |file: &StoredFile| last_read.is_some() && stored::file_number(&file.name) > last_read;
        let is_recent = |file: &StoredFile| self.alerts.now().unix_ms - file.written_ms < UNREAD_AGE_MS_MAX;
        files.iter().position(|file| is_later(file) || is_recent(file)).unwrap_or(files.len())
    }

    fn read(&self, file: &StoredFile, start: u64) -> Result<(), IntakeError> {
        let mut frames = file.frames(start, file.bytes)?;
        let mut chunk = Vec::new();
        loop {
            let has_read_frame = frames.next(|line| {
                chunk.extend(parse(line));
                if chunk.len() == CHUNK_TRANSITIONS { self.apply(&mut chunk) } else { Ok(()) }
            });
            self.apply(&mut chunk)?;
            if !has_read_frame? {
                return Ok(());
            }
            self.alerts.engine().set_position(LanePosition { file: file.name.clone(), offset: frames.position() });
        }
    }

    /// Applies those `transitions` whose gateway has joined, and empties the list.
    fn apply(&self, transitions: &mut Vec<Transition>) -> Result<(), IntakeError> {
        let names: BTreeSet<&str> = transitions.iter().map(|transition| &*transition.gateway).collect();
        let gateways = self.views.conditions_of(names).ok_or(IntakeError::FleetUnknown)?;
        let mut engine = self.alerts.engine();
        let now = self.alerts.now();
        for transition in transitions.drain(..) {
            if let Some(gateway) = gateways.get(&transition.gateway) {
                engine.apply(&transition, gateway, now);
            }
        }
        Ok(())
    }
}

/// Returns whether the bytes that could not be read are gone for good.
fn is_loss(error: &io::Error) -> bool {
    error.raw_os_error().is_none() || files::is_bad_sector(error) || files::is_missing(error)
}

/// Returns `None` unless the line is an episode, and its gateway's tag was checked.
fn parse(line: &[u8]) -> Option<Transition> {
    if line.len() > LINE_BYTES_MAX {
        return None;
    }
    let StoredEpisode { gateway, seq, ty, time, extensions, properties, data: mut episode } =
        serde_json::from_slice(line).ok()?;
    if ty != EVENT_TYPE || properties.contains_key(UNTAGGED) {
        return None;
    }
    if let Some(original) = extensions.tgoriginaltime.and_then(|text| Timestamp::parse(&text).ok()) {
        episode.correct_times(original, time);
    }
    Some(Transition { gateway, seq, at_ms: time.unix_ms(), episode })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn times_of_an_episode_follow_the_correction_of_its_event() {
        let episode = json!({
            "id": "00ff", "rule": "warm", "severity": "info", "device": "d", "state": "firing", "summary": "",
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
