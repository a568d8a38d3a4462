//! Tracks the quota usage of all devices, in a table that stays bounded however many names appear.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::quota::{DeviceQuota, QuotaExceeded, Rates, admit};
use parking_lot::Mutex;

/// Size of the quota table at which unused entries are evicted.
///
/// The number of entries in use is bounded by the number of connections.
const SWEEP_AT: usize = 65_536;

/// One device's quota, shared by all of its connections.
pub type SharedQuota = Arc<Mutex<DeviceQuota>>;

/// The per-device quotas and the gateway-wide total quota.
#[derive(Debug)]
pub struct QuotaTable {
    started: Instant,
    total: Mutex<Option<DeviceQuota>>,
    by_name: Mutex<HashMap<Arc<str>, SharedQuota>>,
}

impl QuotaTable {
    pub fn new(total: Rates) -> Self {
        let total = total.is_limited().then(|| DeviceQuota::new(total, Duration::ZERO));
        Self { started: Instant::now(), total: Mutex::new(total), by_name: Mutex::default() }
    }

    /// Replaces the gateway-wide limit and resets its usage.
    pub fn set_total(&self, total: Rates) {
        let now = self.now();
        *self.total() = total.is_limited().then(|| DeviceQuota::new(total, now));
    }

    fn total(&self) -> parking_lot::MutexGuard<'_, Option<DeviceQuota>> {
        self.total.lock()
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the quota of `name` with its limits set to `rates`. Existing usage is kept.
    pub fn get_or_insert(&self, name: &Arc<str>, rates: Rates) -> SharedQuota {
        let now = self.now();
        let mut table = self.by_name.lock();
        if let Some(quota) = table.get(name) {
            quota.lock().set(rates, now);
            return quota.clone();
        }
        if table.len() >= SWEEP_AT {
            sweep(&mut table, now);
        }
        let quota = Arc::new(Mutex::new(DeviceQuota::new(rates, now)));
        table.insert(name.clone(), quota.clone());
        quota
    }

    /// Charges both the device's quota and the gateway-wide quota, or neither if one is exceeded.
    pub fn admit(&self, quota: &SharedQuota, events: usize, bytes: usize) -> Result<(), QuotaExceeded> {
        let mut quota = quota.lock();
        let mut total = self.total();
        admit(&mut quota, total.as_mut(), self.now(), events as u64, bytes as u64)
    }

    /// Charges `events` to the device's quota and the gateway-wide quota, even if they are used up.
    pub fn charge(&self, quota: &SharedQuota, events: usize) {
        quota.lock().charge(events as u64, self.now());
        if let Some(total) = self.total().as_mut() {
            total.charge(events as u64, self.now());
        }
    }

    /// Returns `true` if a gateway-wide quota is configured.
    pub fn has_total_limit(&self) -> bool {
        self.total().is_some()
    }
}

/// Evicts the quotas of disconnected devices whose token buckets have refilled. If the table is still full, evicts all
/// quotas that are not in use.
fn sweep(table: &mut HashMap<Arc<str>, SharedQuota>, now: Duration) {
    let is_referenced = |quota: &SharedQuota| Arc::strong_count(quota) > 1;
    table.retain(|_, m| is_referenced(m) || !m.lock().is_idle(now));
    if table.len() >= SWEEP_AT {
        table.retain(|_, m| is_referenced(m));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_quota_persists_across_reconnects() {
        let meters = QuotaTable::new(Rates::default());
        let (name, rates) = (Arc::from("a"), Rates { events: 1, bytes: 0 });
        // Use an hour's worth of quota, so the bucket cannot refill even on a slow machine.
        meters.admit(&meters.get_or_insert(&name, rates), 3600, 0).unwrap();
        assert!(meters.admit(&meters.get_or_insert(&name, rates), 1, 0).is_err());
        assert!(meters.admit(&meters.get_or_insert(&"b".into(), rates), 1, 0).is_ok());
    }

    #[test]
    fn device_quota_table_stays_bounded_by_dropping_unused_entries() {
        let meters = QuotaTable::new(Rates::default());
        let held: Vec<SharedQuota> =
            (0..100).map(|n| meters.get_or_insert(&format!("held-{n}").into(), Rates::default())).collect();
        for n in 0..SWEEP_AT * 2 {
            meters.get_or_insert(&n.to_string().into(), Rates::default());
        }
        let table = meters.by_name.lock();
        assert!(table.len() <= SWEEP_AT && table.contains_key("held-7"), "{} {}", table.len(), held.len());
    }
}
