//! In-process locks that allow only one writer per model version.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tidegate_fleet::manifest::Name;

/// A model name and version number.
pub type Version = (Name, u64);

/// Set of the model versions that are currently being assembled. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct Busy(Arc<Mutex<BTreeSet<Version>>>);

/// Exclusive right to assemble one version, released on drop.
#[derive(Debug)]
pub struct Claim {
    busy: Busy,
    version: Version,
}

impl Busy {
    /// Locks `version`, or returns `None` if it is already locked.
    pub fn claim(&self, version: &Version) -> Option<Claim> {
        let claimed = self.lock().insert(version.clone());
        claimed.then(|| Claim { busy: self.clone(), version: version.clone() })
    }

    pub fn has(&self, version: &Version) -> bool {
        self.lock().contains(version)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<Version>> {
        // Poisoning is harmless, because every operation leaves the set consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.busy.lock().remove(&self.version);
    }
}
