//! Recovers a journal at startup: selects the valid segments, reads their records and reports damage. Changes nothing
//! on disk.
//!
//! Data from a killed process may exist only in the page cache, and its last sync may have failed. Bytes therefore
//! count as durable only if a later frame or header records them as such. The first new segment stores the result of
//! recovery in its header, and only then are obsolete segments deleted.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use super::OpenError;
use super::frame::{self, Header, HeaderError, SegmentContents, SegmentEnd};
use super::log::{LogEnd, SealedSegment};
use super::segment;
use crate::bad_sectors;

#[derive(Debug, Default)]
pub struct RecoveredLog {
    /// Valid and damaged segments, oldest first.
    pub sealed: Vec<SealedSegment>,
    /// Numbers of the damaged segments that earlier runs kept for inspection.
    pub quarantined: Vec<u64>,
    pub next: u64,
    /// Segments numbered below this value were replaced by a compaction and are ignored. Taken from the newest segment
    /// header.
    pub void_below: u64,
    /// The last segment's number and valid length, which the next segment records in its header.
    pub tail: LogEnd,
    /// Frames at the end of the log that might not have been synced, and therefore must be written again.
    pub carry: Vec<u8>,
    /// Superseded or incomplete segments, to be deleted later.
    pub garbage: Vec<SealedSegment>,
    pub damaged: u64,
}

/// Reads all segments in `dir` and passes every record to `each`, in order.
pub fn recover(dir: &Path, mut each: impl FnMut(&[u8])) -> Result<RecoveredLog, OpenError> {
    let failed = |e: io::Error| OpenError::Io { dir: dir.to_owned(), reason: e.to_string() };
    let (numbers, quarantined) = segment::list(dir).map_err(failed)?;
    let newest = numbers.last().max(quarantined.last()).copied().unwrap_or(0);
    let mut restored = RecoveredLog { next: newest + 1, quarantined, ..RecoveredLog::default() };
    let mut headers = BTreeMap::new();
    for number in numbers {
        headers.insert(number, read_header(&dir.join(segment::name(number)), number)?);
    }
    restored.select(dir, &mut headers).map_err(failed)?;
    for (number, header) in &headers {
        let end = match headers.range(number + 1..).find_map(|(_, h)| h.as_ref().ok()) {
            None => SegmentEnd::Torn,
            Some(next) if next.previous == *number => SegmentEnd::At(next.previous_len as usize),
            Some(_) => SegmentEnd::File,
        };
        restored.read(dir, *number, header.as_ref().ok(), end, &mut each).map_err(failed)?;
    }
    Ok(restored)
}

/// The reason why a segment has no valid header.
#[derive(Debug, thiserror::Error)]
enum UnusableHeaderError {
    #[error("the segment is empty")]
    Empty,
    #[error("the header is unreadable")]
    BadSector,
    #[error("the header belongs to segment {number}")]
    OtherSegment { number: u64 },
    #[error("the header is damaged")]
    Damaged,
    #[error(transparent)]
    Io(std::io::Error),
}

type Headers = BTreeMap<u64, Result<Header, UnusableHeaderError>>;

/// Reads a segment's header. The inner error explains why there is no valid header.
fn read_header(path: &Path, number: u64) -> Result<Result<Header, UnusableHeaderError>, OpenError> {
    let read = fs::File::open(path).and_then(|file| {
        let mut bytes = vec![0; frame::HEADER_LEN];
        let outcome = bad_sectors::read_retrying(&file, path, &mut bytes, 0)?;
        bytes.truncate(outcome.len);
        Ok(outcome.unreadable.is_empty().then_some(bytes))
    });
    let bytes = match read {
        Ok(Some(bytes)) => bytes,
        Ok(None) => return Ok(Err(UnusableHeaderError::BadSector)),
        Err(e) if bad_sectors::is_disk_down(&e) => {
            return Err(OpenError::Io { dir: path.parent().unwrap_or(path).to_owned(), reason: e.to_string() });
        }
        Err(e) => return Ok(Err(UnusableHeaderError::Io(e))),
    };
    match Header::decode(&bytes) {
        // The file is too short to have ever held a frame.
        Err(HeaderError::Damaged) if fs::metadata(path).is_ok_and(|m| m.len() <= frame::HEADER_LEN as u64) => {
            Ok(Err(UnusableHeaderError::Empty))
        }
        Ok(header) if header.number == number => Ok(Ok(header)),
        Ok(header) => Ok(Err(UnusableHeaderError::OtherSegment { number: header.number })),
        Err(HeaderError::Blank) => Ok(Err(UnusableHeaderError::Empty)),
        Err(HeaderError::Damaged) => Ok(Err(UnusableHeaderError::Damaged)),
        Err(HeaderError::Version(version)) => Err(OpenError::Version { path: path.to_owned(), version }),
    }
}

/// Reads a segment around its bad sectors. The outer error is a disk that is gone, which must not cost any record.
fn read_segment(path: &Path) -> io::Result<io::Result<Vec<u8>>> {
    match bad_sectors::read_file(path) {
        Err(e) if bad_sectors::is_disk_down(&e) => Err(e),
        read => Ok(read),
    }
}

/// Returns whether the old segments still exist after a journal rebuild that started at segment `from`.
///
/// They are deleted only when the rebuild completes. If they are gone, the segment that recorded the completion must be
/// damaged.
fn has_segments_before(headers: &Headers, from: u64) -> bool {
    let nothing = headers.get(&from).is_some_and(|h| h.as_ref().is_ok_and(|h| h.previous == 0));
    nothing || headers.range(..from).next().is_some()
}

impl RecoveredLog {
    /// Removes superseded and incomplete segments from `headers`, and reports missing ones.
    fn select(&mut self, dir: &Path, headers: &mut Headers) -> io::Result<()> {
        self.void_below = headers.values().flatten().map(|h| h.void_below).max().unwrap_or(0);
        let void = self.void_below;
        self.drop_where(dir, headers, "superseded by a compaction", |number, _| number < void);

        // An unfinished rewrite confirmed nothing, and the segments from before it still exist.
        let unfinished = headers.values().flatten().map(|h| h.rewrite).filter(|r| *r > void).min();
        if let Some(from) = unfinished
            && has_segments_before(headers, from)
        {
            self.drop_where(dir, headers, "part of an unfinished rewrite", |number, header| {
                number >= from && header.as_ref().is_ok_and(|h| h.rewrite > void)
            });
        }
        // The machine may have stopped while the last segments were being created.
        while let Some((number, header)) = headers.last_key_value()
            && match header {
                Ok(header) => {
                    read_segment(&dir.join(segment::name(*number)))?.is_ok_and(|b| !frame::is_complete(&b, header))
                }
                Err(UnusableHeaderError::Empty) => {
                    let bytes = read_segment(&dir.join(segment::name(*number)))?.unwrap_or_default();
                    frame::salvage(&bytes, SegmentEnd::Torn).is_none()
                }
                Err(_) => false,
            }
        {
            let number = *number;
            self.drop_where(dir, headers, "only partly created", |n, _| n == number);
        }
        // The chain of headers skips segments whose frames were carried forward, and segments whose creation failed.
        let chain: Vec<(u64, u64)> = headers.values().flatten().map(|h| (h.previous, h.number)).collect();
        self.drop_where(dir, headers, "not linked into the log", |number, _| {
            chain.iter().any(|(previous, next)| *previous < number && number < *next)
        });
        let missing: Vec<u64> = headers.values().flatten().map(|h| h.previous).filter(|p| *p >= void.max(1)).collect();
        for number in missing.into_iter().filter(|p| !headers.contains_key(p)) {
            self.report(&dir.join(segment::name(number)), 0, 0, "the segment is missing");
        }
        Ok(())
    }

    fn read(
        &mut self,
        dir: &Path,
        number: u64,
        header: Option<&Header>,
        end: SegmentEnd,
        each: &mut impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let path = dir.join(segment::name(number));
        let mut kept = SealedSegment { number, bytes: 0, damaged: true };
        match read_segment(&path)? {
            Ok(bytes) => {
                kept.bytes = bytes.len() as u64;
                if let Some(found) = self.scan(&path, &bytes, header, end) {
                    kept.damaged = header.is_none() || !found.damage.is_empty();
                    for record in &found.records {
                        each(&bytes[record.clone()]);
                    }
                    // A segment with no known durable frames may vanish in a power cut, so the next segment must not
                    // link to it.
                    self.tail = match (found.durable_len, header) {
                        (frame::HEADER_LEN, Some(header)) => {
                            LogEnd { number: header.previous, len: header.previous_len }
                        }
                        (vouched, _) => LogEnd { number, len: u32::try_from(vouched).unwrap_or(u32::MAX) },
                    };
                    // Without this segment's header, the one before it was taken for the last.
                    self.carry.clear();
                    let unvouched =
                        found.records.iter().filter(|r| end == SegmentEnd::Torn && r.end > found.durable_len);
                    for record in unvouched {
                        frame::push(&mut self.carry, &bytes[record.clone()]);
                    }
                }
            }
            Err(e) => {
                self.report(&path, 0, 0, &format!("the segment cannot be read ({e}), and all its records are lost"));
            }
        }
        self.sealed.push(kept);
        Ok(())
    }

    /// Finds the records of a segment, and reports its damage.
    fn scan(&mut self, path: &Path, bytes: &[u8], header: Option<&Header>, end: SegmentEnd) -> Option<SegmentContents> {
        let found = if let Some(header) = header {
            frame::scan(bytes, header, end)
        } else if let Some(found) = frame::salvage(bytes, end) {
            self.report(path, 0, frame::HEADER_LEN, "the segment's header is corrupt, which costs no record");
            found
        } else {
            self.report(path, 0, bytes.len(), "the segment has no valid header, and all its records are lost");
            return None;
        };
        for range in &found.damage {
            self.report(path, range.start, range.len(), "the bytes are corrupt, and the records in them are lost");
        }
        Some(found)
    }

    fn report(&mut self, path: &Path, offset: usize, bytes: usize, reason: &str) {
        self.damaged += 1;
        tracing::warn!(
            path = %path.display(),
            offset,
            bytes,
            reason,
            "the journal is partly corrupt; starting without the affected records"
        );
    }

    fn drop_where(
        &mut self,
        dir: &Path,
        headers: &mut Headers,
        why: &str,
        is_obsolete: impl Fn(u64, &Result<Header, UnusableHeaderError>) -> bool,
    ) {
        headers.retain(|number, header| {
            let goes = is_obsolete(*number, header);
            if goes {
                let path = dir.join(segment::name(*number));
                let bytes = fs::metadata(&path).map_or(0, |m| m.len());
                tracing::debug!(path = %path.display(), bytes, why, "ignoring an obsolete journal segment");
                let damaged = header.as_ref().is_err_and(|reason| !matches!(reason, UnusableHeaderError::Empty));
                self.garbage.push(SealedSegment { number: *number, bytes, damaged });
            }
            !goes
        });
    }
}
