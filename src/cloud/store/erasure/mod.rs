//! Keeps erased events out of the sinks, and removes those that the sinks already have.
//!
//! ```text
//! descriptions topic ─► Erasures ─┬─► lane writers, exports, replays, live stream: leave covered events out
//!                                 └─► eraser (one per sink) ─► then history
//! ```
//! The audit is part of a sink's checkpoint, so an erased event still counts as delivered.
//!
//! Architecture invariants:
//! - A process never forgets an erasure, even if the broker loses it.
//! - An eraser starts only after this process's writers have committed all that they took before they knew the erasure.
//! - A database and history record in themselves which erasures they reflect, so a restore makes them pending again.

pub mod eraser;
pub mod set;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

pub use self::set::ErasureSet;
use tidegate_api::erasures::{Erasure, ErasureProgress};

/// The name of history among the places.
pub const HISTORY: &str = "history";

/// How long a reader of events waits for the erasures before it reports a problem.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The fleet's erasures, and how far this process has carried them out. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Erasures(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    set: watch::Sender<Arc<ErasureSet>>,
    /// The number of erasures in `set` when events could first be stored, or `None` until then.
    known_at_start: watch::Sender<Option<usize>>,
    /// The version of `set` that each running writer has settled, by sink and lane.
    writers: watch::Sender<BTreeMap<(String, String), u64>>,
    places: Mutex<BTreeMap<String, PlaceProgress>>,
}

/// How far the erasures have come in one sink, or in history.
#[derive(Clone, Debug, Default)]
pub struct PlaceProgress {
    /// The IDs of the erasures that the place is known to reflect.
    pub done: BTreeSet<String>,
    /// The number of removed events, by the erasure's ID.
    pub events: BTreeMap<String, u64>,
    /// The error of the last attempt.
    pub problem: Option<String>,
}

/// A lane writer's view of the erasures. The sink's eraser waits for the writer until this is settled or dropped.
pub struct WriterGuard {
    erasures: Erasures,
    key: (String, String),
    changes: watch::Receiver<Arc<ErasureSet>>,
    pub set: Arc<ErasureSet>,
}

#[derive(Debug, thiserror::Error)]
#[error("the erasures are not known, because the descriptions topic has not been read; see `tidegate doctor`")]
pub struct UnknownErasuresError;

/// Returns the name of a sink among the places.
pub fn place_of_sink(sink: &str) -> String {
    format!("sink {sink}")
}

impl Erasures {
    pub fn current(&self) -> Arc<ErasureSet> {
        self.0.set.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<ErasureSet>> {
        self.0.set.subscribe()
    }

    pub fn add(&self, erasure: Erasure) {
        self.0.set.send_if_modified(|set| {
            let is_new = set.lacks(&erasure);
            if is_new {
                Arc::make_mut(set).add(erasure);
            }
            is_new
        });
    }

    /// Lets events be stored from now on.
    pub fn set_known(&self) {
        let count = self.current().all().len();
        self.0.known_at_start.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(count);
            is_first
        });
    }

    pub fn is_known(&self) -> bool {
        self.0.known_at_start.borrow().is_some()
    }

    pub async fn wait_until_known(&self) -> Result<(), UnknownErasuresError> {
        let mut known = self.0.known_at_start.subscribe();
        let waited = tokio::time::timeout(KNOWN_TIMEOUT, known.wait_for(Option::is_some)).await;
        waited.map(drop).map_err(|_| UnknownErasuresError)
    }

    /// Registers a writer, which starts without any erasure.
    pub fn register_writer(&self, sink: &str, lane: &str) -> WriterGuard {
        let key = (sink.to_owned(), lane.to_owned());
        let guard = WriterGuard { erasures: self.clone(), key, changes: self.subscribe(), set: Arc::default() };
        guard.settle();
        guard
    }

    pub fn progress(&self, place: &str) -> PlaceProgress {
        self.places().get(place).cloned().unwrap_or_default()
    }

    pub fn update_progress(&self, place: &str, change: impl FnOnce(&mut PlaceProgress)) {
        change(self.places().entry(place.to_owned()).or_default());
    }

    fn places(&self) -> MutexGuard<'_, BTreeMap<String, PlaceProgress>> {
        self.0.places.lock()
    }
}

impl PlaceProgress {
    pub fn of(&self, place: &str, erasure: &Erasure) -> ErasureProgress {
        let is_done = self.done.contains(&erasure.id);
        ErasureProgress {
            place: place.to_owned(),
            is_done,
            events: self.events.get(&erasure.id).copied().unwrap_or(0),
            problem: self.problem.clone().filter(|_| !is_done),
        }
    }
}

impl WriterGuard {
    /// Takes the current erasures, and returns whether they have changed.
    pub fn update(&mut self) -> bool {
        let current = self.changes.borrow_and_update();
        let has_changed = current.version != self.set.version;
        if has_changed {
            self.set = current.clone();
        }
        has_changed
    }

    /// Waits until [`Self::update`] may find a change. Cancel safe.
    pub async fn changed(&mut self) {
        // Cannot fail, because `self.erasures` has the sender.
        let _ = self.changes.changed().await;
    }

    /// Records that the writer has committed every event that it took before the last update.
    pub fn settle(&self) {
        self.erasures.0.writers.send_modify(|writers| {
            writers.insert(self.key.clone(), self.set.version);
        });
    }
}

impl Drop for WriterGuard {
    fn drop(&mut self) {
        self.erasures.0.writers.send_if_modified(|writers| writers.remove(&self.key).is_some());
    }
}
