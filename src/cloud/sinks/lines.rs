//! Implements [`LaneSink`] for NDJSON files, with the checkpoint in the lane's state file.
//!
//! Only one process at a time writes to a lane's directory. Other processes wait until it exits.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::files::{FilesError, LaneFiles};
use super::state::StateError;
use super::{Committed, Event, LaneSink, Opened, SinkError, state};
use crate::account::Account;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files::{self, DirLock};
use tidegate_config::cloud::FilesSink;

/// Bytes of lines to buffer before compressing them, enough to make the per-call overhead negligible.
const LINES_BYTES: usize = 128 << 10;

struct Lines {
    files: LaneFiles,
    gathered: Vec<u8>,
    snapshot: Vec<u8>,
}

/// Exclusive lock on a lane's directory. Clones share the lock.
#[derive(Clone, Debug, Default)]
pub struct Claim(Arc<Mutex<Option<DirLock>>>);

impl Claim {
    /// Tries to lock `dir`, and returns whether this process now holds the lock.
    fn take(&self, dir: &Path) -> io::Result<bool> {
        let mut lock = self.lock();
        if lock.is_none() {
            *lock = DirLock::take(dir)?;
        }
        Ok(lock.is_some())
    }

    /// Returns whether this process holds the lock, without trying to acquire it.
    pub fn is_held(&self) -> bool {
        self.lock().is_some()
    }

    /// Releases the lock for other processes. The caller must have stopped writing.
    pub fn release(&self) {
        *self.lock() = None;
    }

    fn lock(&self) -> MutexGuard<'_, Option<DirLock>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the lane's directory at its last commit.
pub fn open(config: &FilesSink, claim: &Claim, lane: &str, clock: &Clock) -> Result<Opened, SinkError> {
    let dir = &config.dir.join(lane);
    let path = dir.join(state::FILE);
    let cannot = |action, path: &Path| {
        let path = path.to_owned();
        move |source| FilesError::Io { action, path, source }
    };
    let restore = |snapshot: Option<Vec<u8>>| {
        let account = snapshot.map_or_else(|| Ok(Account::default()), |snapshot| Account::restore(&snapshot));
        let wrong = |e| format!("cannot be loaded ({e}), so run the Tidegate version that wrote it if possible");
        account.map_err(|e| FilesError::State { path: path.clone(), reason: wrong(e) })
    };
    files::create_dir_durable(dir).map_err(cannot("cannot create directory", dir))?;
    if !claim.take(dir).map_err(cannot("cannot lock", dir))? {
        let kept = match state::read(dir) {
            Ok(kept) => kept.map(|(_, snapshot)| snapshot).filter(|snapshot| !snapshot.is_empty()),
            Err(StateError::Io(e)) => return Err(cannot("cannot read", &path)(e).into()),
            Err(e @ StateError::Damaged(_)) => return Err(FilesError::State { path, reason: e.to_string() }.into()),
        };
        return Ok(Opened::Elsewhere(restore(kept)?));
    }
    let (files, snapshot) = LaneFiles::open(config, lane, clock)?;
    let gathered = Vec::with_capacity(2 * LINES_BYTES);
    Ok(Opened::Here(Box::new(Lines { files, gathered, snapshot: Vec::new() }), restore(snapshot)?))
}

impl Lines {
    fn write(&mut self) -> Result<(), FilesError> {
        self.files.write(&self.gathered)?;
        self.gathered.clear();
        Ok(())
    }
}

impl LaneSink for Lines {
    fn takes_lines(&self) -> bool {
        true
    }

    fn is_here(&self) -> bool {
        true
    }

    fn add(&mut self, event: &Event<'_>) -> Result<u64, SinkError> {
        self.gathered.extend_from_slice(event.line);
        if self.gathered.len() >= LINES_BYTES {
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

    fn commit(&mut self, account: &Account) -> Result<Option<Committed>, SinkError> {
        self.write()?;
        self.snapshot.clear();
        account.save(&mut self.snapshot);
        let done = self.files.commit(&self.snapshot)?;
        Ok(Some(Committed { bytes: done.bytes, files: done.rotated.into(), ..Committed::default() }))
    }
}
