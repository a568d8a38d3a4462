//! Per-sender state that is shared by a sender's requests and freed when the last one ends.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Per-client state that concurrent requests share, keyed by client name. The map holds weak references, so the state
/// is freed with its last user.
#[derive(Debug)]
pub struct PerSender<T>(Mutex<HashMap<Box<str>, Weak<T>>>);

impl<T> Default for PerSender<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> PerSender<T> {
    /// Returns the state of `sender`, creating it with `new` if none is in use.
    pub fn of(&self, sender: &str, new: impl FnOnce() -> T) -> Arc<T> {
        let mut all = self.0.lock();
        if let Some(state) = all.get(sender).and_then(Weak::upgrade) {
            return state;
        }
        if all.len() == all.capacity() {
            all.retain(|_, state| state.strong_count() > 0);
            // Grow the map if most entries are live, so that cleanups stay rare.
            let used = all.len();
            all.reserve(used);
        }
        let state = Arc::new(new());
        all.insert(sender.into(), Arc::downgrade(&state));
        state
    }

    /// Returns the state of `sender` if it is currently in use.
    pub fn get(&self, sender: &str) -> Option<Arc<T>> {
        self.0.lock().get(sender).and_then(Weak::upgrade)
    }

    pub fn fold<A>(&self, start: A, with: impl Fn(A, &str, &T) -> A) -> A {
        let all = self.0.lock();
        let used = all.iter().filter_map(|(sender, state)| Some((sender, state.upgrade()?)));
        used.fold(start, |sum, (sender, state)| with(sum, sender, &state))
    }

    /// Returns the number of entries, including unused ones that have not been cleaned up yet.
    #[cfg(any(test, feature = "testing"))]
    pub fn count(&self) -> usize {
        self.0.lock().len()
    }
}
