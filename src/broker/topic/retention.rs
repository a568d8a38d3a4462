//! Decides which of a topic's oldest segments may be deleted. A segment with an entry that a subscription has not
//! acknowledged always stays.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{State, Topic};
use crate::catalog::Kind;
use crate::roles::{PROTECTED_MS, Usage};
use crate::store::Store;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::retention_clock::DataAges;

/// Time for which a segment stays without any retention. Pulsar keeps a ledger open at least this long, so clients
/// are used to reading recent messages that no subscription holds.
const GRACE: Duration = Duration::from_secs(10 * 60);

/// The reason to delete a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trim {
    /// It is beyond the retention policy. As in Pulsar, the segment that is being written stays.
    Expired,
    /// Disk space is short. Topics without a time limit keep everything, because they hold the only copy of rollouts,
    /// models and assignments.
    ForSpace,
    /// An operator empties the topic.
    Truncated,
}

impl State {
    /// Lets the segments from a clock that was ahead start to age. They would hold back all later ones.
    pub(super) fn restamp_future_segments(&mut self, ages: &DataAges) {
        for segment in self.log.segments.iter_mut().filter(|segment| ages.is_in_future(segment.stamp_ms())) {
            segment.modified_ms = u64::try_from(ages.latest_ms).unwrap_or(0);
        }
    }

    /// Returns whether the oldest segment of `topic` may be deleted. If it is not loaded, `true` means "maybe".
    pub(super) fn may_trim(&self, topic: &Topic, reason: Trim, ages: &DataAges) -> bool {
        let is_loaded = topic.loaded.initialized();
        let Some(oldest) = self.log.segments.first() else { return false };
        let end = self.log.end_of(0);
        let is_last = self.log.segments.len() == 1;
        let subscribers = self.subscriptions.values().filter(|s| s.is_durable || reason == Trim::Expired);
        if (is_last && is_loaded && end == oldest.base) || subscribers.map(|s| s.needs_from()).any(|from| from < end) {
            return false;
        }
        let retention = self.policies.retention;
        let time_ms = u64::try_from(retention.minutes).ok().map(|minutes| minutes.saturating_mul(60_000));
        let bytes = u64::try_from(retention.megabytes).ok().map(|megabytes| megabytes.saturating_mul(1 << 20));
        match reason {
            Trim::Expired if is_last && self.log.open_since_ms.is_some() => false,
            Trim::Expired if time_ms == Some(0) => ages.age(oldest.stamp_ms()) >= GRACE,
            Trim::Expired => {
                let age_ms = millis(ages.age(oldest.stamp_ms()));
                // This follows the system clock, because a jump must not suspend the size limit.
                let is_recent = topic.store.clock.unix_ms_or_zero().abs_diff(oldest.modified_ms) < PROTECTED_MS;
                // One role must not push the recent events of others over a lane's size limit. Lanes are partitioned.
                let is_protected = is_recent && topic.name.index() >= 0 && topic.store.roles.is_disk_shared();
                time_ms.is_some_and(|time_ms| age_ms >= time_ms)
                    || bytes.is_some_and(|bytes| !is_protected && self.log.bytes() - oldest.bytes >= bytes)
            }
            Trim::ForSpace => time_ms.is_some(),
            Trim::Truncated => true,
        }
    }
}

/// Returns the saved usage of the topic `id`, by ledger.
pub(super) fn restore_usage(store: &Store, id: u64) -> BTreeMap<u64, Usage> {
    let restore = |(ledger, saved): (String, BTreeMap<String, u64>)| {
        let mut usage = Usage::default();
        for (role, bytes) in &saved {
            usage.add(&store.roles.account(role), *bytes);
        }
        usage.saved = saved;
        Some((ledger.parse().ok()?, usage))
    };
    store.catalog.items(Kind::Usage, &id.to_string()).into_iter().filter_map(restore).collect()
}
