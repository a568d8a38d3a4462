//! Deletes a topic's oldest segments. A segment with an entry that a subscription has not acknowledged always stays.

use std::io;
use std::sync::Arc;

use super::{State, Topic};
use crate::refusal::Refusal;
use crate::roles::PROTECTED_MS;
use crate::store::lock;
use tidegate_common::sys::files;

/// Age at which a segment is closed if retention has a time limit, so that old entries can expire (Pulsar's default).
const OPEN_MS_MAX: u64 = 4 * 3600 * 1000;

/// Time for which a segment stays without any retention. Pulsar keeps a ledger open at least this long, so clients
/// are used to reading recent messages that no subscription holds.
const GRACE_MS: u64 = 10 * 60 * 1000;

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
    /// Returns whether the oldest segment of `topic` may be deleted. If it is not loaded, `true` means "maybe".
    fn may_trim(&self, topic: &Topic, why: Trim, now_ms: u64) -> bool {
        let is_loaded = topic.loaded.initialized();
        let Some(oldest) = self.log.segments.first() else { return false };
        let (end, is_last) = (self.log.end_of(0), self.log.segments.len() == 1);
        let subscribers = self.subscriptions.values().filter(|s| s.is_durable || why == Trim::Expired);
        if (is_last && is_loaded && end == oldest.base) || subscribers.map(|s| s.needs_from()).any(|from| from < end) {
            return false;
        }
        let retention = self.policies.retention;
        let time_ms = u64::try_from(retention.minutes).ok().map(|minutes| minutes.saturating_mul(60_000));
        let bytes = u64::try_from(retention.megabytes).ok().map(|megabytes| megabytes.saturating_mul(1 << 20));
        match why {
            Trim::Expired if is_last && self.log.open_since_ms.is_some() => false,
            Trim::Expired if time_ms == Some(0) => now_ms.saturating_sub(oldest.modified_ms) >= GRACE_MS,
            Trim::Expired => {
                let age_ms = now_ms.saturating_sub(oldest.modified_ms);
                // One role must not push the recent events of others over a lane's size limit. Lanes are partitioned.
                let is_protected =
                    age_ms < PROTECTED_MS && topic.name.index() >= 0 && topic.store.roles.is_disk_shared();
                time_ms.is_some_and(|time_ms| age_ms >= time_ms)
                    || bytes.is_some_and(|bytes| !is_protected && self.log.bytes() - oldest.bytes >= bytes)
            }
            Trim::ForSpace => time_ms.is_some(),
            Trim::Truncated => true,
        }
    }
}

impl Topic {
    /// Returns the time of the last write to the oldest segment, if that segment may be deleted.
    pub fn trimmable(&self, why: Trim) -> Option<u64> {
        let (state, now_ms) = (&mut *self.lock(), self.store.clock.unix_ms_or_zero());
        if state.policies.retention.minutes >= 0 {
            state.log.open_since_ms.take_if(|since_ms| now_ms.saturating_sub(*since_ms) > OPEN_MS_MAX);
        }
        let oldest = state.log.segments.first()?;
        state.may_trim(self, why, now_ms).then_some(oldest.modified_ms)
    }

    /// Deletes the oldest segment if that is allowed, and returns whether it did.
    pub async fn trim(self: &Arc<Self>, why: Trim) -> Result<bool, Refusal> {
        if self.trimmable(why).is_none() {
            return Ok(false);
        }
        self.load().await?;
        let topic = self.clone();
        self.store.writers.run(move || topic.delete_oldest(why)).await.map_err(|e| self.store.disk_error("delete", &e))
    }

    fn delete_oldest(self: &Arc<Self>, why: Trim) -> io::Result<bool> {
        let now_ms = self.store.clock.unix_ms_or_zero();
        let holds_snapshot = |state: &State| state.log.segments[0].ledger >= state.log.snapshot_ledger;
        let mut state = self.lock();
        // First save the deduplication state and the highest ledger ID in a newer segment.
        let needs_snapshot = state.may_trim(self, why, now_ms) && holds_snapshot(&state);
        state.needs_snapshot |= needs_snapshot;
        drop(state);
        if needs_snapshot {
            self.commit();
        }
        let _files = lock(&self.files);
        let mut state = self.lock();
        if !state.may_trim(self, why, now_ms) || holds_snapshot(&state) {
            return Ok(false);
        }
        let oldest = state.log.segments.remove(0);
        drop(state);
        files::remove_if_exists(&oldest.path())?;
        self.store.space.count(-oldest.bytes.cast_signed());
        Ok(true)
    }

    /// Deletes all files of a deleted topic. Blocks.
    pub fn purge(&self) -> io::Result<()> {
        let _files = lock(&self.files);
        let next = || self.lock().log.segments.last().cloned();
        while let Some(segment) = next() {
            files::remove_if_exists(&segment.path())?;
            self.lock().log.segments.pop();
            self.store.space.count(-segment.bytes.cast_signed());
        }
        files::sync_dir(&self.store.dir)
    }
}
