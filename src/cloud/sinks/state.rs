//! Reads and writes the state file of a lane in the file sink.
//!
//! The state names the file being written and its committed length, and includes the lane writer's checkpoint. Every
//! commit replaces the whole file.
//!
//! ```text
//! "TGSTATE1" · crc32 u32 · header length u32 · header (JSON) · snapshot (the rest)
//! ```
//! All numbers are little-endian. `crc32` (IEEE) covers all bytes after it.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use tidegate_common::sys::files;

pub const FILE: &str = "state";

const MAGIC: &[u8; 8] = b"TGSTATE1";
const HEAD: usize = MAGIC.len() + 8;

/// JSON header of the state file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileSinkState {
    /// Number to use in the name of the next file.
    pub next: u64,
    pub current: Option<CurrentFile>,
}

/// The partial file that a lane is currently writing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CurrentFile {
    /// Final name of the file, without the `.partial` suffix.
    pub name: String,
    /// Committed length in bytes, always at a zstd frame boundary.
    pub committed: u64,
    /// Creation time, in milliseconds since the Unix epoch.
    pub opened_ms: i64,
}

#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("the sink's state file cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("the sink's state file is damaged: {0}")]
    Damaged(&'static str),
}

/// Reads the state file in `dir` and returns its header and the serialized checkpoint. Returns `Ok(None)` if there is
/// no state file.
pub fn read(dir: &Path) -> Result<Option<(FileSinkState, Vec<u8>)>, StateError> {
    let mut bytes = match std::fs::read(dir.join(FILE)) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e.into()),
    };
    let (state, snapshot) = decode(&bytes).map_err(StateError::Damaged)?;
    bytes.drain(..snapshot);
    Ok(Some((state, bytes)))
}

fn decode(bytes: &[u8]) -> Result<(FileSinkState, usize), &'static str> {
    let word = |at: usize| {
        let raw: [u8; 4] = bytes.get(at..at + 4)?.try_into().ok()?;
        Some(u32::from_le_bytes(raw))
    };
    if !bytes.starts_with(MAGIC) {
        return Err("unknown file signature or format version");
    }
    let (crc, length) = word(MAGIC.len()).zip(word(MAGIC.len() + 4)).ok_or("the file is truncated")?;
    if crc32fast::hash(&bytes[MAGIC.len() + 4..]) != crc {
        return Err("checksum mismatch");
    }
    let snapshot = HEAD.saturating_add(length as usize);
    let header = bytes.get(HEAD..snapshot).ok_or("the header length exceeds the file size")?;
    let state = serde_json::from_slice(header).map_err(|_| "the header is not valid")?;
    Ok((state, snapshot))
}

/// Atomically and durably replaces the state file in `dir`.
pub fn write(dir: &Path, state: &FileSinkState, snapshot: &[u8]) -> io::Result<()> {
    let header = serde_json::to_vec(state)?;
    let mut bytes = Vec::with_capacity(HEAD + header.len() + snapshot.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&u32::try_from(header.len()).unwrap_or(u32::MAX).to_le_bytes());
    bytes.extend_from_slice(&header);
    bytes.extend_from_slice(snapshot);
    let crc = crc32fast::hash(&bytes[MAGIC.len() + 4..]);
    bytes[MAGIC.len()..MAGIC.len() + 4].copy_from_slice(&crc.to_le_bytes());
    files::replace(&dir.join(FILE), &bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_and_every_damage_is_seen() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read(dir.path()).unwrap().is_none());
        let current = CurrentFile { name: "x".into(), committed: 7, opened_ms: -1 };
        let state = FileSinkState { next: 3, current: Some(current) };
        write(dir.path(), &state, b"snapshot").unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some((state, b"snapshot".to_vec())));
        let good = std::fs::read(dir.path().join(FILE)).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 4;
            std::fs::write(dir.path().join(FILE), &bad).unwrap();
            assert!(matches!(read(dir.path()), Err(StateError::Damaged(_))), "byte {at}");
            std::fs::write(dir.path().join(FILE), &good[..at]).unwrap();
            assert!(matches!(read(dir.path()), Err(StateError::Damaged(_))), "cut at {at}");
        }
    }
}
