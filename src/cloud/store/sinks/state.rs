//! Encodes the state of a lane in the file sink. [pure]
//!
//! The state names the file being written and its committed bytes, and includes the lane writer's checkpoint. Every
//! commit replaces the whole state file, so a large audit is kept beside it (`audit_log`).
//!
//! ```text
//! "TGSTATE1" · crc32 u32 · header length u32 · header (JSON) · snapshot (the rest)
//! ```
//! All numbers are little-endian. `crc32` (IEEE) covers all bytes after it.

use std::io::Read;

use serde::{Deserialize, Serialize};

use crate::store::checkpoint::Checkpoint;

/// Name of the file with the state of the last commit.
pub const FILE: &str = "state";
/// Name of the file with the state that covers only completed files. It applies if the open file is damaged.
pub const BASE_FILE: &str = "state.base";

const MAGIC: &[u8; 8] = b"TGSTATE1";
const HEAD: usize = MAGIC.len() + 8;

/// JSON header of the state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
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
#[serde(deny_unknown_fields)]
pub struct LogExtent {
    pub name: String,
    /// In bytes.
    pub length: u64,
    /// CRC-32 of those bytes.
    pub crc: u32,
}

/// The partial file that a lane is currently writing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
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
    let word = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
    let (crc, length) = word(MAGIC.len()).zip(word(MAGIC.len() + 4)).ok_or(StateError::Damaged)?;
    if !bytes.starts_with(MAGIC) || crc32fast::hash(&bytes[MAGIC.len() + 4..]) != crc {
        return Err(StateError::Damaged);
    }
    let (header, snapshot) = bytes[HEAD..].split_at_checked(length as usize).ok_or(StateError::Damaged)?;
    serde_json::from_slice(header).ok().zip(Checkpoint::restore(snapshot).ok()).ok_or(StateError::OtherVersion)
}

/// Reads only the header of a state file, without verifying the checksum.
pub fn peek(mut file: impl Read) -> Option<FileSinkState> {
    let mut head = [0; HEAD];
    file.read_exact(&mut head).ok()?;
    let mut header = vec![0; usize::try_from(u32::from_le_bytes(*head.last_chunk()?)).ok()?.min(4096)];
    file.read_exact(&mut header).ok()?;
    serde_json::from_slice(&header).ok()
}

pub fn encode(state: &FileSinkState, checkpoint: &Checkpoint) -> Vec<u8> {
    // Serializing these numbers and strings cannot fail.
    let header = serde_json::to_vec(state).unwrap_or_default();
    let mut bytes = [MAGIC, &[0; 4][..], &(header.len() as u32).to_le_bytes(), &header].concat();
    match state.log {
        Some(_) => checkpoint.without_audit().save(&mut bytes),
        None => checkpoint.save(&mut bytes),
    }
    let crc = crc32fast::hash(&bytes[MAGIC.len() + 4..]);
    bytes[MAGIC.len()..MAGIC.len() + 4].copy_from_slice(&crc.to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
