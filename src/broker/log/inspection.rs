//! Reads a whole segment, to find the entries that are lost and the file that can be healed from the other.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::Segment;
use super::reader::Records;
use super::record::{HEAD_BYTES, SNAPSHOT};
use crate::entry::Offset;
use tidegate_common::sys::files;

#[derive(Default)]
pub struct Inspection {
    /// The number of entries that no file has.
    pub lost: u64,
    /// The position of the first record that each file lacks, and that the other one has.
    first_missing: BTreeMap<PathBuf, u64>,
    /// The number of bytes that both files once had on disk.
    settled: u64,
    /// All valid records at their positions, if the segment has a copy.
    content: Vec<u8>,
}

impl Inspection {
    /// Reads `segment`, which ends at offset `end`. Blocks.
    pub fn of(segment: &Segment, end: Offset) -> io::Result<Self> {
        let entries = end.saturating_sub(segment.base);
        let mut found = Self { lost: entries, ..Self::default() };
        // The marker of an open segment lies beyond its bytes.
        let mut records = Records::open(segment, 0..segment.bytes + HEAD_BYTES as u64)?;
        while let Some(record) = records.next()? {
            let head = record.head;
            if !head.is_marker() && head.entry != SNAPSHOT && u64::from(head.entry) < entries {
                found.lost = found.lost.saturating_sub(1);
            }
            found.settled = found.settled.max(head.settled.into());
            if let Some(path) = record.missing_in {
                found.first_missing.entry(path).or_insert(record.position);
            }
            if segment.copy_dir.is_some() {
                found.content.resize(record.position as usize, 0);
                found.content.extend(head.encode(segment.salt(), record.position));
                found.content.extend_from_slice(&record.body);
            }
        }
        Ok(found)
    }

    /// Returns whether the file lacks a record that it once had. Otherwise a crash has interrupted the last commit.
    pub fn is_damaged(&self, path: &Path) -> bool {
        self.first_missing.get(path).is_some_and(|position| *position < self.settled)
    }

    /// Replaces the file if it lacks anything that the other one has. Nothing may have been appended meanwhile. Blocks.
    pub fn heal(&self, path: &Path) -> io::Result<()> {
        if !self.first_missing.contains_key(path) {
            return Ok(());
        }
        files::create_dir_durable(path.parent().unwrap_or(path))?;
        files::replace(path, &self.content).inspect_err(|_| {
            // The disk may be full.
            let _ = files::remove_if_exists(&files::staged(path));
        })
    }
}
