//! Reads several Parquet files as one sorted sequence, in which a row that is in more than one of them appears once.

use std::ops::RangeInclusive;
use std::path::Path;

use super::day::Day;
use super::parquet_reader::RowCursor;
use super::row::{self, Row};
use super::{FileError, StoredFile, listing};

pub struct MergedRows<'s> {
    /// The cursors that have not been moved to their first row yet.
    unstarted: Vec<RowCursor<'s>>,
    /// Sorted by their current rows. The first one has the current row.
    cursors: Vec<RowCursor<'s>>,
}

impl<'s> MergedRows<'s> {
    pub fn new(cursors: Vec<RowCursor<'s>>) -> Self {
        Self { unstarted: cursors, cursors: Vec::new() }
    }

    /// Opens the next files of a folder that belong together, and returns the last log that they cover.
    ///
    /// These are the first file that has some of `logs`, and those that overlap with it. `open` may leave out a file.
    pub fn next_in_folder(
        dir: &Path,
        day: Day,
        logs: &RangeInclusive<u64>,
        mut open: impl FnMut(&StoredFile) -> Result<Option<RowCursor<'s>>, FileError>,
    ) -> Result<Option<(Self, u64)>, FileError> {
        for _ in 0..listing::ATTEMPTS_MAX {
            let mut files = listing::parquet_files(dir, day)?;
            files.retain(|file| file.last_log() >= *logs.start() && file.first_log() <= *logs.end());
            let mut rest = &files[..];
            loop {
                let together = listing::first_overlapping(rest);
                let Some(last_log) = together.iter().map(StoredFile::last_log).max() else { return Ok(None) };
                rest = &rest[together.len()..];
                match together.iter().filter_map(|file| open(file).transpose()).collect::<Result<Vec<_>, _>>() {
                    Ok(cursors) if cursors.is_empty() => {}
                    Ok(cursors) => return Ok(Some((Self::new(cursors), last_log.min(*logs.end())))),
                    Err(error) if error.is_gone() => break,
                    Err(error) => return Err(error),
                }
            }
        }
        Err(listing::too_busy(&dir.join(day.folder())))
    }

    /// Returns the bytes that reading all rows takes from the disk.
    pub fn bytes(&self) -> u64 {
        self.unstarted.iter().map(RowCursor::bytes).sum()
    }

    #[allow(clippy::should_implement_trait)] // an iterator cannot lend its rows
    pub fn next(&mut self) -> Result<Option<Row<'_>>, FileError> {
        if self.unstarted.is_empty() && !self.cursors.is_empty() {
            self.pass_current_row()?;
        }
        while let Some(mut cursor) = self.unstarted.pop() {
            if cursor.advance()? {
                self.insert(cursor);
            }
        }
        Ok(self.cursors.first().map(RowCursor::row))
    }

    fn pass_current_row(&mut self) -> Result<(), FileError> {
        let mut index = 1;
        while self.cursors.get(index).is_some_and(|other| compare(&self.cursors[0], other).is_eq()) {
            if self.cursors[0].row() == self.cursors[index].row() {
                self.unstarted.push(self.cursors.remove(index));
            } else {
                index += 1;
            }
        }
        let advanced = self.cursors[0].advance();
        if !matches!(advanced, Ok(true)) {
            self.cursors.remove(0);
        } else if self.cursors.get(1).is_some_and(|second| compare(&self.cursors[0], second).is_gt()) {
            let cursor = self.cursors.remove(0);
            self.insert(cursor);
        }
        advanced.map(drop)
    }

    fn insert(&mut self, cursor: RowCursor<'s>) {
        let index = self.cursors.partition_point(|other| compare(other, &cursor).is_le());
        self.cursors.insert(index, cursor);
    }
}

fn compare(a: &RowCursor<'_>, b: &RowCursor<'_>) -> std::cmp::Ordering {
    row::compare(|column| a.cell(column), |column| b.cell(column))
}
