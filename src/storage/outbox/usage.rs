//! Estimates disk usage per sender and per device. Sender usage limits appends, and device usage guides
//! eviction. `[pure]`
//!
//! A sender is an identity, the address of an anonymous client, or a bridge. Inventing device names does not create
//! more senders. A device is an event's key. Only the device is stored with the event.
//!
//! One event per few thousand bytes is sampled and charged for all of those bytes. The other events cost only a
//! subtraction. A segment therefore tracks at most a few hundred names, and once it is full, only those with a
//! significant share.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use tidegate_common::sys::fair_share::FairShare;
use tidegate_common::sys::per_sender::PerSender;
use tidegate_common::sys::text;

/// Number of events sampled per full segment to estimate the disk usage of each sender and device.
const SAMPLES: u64 = 256;

/// Maximum number of senders and devices whose disk usage is tracked in the active segment.
///
/// With compression, a segment can hold more sampled events than this.
const NAMES_MAX: usize = 256;

/// The fair-share rule for disk space: one sender may use at most seven times the space that is still free.
const SHARE: FairShare = FairShare(7);

/// Senders and devices that use less than 1/16 of a full segment are dropped from its disk usage statistics.
///
/// At most 16 remain.
const PART_MIN: u64 = 16;

/// Maximum length in bytes of a sender or device name in the disk usage statistics, so that a segment's summary fits
/// into one page.
const NAME_BYTES_MAX: usize = 64;

/// Truncates a sender or device name to [`NAME_BYTES_MAX`] bytes, at a character boundary.
pub fn truncate_name(name: &str) -> &str {
    text::truncate(name, NAME_BYTES_MAX)
}

/// Pairs of a sender or device name and its bytes on disk.
pub type BytesByName = Vec<(Box<str>, u64)>;

/// Returns how many bytes must be freed before a sender with the given usage may append again, if `free` bytes are
/// left.
pub fn missing(used: u64, free: u64) -> u64 {
    SHARE.min_free(used).saturating_sub(free)
}

/// Samples events at regular byte intervals, to estimate the disk usage per sender and device without decoding every
/// event.
#[derive(Debug)]
pub struct Sampler {
    every: u64,
    /// Bytes remaining until the next sample.
    before: u64,
}

impl Sampler {
    /// Creates a sampler for segments of `segment_bytes` bytes.
    pub fn new(segment_bytes: u64) -> Self {
        let every = (segment_bytes / SAMPLES).max(1);
        Self { every, before: every / 2 }
    }

    /// Creates a sampler with a higher sampling rate, for a segment from which events were evicted. It always samples
    /// the first event, which may be the only one left.
    pub fn for_remainder(segment_bytes: u64) -> Self {
        Self { every: (segment_bytes / SAMPLES / PART_MIN).max(1), before: 0 }
    }

    /// Processes an event of `bytes` bytes. Returns 0 if the event is not sampled, and otherwise the disk usage to
    /// attribute to its sender and device.
    pub fn advance(&mut self, bytes: u64) -> u64 {
        let Some(beyond) = bytes.checked_sub(self.before + 1) else {
            self.before -= bytes;
            return 0;
        };
        self.before = self.every - 1 - beyond % self.every;
        (beyond / self.every + 1) * self.every
    }
}

#[derive(Debug, Default)]
pub struct LaneUsage {
    senders: PerSender<AtomicU64>,
    devices: PerSender<AtomicU64>,
}

impl LaneUsage {
    /// Returns the estimated bytes on disk of the events from `sender`.
    pub fn used_by(&self, sender: &str) -> u64 {
        self.senders.get(truncate_name(sender)).map_or(0, |used| used.load(Ordering::Relaxed))
    }

    /// Returns the devices that use at least half as much disk space as the heaviest user. If usage is evenly spread,
    /// that is every device.
    pub fn largest_devices(&self) -> HashSet<Box<str>> {
        let max = self.devices.fold(0, |most, _, used| used.load(Ordering::Relaxed).max(most));
        self.devices.fold(HashSet::new(), |mut largest, device, used| {
            if max > 0 && used.load(Ordering::Relaxed) >= max.div_ceil(2) {
                largest.insert(device.into());
            }
            largest
        })
    }

    /// Returns the `count` devices with the highest disk usage, largest first.
    ///
    /// The estimates are scaled down if those of all devices exceed `disk_bytes`, the size of the lane.
    pub fn top_devices(&self, count: usize, disk_bytes: u64) -> BytesByName {
        let all = self.devices.fold(0_u64, |sum, _, used| sum.saturating_add(used.load(Ordering::Relaxed)));
        let scale = (disk_bytes as f64 / all.max(1) as f64).min(1.0);
        self.devices.fold(BytesByName::new(), |mut top, device, used| {
            let used = (used.load(Ordering::Relaxed) as f64 * scale) as u64;
            let at = top.partition_point(|(_, other)| *other >= used);
            if at < count && used > 0 {
                top.insert(at, (device.into(), used));
                top.truncate(count);
            }
            top
        })
    }
}

/// A segment's disk usage per sender and device, as stored in its summary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageSummary {
    pub senders: BytesByName,
    pub devices: BytesByName,
}

impl UsageSummary {
    pub fn is_empty(&self) -> bool {
        self.senders.is_empty() && self.devices.is_empty()
    }

    /// Multiplies the byte counts by `part / whole`.
    #[must_use]
    pub fn scaled_by(mut self, part: u64, whole: u64) -> Self {
        for (_, bytes) in self.senders.iter_mut().chain(&mut self.devices) {
            *bytes = bytes.saturating_mul(part) / whole.max(1);
        }
        self
    }

    /// Scales the byte counts proportionally to a segment size of `disk` bytes.
    #[must_use]
    pub fn scaled_to(self, disk: u64) -> Self {
        let scaled = |sums: BytesByName| {
            let all: u64 = sums.iter().map(|(_, bytes)| bytes).sum();
            let part = |bytes: u64| u64::try_from(u128::from(disk) * u128::from(bytes) / u128::from(all.max(1)));
            sums.into_iter().map(|(name, bytes)| (name, part(bytes).unwrap_or(disk))).collect()
        };
        Self { senders: scaled(self.senders), devices: scaled(self.devices) }
    }
}

/// The disk usage per sender and device in one segment. It counts toward the lane's totals until this value is dropped.
#[derive(Debug, Default)]
pub struct SegmentUsage(Mutex<UsageEntries>);

#[derive(Debug, Default)]
struct UsageEntries {
    senders: Vec<UsageEntry>,
    devices: Vec<UsageEntry>,
}

#[derive(Debug)]
struct UsageEntry {
    name: Box<str>,
    bytes: u64,
    /// Disk space that this device or sender uses in the whole lane, in bytes.
    total: Arc<AtomicU64>,
}

impl Drop for UsageEntry {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl SegmentUsage {
    /// Rebuilds a segment's disk usage statistics from its saved summary, and adds them to the lane's totals.
    pub fn restore(lane_usage: &LaneUsage, holdings: UsageSummary) -> Self {
        let usage = Self::default();
        {
            let mut parts = usage.parts();
            holdings
                .senders
                .iter()
                .for_each(|(name, bytes)| add(&mut parts.senders, &lane_usage.senders, name, *bytes));
            holdings
                .devices
                .iter()
                .for_each(|(name, bytes)| add(&mut parts.devices, &lane_usage.devices, name, *bytes));
        }
        usage
    }

    /// Adds `bytes` to the disk usage of `device` and of `sender`. Events that the gateway itself created have no
    /// sender.
    pub fn charge(&self, lane_usage: &LaneUsage, sender: Option<&str>, device: &str, bytes: u64) {
        let mut parts = self.parts();
        if let Some(sender) = sender {
            add(&mut parts.senders, &lane_usage.senders, sender, bytes);
        }
        add(&mut parts.devices, &lane_usage.devices, device, bytes);
    }

    /// Stops tracking senders and devices with an insignificant share of the full segment.
    pub fn forget_small(&self) {
        let mut parts = self.parts();
        let all: u64 = parts.devices.iter().map(|part| part.bytes).sum();
        parts.senders.retain(|part| part.bytes >= all / PART_MIN);
        parts.devices.retain(|part| part.bytes >= all / PART_MIN);
    }

    /// Clears this segment's per-device disk usage statistics.
    ///
    /// This stops eviction from targeting individual devices in the segment, when doing so would free no space.
    pub fn forget_devices(&self) {
        self.parts().devices.clear();
    }

    pub fn summary(&self) -> UsageSummary {
        let parts = self.parts();
        let sums = |parts: &[UsageEntry]| parts.iter().map(|part| (part.name.clone(), part.bytes)).collect();
        UsageSummary { senders: sums(&parts.senders), devices: sums(&parts.devices) }
    }

    /// Returns the bytes that `devices` use in this segment.
    pub fn bytes_of(&self, devices: &HashSet<Box<str>>) -> u64 {
        self.parts().devices.iter().filter(|part| devices.contains(&part.name)).map(|part| part.bytes).sum()
    }

    fn parts(&self) -> MutexGuard<'_, UsageEntries> {
        self.0.lock()
    }
}

fn add(parts: &mut Vec<UsageEntry>, lane_usage: &PerSender<AtomicU64>, name: &str, bytes: u64) {
    let name = truncate_name(name);
    if !parts.iter().any(|part| *part.name == *name) && parts.len() < NAMES_MAX {
        parts.push(UsageEntry { name: name.into(), bytes: 0, total: lane_usage.of(name, AtomicU64::default) });
    }
    if let Some(part) = parts.iter_mut().find(|part| *part.name == *name) {
        part.bytes += bytes;
        part.total.fetch_add(bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(of: &[(&str, u64)]) -> BytesByName {
        of.iter().map(|(name, bytes)| ((*name).into(), *bytes)).collect()
    }

    fn names(of: &[&str]) -> HashSet<Box<str>> {
        of.iter().map(|name| (*name).into()).collect()
    }

    #[test]
    fn sampled_outbox_disk_usage_stays_close_to_actual_bytes_written() {
        for bytes in [1, 7, 100, 4_000, 1_000_000] {
            let mut sampler = Sampler::new(1 << 20);
            let events = (50_000_000 / bytes).min(1_000_000);
            let charged: u64 = (0..events).map(|_| sampler.advance(bytes)).sum();
            assert!(charged.abs_diff(events * bytes) <= 4096, "{charged} for {events} events of {bytes}");
        }
        assert!(Sampler::for_remainder(1 << 20).advance(1) > 0, "the first counts, for it may be the only one");
    }

    #[test]
    fn sender_usage_is_released_when_its_segment_is_deleted() {
        let holders = LaneUsage::default();
        let [first, second] = [SegmentUsage::default(), SegmentUsage::default()];
        first.charge(&holders, Some("collector"), "a", 100);
        first.charge(&holders, Some("collector"), "b", 40);
        second.charge(&holders, None, "b", 30);
        assert_eq!(holders.used_by("collector"), 140);
        assert_eq!(holders.top_devices(1, 170), sums(&[("a", 100)]));
        assert_eq!(holders.top_devices(2, 85), sums(&[("a", 50), ("b", 35)]), "no more than the lane has");
        assert_eq!(holders.largest_devices(), names(&["a", "b"]));
        let again = SegmentUsage::restore(&holders, first.summary().scaled_to(14));
        assert_eq!((holders.used_by("collector"), again.bytes_of(&names(&["a"]))), (154, 10));
        drop(first);
        drop(again);
        assert_eq!((holders.used_by("collector"), holders.top_devices(3, 170)), (0, sums(&[("b", 30)])));
    }

    #[test]
    fn outbox_segment_tracks_disk_usage_for_a_bounded_number_of_devices() {
        let (holders, held) = (LaneUsage::default(), SegmentUsage::default());
        (0..1000).for_each(|n| held.charge(&holders, Some("collector"), &n.to_string(), 1));
        held.charge(&holders, Some("collector"), "0", 1000);
        assert_eq!(held.summary().devices.len(), NAMES_MAX);
        held.forget_small();
        assert_eq!(held.summary().devices, sums(&[("0", 1001)]));
    }

    #[test]
    fn outbox_disk_usage_accounting_truncates_long_sender_and_device_names() {
        let (holders, held, long) = (LaneUsage::default(), SegmentUsage::default(), "ä".repeat(100));
        held.charge(&holders, Some(&long), &long, 7);
        assert_eq!((holders.used_by(&long), truncate_name(&long).len(), truncate_name("press-7")), (7, 64, "press-7"));
        assert!(holders.largest_devices().contains(truncate_name(&long)));
    }

    #[test]
    fn single_sender_may_use_seven_eighths_of_the_outbox() {
        assert_eq!((missing(700, 100), missing(701, 100), missing(0, 0)), (0, 1, 0));
    }
}
