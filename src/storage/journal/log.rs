//! Manages the journal's segments for the writer thread: rotation, compaction and recovery from disk errors.

use std::io;
use std::path::PathBuf;

use super::Settings;
use super::frame::{self, Header};
use super::meter::Meter;
use super::segment::{self, Segment};
use tidegate_common::sys::files;

/// Maximum number of damaged segments kept for inspection. They do not count toward the journal's size limit.
const DAMAGED_MAX: usize = 2;

/// A segment that no longer receives writes, because it is complete or a write to it failed.
#[derive(Clone, Copy, Debug)]
pub struct Kept {
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// Whether the file is kept for inspection instead of being removed.
    pub(super) damaged: bool,
}

/// The last segment of the log and its valid length in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tail {
    pub(super) number: u64,
    pub(super) len: u32,
}

/// The segment files of one journal, owned by its writer thread.
#[derive(Debug)]
pub struct Log {
    pub(super) dir: PathBuf,
    pub(super) settings: Settings,
    pub(super) meter: Meter,
    /// All segments except the open one, oldest first.
    pub(super) kept: Vec<Kept>,
    /// Numbers of invalid segments that must be deleted before a rewrite starts.
    pub(super) refuse: Vec<u64>,
    /// Numbers of the damaged segments that are kept for inspection.
    pub(super) aside: Vec<u64>,
    pub(super) open: Option<Segment>,
    pub(super) tail: Tail,
    /// Frames found after the tail at startup that are not known to be durable, because a sync may have failed. They
    /// are written again into the first new segment.
    pub(super) carry: Vec<u8>,
    /// Segments found at startup that become obsolete once the first new segment is written.
    pub(super) garbage: Vec<Kept>,
    pub(super) next: u64,
    pub(super) void_below: u64,
    /// First segment of the running compaction.
    pub(super) tidy_from: Option<u64>,
    /// Size limit of the log in bytes: a third of the configured total, or of the available disk space if that is less.
    /// This leaves space for a rewrite, unless other writers use it up.
    pub(super) share: u64,
    /// The first segment of the running rewrite, and the end of the log before it.
    pub(super) rewrite: Option<(u64, Tail)>,
}

impl Log {
    /// Writes whole frames, starting new segments as needed.
    pub fn write(&mut self, mut frames: &mut [u8]) -> io::Result<()> {
        while !frames.is_empty() {
            let max = self.settings.segment_bytes_max;
            let Some(segment) = &mut self.open else {
                self.turn_over()?;
                continue;
            };
            let (mut bytes, _) = frame::fitting(frames, segment.room(max));
            if bytes == 0 && segment.is_empty() {
                bytes = frame::first_len(frames);
            }
            if bytes == 0 {
                self.turn_over()?;
                continue;
            }
            let (now, later) = frames.split_at_mut(bytes);
            segment.write(now)?;
            self.meter.written_bytes.inc_by(bytes as u64);
            if !self.settings.durable {
                segment.settle();
            }
            frames = later;
        }
        Ok(())
    }

    /// Syncs the open segment if it has unsynced writes.
    pub fn sync(&mut self) -> io::Result<()> {
        match &mut self.open {
            Some(segment) if segment.unsynced() => segment.sync(&self.meter),
            _ => Ok(()),
        }
    }

    /// Writes a sync marker if needed, so that recovery can tell corruption of durable bytes from a torn write.
    pub fn note(&mut self) -> io::Result<()> {
        match &mut self.open {
            Some(segment) if segment.wants_note() => segment.note(),
            _ => Ok(()),
        }
    }

    /// Seals the open segment, if any, and starts the next. Syncs first, because the new header declares the earlier
    /// bytes durable.
    fn turn_over(&mut self) -> io::Result<u64> {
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
        let made = made.inspect_err(|_| self.refuse.push(header.number))?;
        self.carry = Vec::new();
        self.retire();
        self.open = Some(made);
        self.clear_garbage();
        self.measure();
        Ok(header.number)
    }

    /// Recomputes [`Log::disk_limit`] from the free disk space. Once per segment is enough: if the disk fills up in
    /// between, a write fails.
    pub fn measure(&mut self) {
        let free = files::free_bytes(&self.dir).unwrap_or(u64::MAX);
        self.share = self.settings.total_bytes_max.min(self.bytes().saturating_add(free)) / 3;
    }

    fn end(&self) -> Tail {
        self.open.as_ref().map_or(self.tail, |s| Tail { number: s.number, len: s.settled })
    }

    fn retire(&mut self) {
        if let Some(old) = self.open.take() {
            self.tail = Tail { number: old.number, len: old.settled };
            self.kept.push(Kept { number: old.number, bytes: old.len.into(), damaged: false });
        }
    }

    /// Starts a compaction in a new segment.
    pub fn begin_tidying(&mut self) -> io::Result<()> {
        if !self.carry.is_empty() {
            self.turn_over()?; // the carried frames belong to the superseded part
        }
        self.tidy_from = Some(self.turn_over()?);
        Ok(())
    }

    /// Durably marks the segments from before the compaction as superseded, then deletes them. Does nothing if no
    /// compaction is running.
    pub fn finish_tidying(&mut self) -> io::Result<()> {
        let Some(from) = self.tidy_from else { return Ok(()) };
        // Sync even if the journal is not durable. Otherwise a power cut between the deletion and the kernel's
        // writeback would lose all state instead of the last few seconds.
        if let Some(segment) = &mut self.open {
            segment.sync(&self.meter)?;
        }
        let durable = std::mem::replace(&mut self.settings.durable, true);
        let before = (self.void_below, self.rewrite);
        (self.void_below, self.rewrite) = (from, None);
        let made = self.turn_over();
        self.settings.durable = durable;
        if made.is_err() {
            (self.void_below, self.rewrite) = before;
        }
        made?;
        self.tidy_from = None;
        self.remove_before(from);
        self.meter.tidyings.inc();
        Ok(())
    }

    fn remove_before(&mut self, from: u64) {
        let (void, kept) = std::mem::take(&mut self.kept).into_iter().partition(|k| k.number < from);
        self.kept = kept;
        self.garbage.extend(void);
        self.clear_garbage();
    }

    /// Deletes superseded segments and renames damaged ones. Failures are retried at the next rotation.
    fn clear_garbage(&mut self) {
        let (dir, aside) = (&self.dir, &mut self.aside);
        self.garbage.retain(|kept| {
            let path = dir.join(segment::name(kept.number));
            let gone = if kept.damaged {
                let renamed = std::fs::rename(&path, dir.join(segment::damaged_name(kept.number)));
                renamed.inspect(|()| aside.push(kept.number))
            } else {
                segment::remove(&path)
            };
            if let Err(e) = &gone {
                tracing::warn!(path = %path.display(), error = %e, "cannot remove a superseded journal segment; will retry later");
            }
            gone.is_err_and(|e| e.kind() != io::ErrorKind::NotFound)
        });
        while aside.len() > DAMAGED_MAX {
            let _ = segment::remove(&dir.join(segment::damaged_name(aside.remove(0)))); // kept only for inspection
        }
    }

    /// Closes the log after a disk error or a rejected append. The segments of an unfinished rewrite are abandoned.
    pub fn fail(&mut self) {
        self.retire();
        self.carry = Vec::new(); // the rewrite includes these records
        self.tidy_from = None;
        if let Some((from, tail)) = self.rewrite.take() {
            self.refuse.extend(self.kept.iter().filter(|k| k.number >= from).map(|k| k.number));
            self.kept.retain(|k| k.number < from);
            self.tail = tail;
        }
        self.refuse.sort_unstable();
        self.refuse.dedup();
    }

    /// Starts a rewrite of all live records in a new segment. Fails if the disk is still not writable.
    pub fn begin_rewriting(&mut self) -> io::Result<()> {
        self.clear_refuse()?;
        self.rewrite = Some((self.next, self.tail));
        self.begin_tidying()
    }

    /// Deletes abandoned segments, newest first and with a directory sync after each. The newest one may mark the
    /// others as complete.
    fn clear_refuse(&mut self) -> io::Result<()> {
        while let Some(number) = self.refuse.last() {
            segment::remove(&self.dir.join(segment::name(*number)))?;
            files::sync_dir(&self.dir)?;
            self.refuse.pop();
        }
        Ok(())
    }

    /// Returns the size of the log's segments on disk, in bytes.
    pub fn bytes(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |s| u64::from(s.len));
        self.kept.iter().chain(&self.garbage).map(|k| k.bytes).sum::<u64>() + open
    }

    pub fn segments(&self) -> usize {
        self.kept.len() + usize::from(self.open.is_some())
    }

    /// Returns whether the open segment has unsynced writes.
    pub fn unsynced(&self) -> bool {
        self.open.as_ref().is_some_and(Segment::unsynced)
    }

    /// Returns whether [`Log::write_sync_marker`] would write a marker.
    pub fn wants_note(&self) -> bool {
        self.open.as_ref().is_some_and(Segment::wants_note)
    }
}
