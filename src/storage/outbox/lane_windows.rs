//! Shares the deduplication windows between the lanes.
//!
//! A repeat can take another lane than its original: the configuration may have changed in between, or the lane for raw
//! events may have run out of room. Each committer therefore also looks into the windows of the others.
//!
//! Architecture invariant: no thread holds the locks of two windows.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use super::Seq;
use super::dedup_window::{DedupWindow, Fingerprint};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tidegate_common::sys::duration::signed_millis;

/// The windows of all open lanes.
#[derive(Clone, Default)]
pub struct LaneWindows(Arc<RwLock<Vec<Arc<SharedWindow>>>>);

/// One lane's window, and its access to the others.
pub struct LaneWindow {
    shared: Arc<SharedWindow>,
    all: LaneWindows,
}

/// The place where an event was first stored.
#[derive(Clone, Debug)]
pub struct Original {
    /// `None` is the lane that was asked.
    pub other_lane: Option<Arc<str>>,
    pub seq: Seq,
}

struct SharedWindow {
    lane: Arc<str>,
    opened: Instant,
    window: Mutex<DedupWindow>,
}

impl LaneWindows {
    /// Adds the recovered window of `lane`, whose times count from now.
    pub fn add(&self, lane: &str, window: DedupWindow) -> LaneWindow {
        let shared = Arc::new(SharedWindow { lane: lane.into(), opened: Instant::now(), window: Mutex::new(window) });
        self.0.write().push(shared.clone());
        LaneWindow { shared, all: self.clone() }
    }
}

impl LaneWindow {
    /// Returns those of `events` that this lane has stored within its window.
    pub fn find(&self, events: impl Iterator<Item = Fingerprint>) -> HashMap<Fingerprint, Original> {
        let window = self.shared.lock();
        events.filter_map(|event| Some((event, Original { other_lane: None, seq: window.get(event)? }))).collect()
    }

    /// Adds those of `events` to `found` that only another lane has stored within its window.
    pub fn find_in_other_lanes(
        &self,
        events: impl Iterator<Item = Fingerprint> + Clone,
        found: &mut HashMap<Fingerprint, Original>,
    ) {
        let all = self.all.0.read();
        for other in all.iter().filter(|other| !Arc::ptr_eq(other, &self.shared)) {
            let window = other.lock();
            for (event, seq) in events.clone().filter_map(|event| Some((event, window.get(event)?))) {
                found.entry(event).or_insert_with(|| Original { other_lane: Some(other.lane.clone()), seq });
            }
        }
    }

    /// Records that this lane has just stored `events`.
    pub fn insert(&self, events: HashMap<Fingerprint, Seq>) {
        let mut window = self.shared.lock();
        let now_ms = self.shared.now_ms();
        for (event, seq) in events {
            window.insert(event, seq, now_ms);
        }
    }
}

impl SharedWindow {
    /// Returns the window without its expired entries.
    fn lock(&self) -> MutexGuard<'_, DedupWindow> {
        let mut window = self.window.lock();
        window.expire(self.now_ms());
        window
    }

    fn now_ms(&self) -> i64 {
        signed_millis(self.opened.elapsed())
    }
}
