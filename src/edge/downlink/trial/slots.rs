//! Stores the two document slots and the trial record on disk. After a power cut, each file has either its old or its
//! new content.
//!
//! ```text
//! <dir>/trial     the record (super::record)
//! <dir>/slot-a    a state file whose body is a line "<epoch> <number> <digest>" and the document
//! <dir>/slot-b    same format
//! ```
//! Files are replaced with [`files::replace`]. A temporary file (`*.new`) left by a power cut is never read, and the
//! next write overwrites it.

use std::io;
use std::path::{Path, PathBuf};

use super::AssignmentNumber;
use super::record::{DocumentDigest, RECORD_BYTES_MAX, RecordError, Slot, TrialRecord};
use super::start::{SlotContents, StoredDocument};
use tidegate_common::sys::hex::{parse_hex, to_hex};
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{files, quarantine};

/// Maximum size of a configuration document in bytes, limited by the size of the Pulsar message that delivers it.
pub const DOCUMENT_BYTES_MAX: usize = 1 << 20;

/// Maximum length of the line before the document, in bytes.
const LABEL_BYTES_MAX: usize = 128;

const SLOT_FORMAT: StateFormat = StateFormat::new("slot", 1, (LABEL_BYTES_MAX + DOCUMENT_BYTES_MAX) as u64);

#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    #[error("cannot read {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the configuration file {} is damaged; assign the configuration again, and check the disk", _0.display())]
    Damaged(PathBuf),
    #[error("the configuration file {} contains a different document than expected", _0.display())]
    WrongDocument(PathBuf),
}

/// The directory that stores up to two configurations from the cloud, and a state file that records which one to run.
///
/// Only the process that holds the data directory's lock is allowed to write to it.
#[derive(Clone, Debug)]
pub struct Slots {
    dir: PathBuf,
}

impl Slots {
    /// Opens `dir`, creating it if necessary.
    pub fn open(dir: &Path) -> io::Result<Self> {
        files::create_dir_durable(dir)?;
        Ok(Self { dir: dir.to_owned() })
    }

    /// Syncs what a killed process has left in the directory.
    pub fn sync_inherited(&self) {
        files::sync_inherited(&self.record_path());
    }

    /// Reads the state file and both stored configurations. Damaged files are reported in the result, so an error means
    /// that the disk is unreadable.
    ///
    /// After an error, the caller must not choose a configuration.
    pub fn scan(&self) -> io::Result<SlotContents> {
        let record = match files::read_at_most(&self.record_path(), RECORD_BYTES_MAX as u64) {
            Ok(Some(bytes)) => TrialRecord::decode(&bytes).map(Some),
            Ok(None) => Err(RecordError::Damaged),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) if files::is_bad_sector(&e) => Err(RecordError::Damaged),
            Err(e) => return Err(e),
        };
        // An unreadable sector damages only its own slot; the other slot may be intact.
        let stored = |slot| self.load(slot).ok().map(|(stored, _)| stored);
        Ok(SlotContents { record, slots: [stored(Slot::A), stored(Slot::B)] })
    }

    /// Quarantines the files that [`Self::scan`] could not use, because a start without them overwrites them.
    pub fn quarantine_unusable(&self, found: &SlotContents) {
        if let Err(error) = &found.record {
            quarantine::keep(&self.record_path(), error);
        }
        for (slot, stored) in [Slot::A, Slot::B].into_iter().zip(&found.slots) {
            if stored.is_none() {
                quarantine::keep(&self.slot_path(slot), "it is unreadable, damaged or of another version");
            }
        }
    }

    /// Writes a configuration document to the file `slot` and syncs it to disk.
    ///
    /// Creates the state file first if needed, so that a document without a state file always indicates data loss.
    pub fn write(
        &self,
        slot: Slot,
        number: AssignmentNumber,
        digest: DocumentDigest,
        document: &[u8],
    ) -> io::Result<()> {
        if document.len() > DOCUMENT_BYTES_MAX {
            let message = format!("the document has {} bytes, the limit is {DOCUMENT_BYTES_MAX}", document.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        if !self.record_path().try_exists()? {
            self.persist(&TrialRecord::default())?;
        }
        let label = format!("{} {} {}\n", number.epoch, number.n, to_hex(&digest));
        files::replace(&self.slot_path(slot), &SLOT_FORMAT.encode(&[label.as_bytes(), document].concat()))
    }

    /// Reads the document in `slot`, and fails unless it has the expected `digest`.
    pub fn read(&self, slot: Slot, digest: &DocumentDigest) -> Result<Vec<u8>, SlotError> {
        let (stored, document) = self.load(slot)?;
        if stored.digest == *digest { Ok(document) } else { Err(SlotError::WrongDocument(self.slot_path(slot))) }
    }

    /// Replaces the state file with `record` and syncs it to disk.
    pub fn persist(&self, record: &TrialRecord) -> io::Result<()> {
        files::replace(&self.record_path(), &record.encode())
    }

    fn load(&self, slot: Slot) -> Result<(StoredDocument, Vec<u8>), SlotError> {
        let path = self.slot_path(slot);
        let bytes = match files::read_at_most(&path, SLOT_FORMAT.file_bytes_max()) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Err(SlotError::Damaged(path)),
            Err(source) => return Err(SlotError::Io { path, source }),
        };
        SLOT_FORMAT.decode(&bytes).ok().and_then(parse).ok_or(SlotError::Damaged(path))
    }

    fn record_path(&self) -> PathBuf {
        self.dir.join("trial")
    }

    fn slot_path(&self, slot: Slot) -> PathBuf {
        self.dir.join(match slot {
            Slot::A => "slot-a",
            Slot::B => "slot-b",
        })
    }
}

/// Splits the body of a slot into its label and its document.
fn parse(body: &[u8]) -> Option<(StoredDocument, Vec<u8>)> {
    let end = body.iter().position(|byte| *byte == b'\n')?;
    let mut words = std::str::from_utf8(&body[..end]).ok()?.split(' ');
    let epoch = words.next()?.parse().ok()?;
    let number = AssignmentNumber::new(epoch, words.next()?.parse().ok()?);
    let digest: DocumentDigest = parse_hex(words.next()?)?;
    Some((StoredDocument { number, digest }, body[end + 1..].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    #[test]
    fn slot_keeps_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let slots = Slots::open(dir.path()).unwrap();
        let number = AssignmentNumber::new(2, 7);
        slots.write(Slot::B, number, [0xab; 32], b"[log]\n").unwrap();
        Sample::named("slot.txt").check_bytes(std::fs::read(dir.path().join("slot-b")).unwrap());
        let (stored, document) = slots.load(Slot::B).unwrap();
        assert_eq!((stored.number, stored.digest, &document[..]), (number, [0xab; 32], &b"[log]\n"[..]));
    }
}
