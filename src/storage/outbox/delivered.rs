//! Decides how long delivered segments stay on disk, and deletes them.
//!
//! | a delivered segment stays | for | and yields when |
//! |---|---|---|
//! | while it is *needed* | deduplication after a restart, a failover, and followers | the budget is under pressure |
//! | for `outbox.keep_delivered` | a server that has lost its events | also the file system is short of space or inodes |
//!
//! A needed segment also stays on a file system that is too full for its deletion to help.
//!
//! The lane with the most delivered bytes yields first, so that a busy lane does not cost a quiet one its events.
//!
//! A segment's age is running time since its delivery. Only a trusted clock can add the time before this start. So no
//! jump of the clock deletes anything, and nothing is written to disk for it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use super::disk_budget::DiskBudget;
use super::lane::{LaneState, OutboxLane, SegmentInfo};
use super::{Seq, maintenance, segment};
use tidegate_common::sys::clock::EARLIEST_MS;
use tidegate_common::sys::duration::signed_millis;

/// Maximum bytes of a lane's delivered segments that count as recent: deduplication and a failover need no others.
pub const RECENT_BYTES_MAX: u64 = 64 << 20;

/// The delivered segments that may be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deletable {
    Expired,
    Unneeded,
    All,
}

/// Deletes the segments that have been kept for long enough. The others no longer count for any sender or device.
pub fn remove_expired(lane: &OutboxLane) {
    let now_ms = lane.clock.running_ms();
    {
        let mut state = lane.state();
        let count = delivered(&state).count();
        for segment in state.segments.iter_mut().take(count).rev().take_while(|s| s.delivered_ms.is_none()) {
            segment.delivered_ms = Some(now_ms);
            segment.usage = Arc::default();
        }
    }
    while remove_oldest(lane, Deletable::Expired) {}
}

/// Deletes as many segments as the budget and the file system call for.
pub fn yield_space(budget: &DiskBudget, lanes: &[Arc<OutboxLane>]) {
    if lanes.iter().all(|lane| delivered(&lane.state()).next().is_none()) {
        return;
    }
    let deletable = if budget.is_crowded_out() { Deletable::Unneeded } else { Deletable::All };
    while budget.is_under_pressure() && remove_from_largest(lanes.iter(), deletable) {}
    while budget.is_disk_short() && remove_from_largest(lanes.iter(), Deletable::Unneeded) {}
}

/// Deletes one delivered segment of any of `lanes`, for a commit that lacks space. Returns `false` if there is none.
pub fn reclaim_one<'l>(lanes: impl Iterator<Item = &'l Arc<OutboxLane>> + Clone) -> bool {
    for lane in lanes.clone() {
        if maintenance::sync_frees_space(&lane.state()) {
            maintenance::sync_position(lane);
        }
    }
    remove_from_largest(lanes, Deletable::All)
}

/// Returns the start of the newest segment with a confirmed event, or of those that were filled within `span` before it.
/// Together they have at most [`RECENT_BYTES_MAX`], also without compression, because their events are sent again.
pub fn recent_start(state: &LaneState, span: Duration) -> Seq {
    let mut confirmed = state.segments.iter().rev().skip_while(|segment| segment.first > state.cursor.confirmed());
    let Some(newest) = confirmed.next() else { return state.oldest() };
    let mut start = newest.first;
    let size = |segment: &SegmentInfo| segment.disk.max(segment.summary.payload);
    let mut bytes = size(newest);
    for segment in confirmed {
        bytes += size(segment);
        let age_ms = newest.summary.newest_ms.saturating_sub(segment.summary.newest_ms);
        if bytes > RECENT_BYTES_MAX || age_ms >= signed_millis(span) {
            break;
        }
        start = segment.first;
    }
    start
}

/// Returns the full segments whose confirmation is on disk, oldest first.
fn delivered(state: &LaneState) -> impl Iterator<Item = &SegmentInfo> {
    let full = state.segments.len().saturating_sub(usize::from(state.active));
    state.segments.iter().take(full).take_while(|segment| segment.summary.last <= state.cursor.synced())
}

fn delivered_bytes(state: &LaneState) -> u64 {
    delivered(state).map(|segment| segment.disk).sum()
}

fn remove_from_largest<'l>(lanes: impl Iterator<Item = &'l Arc<OutboxLane>>, deletable: Deletable) -> bool {
    let mut lanes = Vec::from_iter(lanes);
    lanes.sort_by_cached_key(|lane| Reverse(delivered_bytes(&lane.state())));
    lanes.into_iter().any(|lane| remove_oldest(lane, deletable))
}

/// Deletes the oldest segment that is `deletable`, and that the file system lets go. Returns whether there was one.
fn remove_oldest(lane: &OutboxLane, deletable: Deletable) -> bool {
    let _alone = lane.removal_lock.lock();
    let next = || pop_oldest(lane, &mut lane.state(), deletable);
    let mut stuck = Vec::new();
    let mut has_removed = false;
    while !has_removed && let Some(segment) = next() {
        lane.close(segment.first);
        let dir = lane.segment_dir(segment.first);
        has_removed = segment::remove(&dir);
        if has_removed {
            lane.budget.release(segment.disk);
            lane.state().stuck.remove(&segment.first);
        } else {
            // Log only the first failure for each segment.
            if lane.state().stuck.insert(segment.first) {
                tracing::warn!(dir = %dir.display(), "cannot remove a fully delivered outbox segment; retrying");
            }
            stuck.push(segment);
        }
    }
    // Keep the segments that could not be removed, for example on a read-only file system. They still use space, and
    // the next pass retries.
    let mut state = lane.state();
    stuck.into_iter().rev().for_each(|segment| state.segments.push_front(segment));
    has_removed
}

fn pop_oldest(lane: &OutboxLane, state: &mut LaneState, deletable: Deletable) -> Option<SegmentInfo> {
    let oldest = delivered(state).next()?;
    let stays = match deletable {
        Deletable::Expired => !has_expired(lane, state, oldest) || is_needed(lane, state, oldest),
        Deletable::Unneeded => is_needed(lane, state, oldest),
        Deletable::All => false,
    };
    if stays { None } else { state.segments.pop_front() }
}

fn is_needed(lane: &OutboxLane, state: &LaneState, oldest: &SegmentInfo) -> bool {
    let in_window = oldest.summary.named && oldest.newest.elapsed() < lane.settings.window;
    // The newest segment outlasts a restart, because a broker that was restored meanwhile may need it again.
    let is_newest = state.segments.len() == 1;
    let is_recent = in_window || is_newest || state.redelivery.needs(oldest.summary.last);
    (is_recent && delivered_bytes(state) <= RECENT_BYTES_MAX)
        || lane.settings.followers.needs(&lane.name, oldest.summary.last)
}

fn has_expired(lane: &OutboxLane, state: &LaneState, segment: &SegmentInfo) -> bool {
    let keep_ms = signed_millis(lane.settings.keep_delivered);
    if segment.delivered_ms.map_or(0, |at_ms| lane.clock.running_ms() - at_ms) >= keep_ms {
        return true;
    }
    // The time of a delivery before this start is not known, so the last event's arrival stands in for it.
    let accepted_ms = segment.summary.newest_ms;
    let is_old = |now_ms: i64| now_ms.saturating_sub(accepted_ms) >= keep_ms;
    segment.summary.last <= state.confirmed_at_start
        && accepted_ms >= EARLIEST_MS
        && is_old(lane.clock.unix_ms())
        && lane.clock.trusted_ms().is_some_and(is_old)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::cursor::Cursor;
    use super::super::loss_log::LossLog;
    use super::super::metadata::SegmentSummary;
    use super::super::testing::HungLane;
    use super::*;

    #[test]
    fn packing_does_not_increase_the_events_that_a_failover_resends() {
        let payload = RECENT_BYTES_MAX / 8;
        for disk in [payload, payload / 5] {
            let segments = (1..=50).map(|seq| SegmentInfo {
                first: seq,
                summary: SegmentSummary { last: seq, payload, ..SegmentSummary::default() },
                disk,
                sealed: true,
                version: 0,
                newest: Instant::now(),
                delivered_ms: None,
                usage: Arc::default(),
            });
            let state = LaneState::new(segments.collect(), 50, Cursor::at(50), LossLog::default());
            assert_eq!(recent_start(&state, Duration::MAX), 43, "segments of {disk} bytes");
        }
    }

    /// After a power failure only the cursor on disk counts, and missing events after it would be reported as lost.
    #[test]
    fn drained_segment_is_deleted_only_after_cursor_is_synced() {
        let lane = HungLane::new("a").writer().lane;
        let summary = SegmentSummary { last: 9, ..SegmentSummary::default() };
        let newest = Instant::now();
        let usage = Arc::default();
        let segment =
            SegmentInfo { first: 1, summary, disk: 1, sealed: true, version: 0, newest, delivered_ms: None, usage };
        let mut state = LaneState::new([segment].into(), 9, Cursor::default(), LossLog::default());
        state.cursor.raise(9, 9);
        assert!(pop_oldest(&lane, &mut state, Deletable::All).is_none(), "space is short, and yet");
        state.cursor.mark_synced(9);
        assert!(pop_oldest(&lane, &mut state, Deletable::All).is_some());
    }
}
