//! In-process locks that allow only one writer per model version.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tidegate_fleet::manifest::ModelName;

pub type Version = (ModelName, u64);

/// The model versions that are currently being written to disk, tracked to prevent concurrent writers. Clones share the
/// set.
#[derive(Clone, Debug, Default)]
pub struct AssemblyLocks(Arc<Mutex<BTreeSet<Version>>>);

/// A guard that grants exclusive write access to one model version's files until it is dropped.
#[derive(Debug)]
pub struct AssemblyLock {
    locks: AssemblyLocks,
    version: Version,
}

impl AssemblyLocks {
    /// Locks `version`, or returns `None` if it is already locked.
    pub fn try_lock(&self, version: &Version) -> Option<AssemblyLock> {
        let claimed = self.lock().insert(version.clone());
        claimed.then(|| AssemblyLock { locks: self.clone(), version: version.clone() })
    }

    pub fn is_locked(&self, version: &Version) -> bool {
        self.lock().contains(version)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Version>> {
        self.0.lock()
    }
}

impl Drop for AssemblyLock {
    fn drop(&mut self) {
        self.locks.lock().remove(&self.version);
    }
}
