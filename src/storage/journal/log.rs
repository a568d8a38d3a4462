//! Manages the journal's segments for the writer thread: rotation, compaction and recovery from disk errors.

use std::io;
use std::path::PathBuf;

use super::Settings;
use super::frame::{self, Header};
use super::metrics::JournalMetrics;
use super::segment::{self, Segment};
use tidegate_common::sys::files;

/// Maximum number of damaged segments kept for inspection. They do not count toward the journal's size limit.
const DAMAGED_MAX: usize = 2;

/// A segment that no longer receives writes, because it is complete or a write to it failed.
#[derive(Clone, Copy, Debug)]
pub struct SealedSegment {
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// Whether the file is kept for inspection instead of being removed.
    pub(super) damaged: bool,
}

/// The last segment of the log and its valid length in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogEnd {
    pub(super) number: u64,
    pub(super) len: u32,
}

#[derive(Debug)]
pub struct Log {
    pub(super) dir: PathBuf,
    pub(super) settings: Settings,
    pub(super) metrics: JournalMetrics,
    /// All segments except the open one, oldest first.
    pub(super) sealed: Vec<SealedSegment>,
    /// Numbers of the segment files left behind by failed writes. They must be deleted before the journal is rebuilt.
    pub(super) abandoned: Vec<u64>,
    /// Numbers of the damaged segments that are kept for inspection.
    pub(super) quarantined: Vec<u64>,
    pub(super) open: Option<Segment>,
    pub(super) tail: LogEnd,
    /// Records from the end of the previous run's log that may not have been synced.
    ///
    /// They are written again into the first new segment.
    pub(super) carry: Vec<u8>,
    /// Segments found at startup that become obsolete once the first new segment is written.
    pub(super) garbage: Vec<SealedSegment>,
    pub(super) next: u64,
    pub(super) void_below: u64,
    /// Number of the first segment that the running compaction writes, if one is running.
    pub(super) compaction_from: Option<u64>,
    /// Size limit of the log, in bytes.
    ///
    /// It is a third of the configured total, or of the available disk space if that is less. This leaves space for a
    /// rewrite, unless other writers use it up.
    pub(super) disk_limit: u64,
    /// State needed to roll back a rebuild of the log, if one is running.
    ///
    /// Holds the first new segment's number and the previous end of the log.
    pub(super) rewrite: Option<(u64, LogEnd)>,
}

impl Log {
    /// Writes whole frames, starting new segments as needed.
    pub fn write(&mut self, mut frames: &mut [u8]) -> io::Result<()> {
        while !frames.is_empty() {
            let max = self.settings.segment_bytes_max;
            let Some(segment) = &mut self.open else {
                self.rotate()?;
                continue;
            };
            let (mut bytes, _) = frame::fitting(frames, segment.remaining(max));
            if bytes == 0 && segment.is_empty() {
                bytes = frame::first_len(frames);
            }
            if bytes == 0 {
                self.rotate()?;
                continue;
            }
            let (now, later) = frames.split_at_mut(bytes);
            segment.write(now)?;
            if !self.settings.durable {
                segment.assume_durable();
            }
            frames = later;
        }
        Ok(())
    }

    /// Extends the open segment with zeros, ahead of a sync.
    ///
    /// They stay within half of the disk limit, because after a crash they count as part of the log.
    pub fn preallocate(&mut self) {
        let spare = (self.disk_limit / 2).saturating_sub(self.bytes());
        if let Some(segment) = &mut self.open {
            segment.preallocate(spare.min(segment.remaining(self.settings.segment_bytes_max) as u64));
        }
    }

    /// Syncs the open segment if it has unsynced writes.
    pub fn sync(&mut self) -> io::Result<()> {
        match &mut self.open {
            Some(segment) if segment.has_unsynced_records() => segment.sync(&self.metrics),
            _ => Ok(()),
        }
    }

    /// Writes a sync marker if needed, so that recovery can tell corruption of durable bytes from a torn write.
    pub fn write_sync_marker(&mut self) -> io::Result<()> {
        match &mut self.open {
            Some(segment) if segment.needs_sync_marker() => segment.write_sync_marker(),
            _ => Ok(()),
        }
    }

    /// Seals the open segment, if any, and starts the next. Syncs first, because the new header declares the earlier
    /// bytes durable.
    fn rotate(&mut self) -> io::Result<u64> {
        self.sync()?;
        let header = Header {
            number: self.next,
            previous: self.end().number,
            previous_len: self.end().len,
            void_below: self.void_below,
            rewrite: self.rewrite.map_or(0, |(from, _)| from),
            ..Header::default()
        };
        self.next += 1;
        let made = Segment::create(&self.dir, header, &mut self.carry, self.settings.durable);
        let made = made.inspect_err(|_| self.abandoned.push(header.number))?;
        self.carry = Vec::new();
        self.retire();
        self.open = Some(made);
        self.clear_garbage();
        self.update_disk_limit();
        Ok(header.number)
    }

    /// Recomputes [`Log::disk_limit`] from the free disk space. Once per segment is enough: if the disk fills up in
    /// between, a write fails.
    pub fn update_disk_limit(&mut self) {
        let free = files::free_bytes(&self.dir).unwrap_or(u64::MAX);
        self.disk_limit = self.settings.total_bytes_max.min(self.bytes().saturating_add(free)) / 3;
    }

    fn end(&self) -> LogEnd {
        self.open.as_ref().map_or(self.tail, |s| LogEnd { number: s.number, len: s.durable_len })
    }

    /// Closes the open segment, if there is one.
    pub fn retire(&mut self) {
        if let Some(mut old) = self.open.take() {
            old.trim();
            self.tail = LogEnd { number: old.number, len: old.durable_len };
            self.sealed.push(SealedSegment { number: old.number, bytes: old.disk_bytes(), damaged: false });
        }
    }

    /// Starts a compaction in a new segment.
    pub fn begin_compaction(&mut self) -> io::Result<()> {
        if !self.carry.is_empty() {
            self.rotate()?; // the carried frames belong to the superseded part
        }
        self.compaction_from = Some(self.rotate()?);
        Ok(())
    }

    /// Durably marks the segments from before the compaction as superseded, then deletes them. Does nothing if no
    /// compaction is running.
    pub fn finish_compaction(&mut self) -> io::Result<()> {
        let Some(from) = self.compaction_from else { return Ok(()) };
        // Sync even if the journal is not durable. Otherwise a power cut between the deletion and the kernel's
        // writeback would lose all state instead of the last few seconds.
        if let Some(segment) = &mut self.open {
            segment.sync(&self.metrics)?;
        }
        let durable = std::mem::replace(&mut self.settings.durable, true);
        let before = (self.void_below, self.rewrite);
        self.void_below = from;
        self.rewrite = None;
        let made = self.rotate();
        self.settings.durable = durable;
        if made.is_err() {
            (self.void_below, self.rewrite) = before;
        }
        made?;
        self.compaction_from = None;
        self.remove_before(from);
        Ok(())
    }

    fn remove_before(&mut self, from: u64) {
        let (void, kept) = std::mem::take(&mut self.sealed).into_iter().partition(|k| k.number < from);
        self.sealed = kept;
        self.garbage.extend(void);
        self.clear_garbage();
    }

    /// Deletes superseded segments and renames damaged ones. Failures are retried at the next rotation.
    fn clear_garbage(&mut self) {
        let dir = &self.dir;
        let aside = &mut self.quarantined;
        self.garbage.retain(|kept| {
            let path = dir.join(segment::name(kept.number));
            let gone = if kept.damaged {
                let renamed = std::fs::rename(&path, dir.join(segment::damaged_name(kept.number)));
                renamed.inspect(|()| aside.push(kept.number))
            } else {
                files::remove_if_exists(&path)
            };
            if let Err(e) = &gone {
                tracing::warn!(
                    path = %path.display(),
                    error = %e,
                    "cannot remove a superseded journal segment; will retry later"
                );
            }
            gone.is_err_and(|e| e.kind() != io::ErrorKind::NotFound)
        });
        while aside.len() > DAMAGED_MAX {
            // These files are kept only for inspection.
            let _ = files::remove_if_exists(&dir.join(segment::damaged_name(aside.remove(0))));
        }
    }

    /// Closes the log after a disk error or a rejected append. If the log was being rebuilt, the partly written
    /// segments are marked for deletion.
    pub fn fail(&mut self) {
        self.retire();
        self.carry = Vec::new(); // the rewrite includes these records
        self.compaction_from = None;
        if let Some((from, tail)) = self.rewrite.take() {
            self.abandoned.extend(self.sealed.iter().filter(|k| k.number >= from).map(|k| k.number));
            self.sealed.retain(|k| k.number < from);
            self.tail = tail;
        }
        self.abandoned.sort_unstable();
        self.abandoned.dedup();
    }

    /// Starts a rewrite of all live records in a new segment. Fails if the disk is still not writable.
    pub fn begin_rewrite(&mut self) -> io::Result<()> {
        self.remove_abandoned()?;
        self.rewrite = Some((self.next, self.tail));
        self.begin_compaction()
    }

    /// Deletes the segment files of a failed log rebuild, syncing the directory after each.
    ///
    /// The newest is deleted first, because its header could make the others look complete.
    fn remove_abandoned(&mut self) -> io::Result<()> {
        while let Some(number) = self.abandoned.last() {
            files::remove_if_exists(&self.dir.join(segment::name(*number)))?;
            files::sync_dir(&self.dir)?;
            self.abandoned.pop();
        }
        Ok(())
    }

    /// Returns the size of the log's segments in bytes, without the zeros that the open one has preallocated.
    pub fn bytes(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |s| u64::from(s.len));
        self.sealed.iter().chain(&self.garbage).map(|k| k.bytes).sum::<u64>() + open
    }

    /// Returns the size of all the log's files, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.bytes() + self.open.as_ref().map_or(0, |s| s.disk_bytes() - u64::from(s.len))
    }

    pub fn segments(&self) -> usize {
        self.sealed.len() + usize::from(self.open.is_some())
    }

    pub fn unsynced(&self) -> bool {
        self.open.as_ref().is_some_and(Segment::has_unsynced_records)
    }

    pub fn needs_sync_marker(&self) -> bool {
        self.open.as_ref().is_some_and(Segment::needs_sync_marker)
    }
}
