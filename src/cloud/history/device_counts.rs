//! Counts each gateway's devices, and the stale ones among them.
//!
//! The start page asks every few seconds, and counting visits every device. So the result is kept for a time that grows
//! with the fleet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::freshness::Freshness;
use super::{History, HistoryError};
use tidegate_api::sites::DeviceCounts;

const KEPT_PER_DEVICE: Duration = Duration::from_millis(20);
const KEPT_MAX: Duration = Duration::from_secs(60);

pub type CountsByGateway = BTreeMap<String, DeviceCounts>;

#[derive(Default)]
pub struct DeviceCounter {
    /// The last result, with the time at which it expires.
    last: Mutex<Option<(Arc<CountsByGateway>, Instant)>>,
}

impl DeviceCounter {
    /// Blocks on disk I/O.
    pub fn count(&self, history: &History) -> Result<Arc<CountsByGateway>, HistoryError> {
        if let Some(problem) = history.progress().problem {
            return Err(HistoryError::Stopped { problem });
        }
        let mut last = self.last.lock();
        if let Some((counts, _)) = last.as_ref().filter(|(_, expiry)| Instant::now() < *expiry) {
            return Ok(counts.clone());
        }
        let counts = Arc::new(count_all(history)?);
        let total: u32 = counts.values().map(|of_gateway| of_gateway.total).sum();
        *last = Some((counts.clone(), Instant::now() + KEPT_MAX.min(KEPT_PER_DEVICE * total)));
        Ok(counts)
    }
}

fn count_all(history: &History) -> Result<CountsByGateway, HistoryError> {
    let now_ms = history.clock.unix_ms();
    history.with_database(|database| {
        let database = &*database;
        let freshness = Freshness::new(database, now_ms);
        let mut all = CountsByGateway::new();
        database.catalog().for_each_device(None, None, |outline| {
            if outline.may_be_removed && database.deaths(outline.id).is_removed(outline.reading_ms, now_ms)? {
                return Ok(());
            }
            let counts = all.entry(outline.gateway.to_owned()).or_default();
            counts.total += 1;
            counts.stale += u32::from(freshness.is_overdue(outline)?);
            Ok(())
        })?;
        Ok(all)
    })
}
