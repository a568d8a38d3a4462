//! The one format of the small files in which gateway and cloud keep their state. All functions with a path block on
//! disk I/O.
//!
//! ```text
//! {"tidegate":"link-usage","version":1,"bytes":23,"crc":"0badcafe"}
//! {"link":{},"lanes":{}}
//! ```
//! The first line is the header. `bytes` is the length of the body, and the CRC-32 covers kind, version and body. Most
//! bodies are one line of JSON, so `jq` reads the whole file. Empty lines may follow the body.
//!
//! Architecture invariant: a missing file is `Ok(None)`, and a file that cannot be read is an error. Nothing may be
//! deleted, or be reported as healthy, because of such an error. The owner of a file passes the error on, or goes on
//! without the file after [`StateFormat::load`] has quarantined it.

use std::path::Path;
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{files, quarantine};

/// Maximum length of the header line, in bytes.
pub const HEADER_BYTES_MAX: usize = 128;

/// Size of a file that is overwritten in place. It fits into one sector, which a disk writes atomically.
const IN_PLACE_BYTES: usize = 256;

/// Permissions of a new file with secrets.
const PRIVATE_MODE: u32 = 0o600;

/// One kind of state file. The module that owns the file declares it as a constant.
#[derive(Clone, Copy, Debug)]
pub struct StateFormat {
    kind: &'static str,
    /// The version that this release writes, and the only one that it reads.
    version: u32,
    body_bytes_max: u64,
}

/// The reason why the bytes of a state file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("the file is damaged, or older than Tidegate 0.3.0")]
    Damaged,
    #[error("the file has format version {found}, but this Tidegate reads only version {supported}")]
    OtherVersion { found: u32, supported: u32 },
    /// The checksum is right, but the owner of the file cannot parse the body.
    #[error("the file was written by another version of Tidegate")]
    UnknownContent,
}

/// The reason why a state file that exists cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The disk or the permissions are at fault. The file may be intact.
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Deserialize)]
struct Header {
    version: u32,
    bytes: usize,
}

impl StateFormat {
    /// Declares a kind of file. `kind` is a short name of lower-case letters and hyphens.
    pub const fn new(kind: &'static str, version: u32, body_bytes_max: u64) -> Self {
        Self { kind, version, body_bytes_max }
    }

    /// Returns how much of a file is read. A longer file counts as damaged.
    pub const fn file_bytes_max(&self) -> u64 {
        self.body_bytes_max.saturating_add(HEADER_BYTES_MAX as u64)
    }

    /// Returns the content of a file with `body`.
    pub fn encode(&self, body: &[u8]) -> Vec<u8> {
        [self.header(self.version, body).as_bytes(), body].concat()
    }

    /// Returns the content of a file with `value` as one line of JSON.
    pub fn encode_json(&self, value: &impl Serialize) -> Vec<u8> {
        // State consists of strings, numbers and collections of them, whose serialization cannot fail.
        let mut body = serde_json::to_vec(value).unwrap_or_default();
        body.push(b'\n');
        self.encode(&body)
    }

    /// Verifies the content of a file, and returns its body.
    pub fn decode<'a>(&self, file: &'a [u8]) -> Result<&'a [u8], FormatError> {
        let (body, padding) = self.decode_start(file)?;
        if padding.iter().any(|byte| *byte != b'\n') {
            return Err(FormatError::Damaged);
        }
        Ok(body)
    }

    pub fn decode_json<T: DeserializeOwned>(&self, file: &[u8]) -> Result<T, FormatError> {
        serde_json::from_slice(self.decode(file)?).map_err(|_| FormatError::UnknownContent)
    }

    /// Verifies the header and body at the start of `file`. Returns the body and the bytes after it.
    pub fn decode_start<'a>(&self, file: &'a [u8]) -> Result<(&'a [u8], &'a [u8]), FormatError> {
        let (line, rest) = split_header(file).ok_or(FormatError::Damaged)?;
        let header: Header = serde_json::from_slice(line).map_err(|_| FormatError::Damaged)?;
        let (body, rest) = rest.split_at_checked(header.bytes).ok_or(FormatError::Damaged)?;
        // This comes first, because a flipped bit must not look like another version.
        if line != self.header(header.version, body).as_bytes() {
            return Err(FormatError::Damaged);
        }
        if header.version != self.version {
            return Err(FormatError::OtherVersion { found: header.version, supported: self.version });
        }
        Ok((body, rest))
    }

    /// Reads a file with a JSON body, and follows no link. Returns `None` only if the file does not exist.
    pub fn read<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>, ReadError> {
        match files::read_regular(path, self.file_bytes_max()) {
            Ok(file) => Ok(Some(self.decode_json(&file)?)),
            Err(error) if files::is_missing(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Self::read`], but quarantines a file that cannot be used. Only the file's writer may call this.
    pub fn load<T: DeserializeOwned>(&self, path: &Path) -> Option<T> {
        quarantine::load(path, self.file_bytes_max(), |file| self.decode_json(file))
    }

    /// Replaces the file atomically and durably.
    pub fn write(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        files::replace(path, &self.encode_json(value))
    }

    /// Like [`Self::write`], but only the owner can read a new file.
    pub fn write_private(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        files::replace_private(path, &self.encode_json(value), PRIVATE_MODE)
    }

    /// Like [`Self::write`], but overwrites a tiny file in place. This wears flash less, and works on a full disk.
    pub fn write_in_place(&self, path: &Path, value: &impl Serialize) -> io::Result<()> {
        let mut file = self.encode_json(value);
        file.resize(file.len().max(IN_PLACE_BYTES), b'\n');
        let is_same_size = fs::metadata(path).is_ok_and(|old| old.len() == file.len() as u64);
        if is_same_size && file.len() == IN_PLACE_BYTES {
            files::overwrite(path, &file)
        } else {
            files::replace(path, &file)
        }
    }

    /// Returns the header line. It has only one spelling, so a reader verifies it by building it again.
    fn header(&self, version: u32, body: &[u8]) -> String {
        let mut crc = crc32fast::Hasher::new();
        crc.update(self.kind.as_bytes());
        crc.update(&version.to_le_bytes());
        crc.update(body);
        format!(
            "{{\"tidegate\":\"{}\",\"version\":{version},\"bytes\":{},\"crc\":\"{:08x}\"}}\n",
            self.kind,
            body.len(),
            crc.finalize()
        )
    }
}

impl ReadError {
    /// Returns whether another attempt may succeed without a new file, as after too many open files.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::Io(error) if !files::is_bad_sector(error))
    }
}

/// Returns what follows the header in the first bytes of a file, without verifying anything.
pub fn unverified_body(file: &[u8]) -> Option<&[u8]> {
    split_header(file).map(|(_, body)| body)
}

fn split_header(file: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = file.iter().take(HEADER_BYTES_MAX).position(|byte| *byte == b'\n')?;
    Some(file.split_at(end + 1))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::formats::Sample;

    const FORMAT: StateFormat = StateFormat::new("test", 2, 100);

    /// Every later release must read this file.
    #[test]
    fn state_file_is_two_lines_of_json() {
        let file = Sample::named("state-file.json").check_bytes(FORMAT.encode_json(&[7]));
        assert_eq!(FORMAT.decode_json(&file), Ok([7]));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_damage() {
        let file = FORMAT.encode_json(&[7]);
        for at in 0..file.len() {
            assert_eq!(FORMAT.decode(&file[..at]), Err(FormatError::Damaged), "cut at {at}");
            for bit in 0..8 {
                let mut flipped = file.clone();
                flipped[at] ^= 1 << bit;
                assert_eq!(FORMAT.decode(&flipped), Err(FormatError::Damaged), "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn reading_tells_missing_damaged_other_version_and_io_errors_apart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        assert_matches!(FORMAT.read::<u8>(&path), Ok(None));
        assert_matches!(FORMAT.read::<u8>(dir.path()), Err(ReadError::Io(_)));
        for (file, expected) in [
            (b"7".to_vec(), FormatError::Damaged),
            (StateFormat::new("other", 2, 100).encode_json(&7), FormatError::Damaged),
            (FORMAT.encode(&[b' '; 300]), FormatError::Damaged),
            (StateFormat::new("test", 3, 100).encode_json(&7), FormatError::OtherVersion { found: 3, supported: 2 }),
            (StateFormat::new("test", 1, 100).encode_json(&7), FormatError::OtherVersion { found: 1, supported: 2 }),
            (FORMAT.encode_json(&"seven"), FormatError::UnknownContent),
        ] {
            fs::write(&path, file).unwrap();
            assert_matches!(FORMAT.read::<u8>(&path), Err(ReadError::Format(error)) if error == expected);
        }
        FORMAT.write(&path, &7).unwrap();
        assert_eq!(FORMAT.read::<u8>(&path).unwrap(), Some(7));
    }

    #[test]
    fn loading_quarantines_a_file_that_cannot_be_used() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("state"), "7").unwrap();
        assert_eq!(FORMAT.load::<u8>(&dir.path().join("state")), None);
        assert_eq!(fs::read(dir.path().join("state.quarantined-1")).unwrap(), b"7");
    }

    #[test]
    fn shorter_state_can_be_written_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        for value in [u64::MAX, 7] {
            FORMAT.write_in_place(&path, &value).unwrap();
            assert_eq!(FORMAT.read(&path).unwrap(), Some(value));
        }
    }
}
