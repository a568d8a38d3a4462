//! Encodes the state of a lane in the file sink. `[pure]`
//!
//! The state names the file being written and its committed bytes, and includes the lane writer's checkpoint. Every
//! commit replaces the whole state file, so a large audit is kept beside it (`audit_log`).
//!
//! The body of the file is a line of JSON, and then the snapshot. A later release can add fields to the JSON.

use std::io::Read;

use serde::{Deserialize, Serialize};

use crate::checkpoint::Checkpoint;
use tidegate_common::sys::state_file::{FormatError, StateFormat};

/// Name of the file with the state of the last commit.
pub const FILE: &str = "state";
/// Name of the file with the state that covers only completed files. It applies if the open file is damaged.
pub const BASE_FILE: &str = "state.base";
/// Name of the file with the last state whose open file was damaged. Followers learn from it which events come twice.
pub const LOST_FILE: &str = "state.lost";
/// Name of the empty file with which a reader asks the sink to recover.
pub const CHECK_FILE: &str = "state.check";

const FORMAT: StateFormat = StateFormat::new("file-sink", 1, u64::MAX);

/// JSON header of the state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSinkState {
    /// Number to use in the name of the next file.
    pub next: u64,
    pub current: Option<CurrentFile>,
    /// Where the checkpoint's streams are, unless they are in the state file. Set only on the way to and from the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogExtent>,
}

/// The committed part of an audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogExtent {
    pub name: String,
    /// In bytes.
    pub length: u64,
    /// CRC-32 of those bytes.
    pub crc: u32,
}

/// The partial file that a lane is currently writing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrentFile {
    /// Final name of the file, without the `.partial` suffix.
    pub name: String,
    /// Committed length in bytes, always at a zstd frame boundary.
    pub committed: u64,
    /// CRC-32 of the committed bytes.
    pub crc: u32,
    /// Creation time, in milliseconds since the Unix epoch.
    pub opened_ms: i64,
}

impl FileSinkState {
    /// Returns a key that is higher for a later state.
    pub fn progress(&self) -> (u64, u64) {
        (self.next, self.current.as_ref().map_or(u64::MAX, |current| current.committed))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateError {
    #[error("the sink's state file is damaged")]
    Damaged,
    #[error("the sink's state file is from another version of Tidegate")]
    OtherVersion,
}

pub fn decode(bytes: &[u8]) -> Result<(FileSinkState, Checkpoint), StateError> {
    let body = FORMAT.decode(bytes).map_err(|error| match error {
        FormatError::Damaged => StateError::Damaged,
        FormatError::OtherVersion { .. } | FormatError::UnknownContent => StateError::OtherVersion,
    })?;
    let (header, snapshot) = split_line(body).ok_or(StateError::OtherVersion)?;
    serde_json::from_slice(header).ok().zip(Checkpoint::restore(snapshot).ok()).ok_or(StateError::OtherVersion)
}

/// Verifies a state file, and decodes only its header.
pub fn peek(mut file: impl Read) -> Option<FileSinkState> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).ok()?;
    let (header, _) = split_line(FORMAT.decode(&bytes).ok()?)?;
    serde_json::from_slice(header).ok()
}

fn split_line(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = body.iter().position(|byte| *byte == b'\n')?;
    Some(body.split_at(end + 1))
}

pub fn encode(state: &FileSinkState, checkpoint: &Checkpoint) -> Vec<u8> {
    // Serializing these numbers and strings cannot fail.
    let mut bytes = serde_json::to_vec(state).unwrap_or_default();
    bytes.push(b'\n');
    match state.log {
        Some(_) => checkpoint.without_audit().save(&mut bytes),
        None => checkpoint.save(&mut bytes),
    }
    FORMAT.encode(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::Position;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_topics::EntryId;

    #[test]
    fn sink_state_round_trips_and_detects_any_damage() {
        let current = CurrentFile { name: "x".into(), committed: 7, crc: 9, opened_ms: -1 };
        let state = FileSinkState { next: 3, current: Some(current), log: None };
        let checkpoint = Checkpoint { without_stream: 5, ..Checkpoint::default() };
        let good = encode(&state, &checkpoint);
        assert_eq!(decode(&good), Ok((state, checkpoint)));
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 4;
            assert_eq!(decode(&bad), Err(StateError::Damaged), "byte {at}");
            assert_eq!(decode(&good[..at]), Err(StateError::Damaged), "cut at {at}");
        }
    }

    #[test]
    fn state_and_checkpoint_match_their_samples() {
        let header = Sample::named("sink-state.json").check_state_file(FORMAT, Unknown::FieldsIgnored).remove(0);
        let state = FileSinkState { log: None, ..header };
        let resume = EntryId { ledger: 6, entry: 4 };
        let position = Position { entry: EntryId { ledger: 7, entry: 8 }, index: 2, fingerprint: 0xfeed, resume };
        let mut checkpoint = Checkpoint { without_stream: 5, through: [(3, position)].into(), ..Checkpoint::default() };
        checkpoint.audit.replace(&Sample::named("audit-stream.bin").bytes()).unwrap();

        let sample = Sample::named("sink-state.bin").check_bytes(encode(&state, &checkpoint));
        let (read_state, read) = decode(&sample).unwrap();
        assert_eq!((read_state, read.without_stream, &read.through), (state, 5, &checkpoint.through));
        assert!(read.audit.summaries().eq(checkpoint.audit.summaries()));
    }

    #[test]
    fn checkpoint_of_another_version_is_refused() {
        let mut body = b"{\"next\":1}\n".to_vec();
        let version_at = body.len();
        Checkpoint::default().save(&mut body);
        assert!(decode(&FORMAT.encode(&body)).is_ok());
        // The audit at the end is its own version, and the number of its streams.
        for at in [version_at, body.len() - 2] {
            let mut later = body.clone();
            later[at] += 1;
            assert_eq!(decode(&FORMAT.encode(&later)), Err(StateError::OtherVersion));
        }
    }
}
