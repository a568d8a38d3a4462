//! Stores a lane's checkpoint: its last acknowledged and last confirmed sequence numbers.
//!
//! The checkpoint is written after every commit and synced rarely. The page cache survives a process crash, so
//! after `kill -9` the checkpoint is exact, and a segment with fewer events is damaged. After a power cut, detected by
//! the boot ID, it is only a lower bound. The file is overwritten in place, so a confirmation can be recorded and space
//! freed even on a full disk.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::Seq;
use crate::bad_sectors;

pub const FILE: &str = "mark";
/// Bytes reserved for each of the two checkpoint copies in the file: one page. Only one copy is written between syncs,
/// so a power cut can tear at most one.
const SLOT_BYTES: usize = 4096;
const SLOT_LEN: usize = 4 + 8 + 8 + 8 + 1 + 36;

/// A lane's saved progress: the last event acknowledged to its sender and the last event confirmed by Pulsar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// Sequence number of the last acknowledged event.
    pub last: Seq,
    /// Sequence number up to which Pulsar has confirmed all events.
    pub confirmed: Seq,
    /// Whether the outbox was closed cleanly, with no writes after this checkpoint.
    pub clean: bool,
    /// Whether the run that wrote this checkpoint acknowledged events without an fsync. A power cut may have lost them.
    pub lax: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadedCheckpoint {
    pub checkpoint: Checkpoint,
    /// Whether the checkpoint is known to be up to date. Otherwise, as after a power cut, its sequence numbers are only
    /// lower bounds.
    pub exact: bool,
}

/// The file that stores a lane's progress. It holds two copies that are written alternately, so that a torn write
/// cannot destroy both.
#[derive(Debug)]
pub struct CheckpointFile {
    file: Arc<File>,
    slot: u8,
    generation: u64,
    boot: [u8; 36],
}

impl CheckpointFile {
    /// Opens or creates the checkpoint file in `dir`. A new file is not durable until the directory is synced.
    pub fn open(dir: &Path) -> io::Result<(Self, Option<LoadedCheckpoint>)> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(dir.join(FILE))?;
        let boot = boot_id();
        let (slots, newest) = read_slots(&file, dir)?;
        let slot = newest.map_or(0, |n| 1 - n);
        let read = newest.and_then(|n| slots[usize::from(n)].as_ref());
        if file.metadata()?.len() < 2 * SLOT_BYTES as u64 {
            file.write_all_at(&[0; SLOT_BYTES], SLOT_BYTES as u64)?; // allocate now, before the disk fills up
        }
        let generation = read.map_or(0, |r| r.generation);
        Ok((Self { file: Arc::new(file), slot, generation, boot }, read.map(|r| r.load(&boot))))
    }

    /// Reads the checkpoint of the lane in `dir` without creating or changing the file.
    pub fn peek(dir: &Path) -> io::Result<Option<LoadedCheckpoint>> {
        let file = match File::open(dir.join(FILE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other?,
        };
        let (slots, newest) = read_slots(&file, dir)?;
        Ok(newest.and_then(|n| slots[usize::from(n)].as_ref()).map(|r| r.load(&boot_id())))
    }

    /// Overwrites the active one of the file's two checkpoint copies, without syncing.
    pub fn write(&mut self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.generation += 1;
        let mut bytes = Vec::with_capacity(SLOT_BYTES);
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.generation.to_le_bytes());
        bytes.extend_from_slice(&checkpoint.last.to_le_bytes());
        bytes.extend_from_slice(&checkpoint.confirmed.to_le_bytes());
        bytes.push(if checkpoint.clean { 1 } else { 2 * u8::from(checkpoint.lax) });
        bytes.extend_from_slice(&self.boot);
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        // Write the whole page. For a partial write the kernel first reads the block, which fails if the block is bad.
        bytes.resize(SLOT_BYTES, 0);
        self.file.write_all_at(&bytes, u64::from(self.slot) * SLOT_BYTES as u64)
    }

    /// Switches writes to the other of the two checkpoint copies.
    ///
    /// Returns the file, so that the caller can sync it without holding the checkpoint's lock.
    pub fn switch_slot(&mut self) -> Arc<File> {
        self.slot = 1 - self.slot;
        self.file.clone()
    }
}

struct Slot {
    generation: u64,
    checkpoint: Checkpoint,
    boot: [u8; 36],
}

impl Slot {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        let crc = u32::from_le_bytes(bytes.get(..4)?.try_into().ok()?);
        if crc32fast::hash(bytes.get(4..SLOT_LEN)?) != crc {
            return None;
        }
        let state = *bytes.get(28)?;
        let checkpoint = Checkpoint { last: number(12)?, confirmed: number(20)?, clean: state == 1, lax: state == 2 };
        Some(Self { generation: number(4)?, checkpoint, boot: bytes.get(29..SLOT_LEN)?.try_into().ok()? })
    }

    fn load(&self, boot: &[u8; 36]) -> LoadedCheckpoint {
        let same_boot = self.boot == *boot && *boot != [0; 36];
        LoadedCheckpoint { checkpoint: self.checkpoint, exact: self.checkpoint.clean || same_boot }
    }
}

/// Reads both checkpoint copies from the file, and returns them with the index of the newer one.
fn read_slots(file: &File, dir: &Path) -> io::Result<([Option<Slot>; 2], Option<u8>)> {
    let mut slots = [None, None];
    for (slot, offset) in slots.iter_mut().zip([0, SLOT_BYTES as u64]) {
        let mut bytes = [0; SLOT_LEN];
        // A bad sector reads as zeros, like a torn slot. The disk remaps it on the next write.
        let outcome = bad_sectors::read_retrying(file, &dir.join(FILE), &mut bytes, offset)?;
        *slot = Slot::parse(&bytes[..outcome.len]);
    }
    let generation = |slot: &Option<Slot>| slot.as_ref().map(|s| s.generation);
    let newest = match (generation(&slots[0]), generation(&slots[1])) {
        (None, None) => None,
        (a, b) => Some(u8::from(b > a)),
    };
    Ok((slots, newest))
}

/// Returns the kernel's boot ID, which is used to detect reboots.
///
/// Returns zeros if it is unavailable, which always counts as a reboot.
fn boot_id() -> [u8; 36] {
    let text = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    text.get(..36).and_then(|t| t.try_into().ok()).unwrap_or([0; 36])
}

/// Simulates a power cut by replacing the checkpoint in `dir` with an older one from another boot.
#[cfg(test)]
pub(super) fn simulate_power_cut(dir: &Path, last: Seq, confirmed: Seq) {
    std::fs::remove_file(dir.join(FILE)).unwrap();
    let (mut file, _) = CheckpointFile::open(dir).unwrap();
    file.boot = [b'x'; 36];
    file.write(&Checkpoint { last, confirmed, ..Checkpoint::default() }).unwrap();
}

/// Simulates a power cut that lost no writes, by changing the boot ID of the checkpoint in `dir`.
#[cfg(test)]
pub(super) fn simulate_reboot(dir: &Path) {
    let read = CheckpointFile::peek(dir).unwrap().unwrap();
    let (mut file, _) = CheckpointFile::open(dir).unwrap();
    file.boot = [b'x'; 36];
    file.write(&read.checkpoint).unwrap();
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    #[test]
    fn outbox_uses_previous_checkpoint_when_latest_is_partly_written() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, read) = CheckpointFile::open(dir.path()).unwrap();
        assert_eq!(read, None);
        let mark = |last| Checkpoint { last, confirmed: last / 2, ..Checkpoint::default() };
        file.write(&mark(10)).unwrap();
        file.switch_slot().sync_data().unwrap();
        file.write(&mark(20)).unwrap();
        file.write(&mark(21)).unwrap();
        drop(file);
        let (mut file, read) = CheckpointFile::open(dir.path()).unwrap();
        assert_eq!(read, Some(LoadedCheckpoint { checkpoint: mark(21), exact: true }));
        file.write(&mark(30)).unwrap();
        assert_eq!(CheckpointFile::peek(dir.path()).unwrap().unwrap().checkpoint, mark(30));
        // The slot written last is torn.
        file.file.write_all_at(&[0xff; 20], u64::from(file.slot) * SLOT_BYTES as u64).unwrap();
        assert_eq!(CheckpointFile::peek(dir.path()).unwrap().unwrap().checkpoint, mark(21));
    }

    #[test]
    fn unreadable_checkpoint_does_not_prevent_opening_a_lane() {
        let dir = tempfile::tempdir().unwrap();
        // Address 0 is unmapped, so reading the start of `/proc/self/mem` fails with EIO.
        std::os::unix::fs::symlink("/proc/self/mem", dir.path().join(FILE)).unwrap();
        assert_eq!(CheckpointFile::peek(dir.path()).unwrap(), None);
    }

    #[test]
    fn checkpoint_is_written_as_a_whole_disk_block() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), [0xff; 2 * SLOT_BYTES]).unwrap();
        let (mut file, _) = CheckpointFile::open(dir.path()).unwrap();
        file.write(&Checkpoint { last: 1, ..Checkpoint::default() }).unwrap();
        let bytes = std::fs::read(dir.path().join(FILE)).unwrap();
        assert!(bytes[SLOT_LEN..SLOT_BYTES].iter().all(|byte| *byte == 0), "a part of the block is as it was");
        assert_eq!(CheckpointFile::peek(dir.path()).unwrap().unwrap().checkpoint.last, 1);
    }

    #[test]
    fn outbox_checkpoint_counts_as_current_after_reboot_only_if_closed_cleanly() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, _) = CheckpointFile::open(dir.path()).unwrap();
        file.boot = [b'x'; 36];
        file.write(&Checkpoint { last: 1, ..Checkpoint::default() }).unwrap();
        assert!(!CheckpointFile::peek(dir.path()).unwrap().unwrap().exact);
        file.write(&Checkpoint { last: 1, clean: true, ..Checkpoint::default() }).unwrap();
        assert!(CheckpointFile::peek(dir.path()).unwrap().unwrap().exact);
    }

    #[test]
    fn checkpoint_keeps_its_format() {
        let slots = [(false, false), (true, false), (false, true)].map(|(clean, lax)| {
            let dir = tempfile::tempdir().unwrap();
            let (mut file, _) = CheckpointFile::open(dir.path()).unwrap();
            file.boot = [b'x'; 36];
            let checkpoint = Checkpoint { last: 9, confirmed: 7, clean, lax };
            file.switch_slot();
            file.write(&checkpoint).unwrap();
            assert_eq!(CheckpointFile::peek(dir.path()).unwrap().unwrap().checkpoint, checkpoint);
            std::fs::read(dir.path().join("mark")).unwrap()[4096..][..SLOT_LEN].to_vec()
        });
        Sample::named("mark.hex").check_records(slots);
    }
}
