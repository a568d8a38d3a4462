//! Tracks which devices have sent events since startup, how many and when, so that operators can check that a device
//! gets through. It also keeps what their events have shown about their clocks.
//!
//! Every event is recorded here, at the cost of one hash table lookup behind one of [`SHARDS`] locks. Memory is
//! bounded: beyond [`DEVICES_MAX`] names, the devices that have been silent longest are evicted.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::device_times::{DeviceTimes, sent_time};
use tidegate_common::event::Event;

/// Number of shards in the device table. Each has its own lock, to reduce contention.
const SHARDS: usize = 16;

/// Maximum number of devices whose activity is tracked. With short names, a full table uses about 1 MB.
pub const DEVICES_MAX: usize = 4096;

/// Maximum length of a tracked device name, in bytes. Longer names are usually URLs and would use too much memory.
const NAME_BYTES_MAX: usize = 256;

/// Event count and last-seen time of each device. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DeviceActivity(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    started: Instant,
    shards: [Mutex<HashMap<Box<str>, Entry>>; SHARDS],
    is_truncated: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    events: u64,
    last: Duration,
    times: DeviceTimes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// The subject of the device's events, or their source if they have no subject.
    pub name: String,
    /// Number of events since startup, including rejected ones.
    pub events: u64,
    pub ago: Duration,
}

impl Default for DeviceActivity {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| Mutex::default());
        Self(Arc::new(Inner { started: Instant::now(), shards, is_truncated: AtomicBool::new(false) }))
    }
}

impl DeviceActivity {
    pub fn record(&self, name: &str) {
        if name.len() > NAME_BYTES_MAX {
            return self.0.is_truncated.store(true, Ordering::Relaxed);
        }
        let last = self.0.started.elapsed();
        let mut shard = self.lock(shard_of(name));
        if let Some(entry) = shard.get_mut(name) {
            entry.events += 1;
            entry.last = last;
            return;
        }
        if shard.len() >= DEVICES_MAX / SHARDS {
            evict_oldest_quarter(&mut shard);
            self.0.is_truncated.store(true, Ordering::Relaxed);
        }
        shard.insert(name.into(), Entry { events: 1, last, times: DeviceTimes::default() });
    }

    /// Gives a recorded event the time in its data, if it has none of its own.
    pub(crate) fn date(&self, event: &mut Event, has_time_field: bool) {
        let Some(sent) = sent_time(event, has_time_field) else { return };
        let time = match self.lock(shard_of(event.key())).get_mut(event.key()) {
            Some(entry) => {
                entry.times.date(sent, event.time, i64::try_from(entry.last.as_millis()).unwrap_or(i64::MAX))
            }
            None => DeviceTimes::default().date(sent, event.time, 0),
        };
        if let Some(time) = time {
            event.time = time;
            event.time_is_ours = false;
        }
    }

    /// Returns all tracked devices, sorted by name.
    pub fn all(&self) -> Vec<Device> {
        let now = self.0.started.elapsed();
        let mut all = Vec::new();
        for index in 0..SHARDS {
            all.extend(self.lock(index).iter().map(|(name, entry)| Device {
                name: name.to_string(),
                events: entry.events,
                ago: now.saturating_sub(entry.last),
            }));
        }
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// Returns `true` if a device was evicted or skipped, so that the list is incomplete.
    pub fn is_truncated(&self) -> bool {
        self.0.is_truncated.load(Ordering::Relaxed)
    }

    fn lock(&self, index: usize) -> MutexGuard<'_, HashMap<Box<str>, Entry>> {
        self.0.shards[index % SHARDS].lock()
    }
}

/// Picks a shard from the name's length and last four bytes.
///
/// Device names at one site usually differ at the end (press-1, press-2).
fn shard_of(name: &str) -> usize {
    name.bytes().rev().take(4).fold(name.len(), |sum, byte| sum.wrapping_mul(31).wrapping_add(usize::from(byte)))
}

/// Evicts the least recently seen quarter of a shard. Evicting in bulk amortizes the cost if a client floods the table
/// with new names.
fn evict_oldest_quarter(shard: &mut HashMap<Box<str>, Entry>) {
    let mut ages: Vec<Duration> = shard.values().map(|entry| entry.last).collect();
    let quarter = ages.len() / 4;
    let (_, oldest, _) = ages.select_nth_unstable(quarter);
    let oldest = *oldest;
    shard.retain(|_, entry| entry.last > oldest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_activity_is_counted_per_device_name() {
        let heard = DeviceActivity::default();
        for name in ["press-2", "press-1", "press-2"] {
            heard.clone().record(name);
        }
        let all = heard.all();
        let counts: Vec<_> = all.iter().map(|device| (device.name.as_str(), device.events)).collect();
        assert_eq!(counts, [("press-1", 1), ("press-2", 2)]);
        assert!(all.iter().all(|device| device.ago < Duration::from_secs(60)));
        assert!(!heard.is_truncated());
    }

    #[test]
    fn full_list_of_recently_seen_devices_drops_the_oldest_names() {
        let heard = DeviceActivity::default();
        (0..3 * DEVICES_MAX).for_each(|n| heard.record(&format!("device-{n}")));
        heard.record(&"x".repeat(NAME_BYTES_MAX + 1));
        let all = heard.all();
        assert!(all.len() <= DEVICES_MAX, "{}", all.len());
        let newest = format!("device-{}", 3 * DEVICES_MAX - 1);
        assert!(all.iter().any(|device| device.name == newest), "the newest is there");
        assert!(!all.iter().any(|device| device.name == "device-0"), "the oldest is not");
        assert!(heard.is_truncated());
    }
}
