//! Implements [`LaneSink`] for files, with the checkpoint in the lane's state file.
//!
//! A lane's directory has a lock of its own, because it may lie outside the data directory.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::files::{FilesError, LaneFiles, failed};
use super::{CommitStats, Event, LaneSink, OpenOutcome, SinkError, recovery, state};
use crate::checkpoint::Checkpoint;
use parking_lot::{Mutex, MutexGuard};
use tidegate_cloud_config::FilesSink;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files::{self, DirLock};

/// Bytes of lines to buffer before compressing them, enough to make the per-call overhead negligible.
const BUFFER_BYTES: usize = 128 << 10;

struct FileSink {
    files: LaneFiles,
    buffer: Vec<u8>,
}

/// Exclusive lock on a lane's directory. Clones share the lock.
#[derive(Clone, Debug, Default)]
pub struct LaneLock {
    lock: Arc<Mutex<Option<DirLock>>>,
    /// Whether the checkpoint has been matched with the files. It is locked while that happens.
    is_recovered: Arc<Mutex<bool>>,
}

impl LaneLock {
    /// Creates and locks the directory of a lane.
    pub(super) fn acquire(&self, dir: &Path) -> Result<(), FilesError> {
        files::create_dir_durable(dir).map_err(failed("cannot create directory", dir))?;
        let mut lock = self.lock();
        if lock.is_none() {
            *lock = DirLock::claim(dir).map_err(failed("cannot lock", dir))?;
        }
        if lock.is_some() { Ok(()) } else { Err(FilesError::InUse { dir: dir.to_owned() }) }
    }

    /// Returns whether this process holds the lock, without trying to acquire it.
    pub fn is_held(&self) -> bool {
        self.lock().is_some()
    }

    /// Runs `work`, which may replace files, if this process has recovered the lane. No recovery starts meanwhile.
    pub fn while_recovered<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let is_recovered = self.is_recovered();
        is_recovered.then(work)
    }

    fn is_recovered(&self) -> MutexGuard<'_, bool> {
        self.is_recovered.lock()
    }

    fn lock(&self) -> MutexGuard<'_, Option<DirLock>> {
        self.lock.lock()
    }
}

/// Opens the output directory of `lane` and loads the checkpoint from which to resume writing.
pub fn open(config: &FilesSink, lane_lock: &LaneLock, lane: &str, clock: &Clock) -> Result<OpenOutcome, SinkError> {
    lane_lock.acquire(&config.dir.join(lane))?;
    let mut is_recovered = lane_lock.is_recovered();
    *is_recovered = false;
    let (files, checkpoint) = LaneFiles::open(config, lane, clock)?;
    *is_recovered = true;
    Ok(OpenOutcome::Owned(Box::new(FileSink { files, buffer: Vec::with_capacity(2 * BUFFER_BYTES) }), checkpoint))
}

/// Returns the checkpoint of the last commit in a lane's directory, if there was one. Writes nothing.
pub(super) fn read_checkpoint(dir: &Path) -> Result<Option<Checkpoint>, FilesError> {
    Ok(recovery::read_state(&dir.join(state::FILE))?.map(|(_, checkpoint)| checkpoint))
}

impl FileSink {
    fn write(&mut self) -> Result<(), FilesError> {
        self.files.write(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

impl LaneSink for FileSink {
    fn needs_lines(&self) -> bool {
        true
    }

    fn is_local(&self) -> bool {
        true
    }

    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError> {
        event.write_to_file(&mut self.buffer);
        if self.buffer.len() >= BUFFER_BYTES {
            self.write()?;
        }
        Ok(event.line.len() as u64)
    }

    fn is_full(&self) -> bool {
        false
    }

    fn due(&self) -> Option<Instant> {
        self.files.rotate_at()
    }

    fn close_log_soon(&mut self) -> Result<(), SinkError> {
        // The buffered lines may begin a log.
        self.write()?;
        self.files.rotate_soon();
        Ok(())
    }

    fn refresh(&mut self, _: &mut Checkpoint) -> Result<Vec<String>, SinkError> {
        self.files.ensure_unchanged()?;
        Ok(Vec::new())
    }

    fn commit(&mut self, checkpoint: &Checkpoint) -> Result<Option<CommitStats>, SinkError> {
        self.write()?;
        self.files.ensure_unchanged()?;
        let done = self.files.commit(checkpoint)?;
        Ok(Some(CommitStats { bytes: done.bytes, files: done.rotated.into(), ..CommitStats::default() }))
    }
}
