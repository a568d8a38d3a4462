//! Remembers the paces that lists have read from the buckets. They are never saved.

use std::cell::RefCell;
use std::collections::BTreeMap;

/// By the ID of the series.
#[derive(Default)]
pub struct KnownPaces(RefCell<BTreeMap<i64, KnownPace>>);

#[derive(Clone, Copy)]
pub struct KnownPace {
    /// The time of the reading after which the series had this pace.
    pub reading_ms: i64,
    pub overdue_after_ms: Option<i64>,
    /// Whether the series' hours have changed since.
    pub is_outdated: bool,
}

impl KnownPaces {
    pub fn get(&self, series_id: i64) -> Option<KnownPace> {
        self.0.borrow().get(&series_id).copied()
    }

    pub fn set(&self, series_id: i64, pace: KnownPace) {
        self.0.borrow_mut().insert(series_id, pace);
    }

    pub(super) fn outdate(&self, series_id: i64) {
        if let Some(pace) = self.0.borrow_mut().get_mut(&series_id) {
            pace.is_outdated = true;
        }
    }

    pub(super) fn remove(&self, series_id: i64) {
        self.0.borrow_mut().remove(&series_id);
    }
}
