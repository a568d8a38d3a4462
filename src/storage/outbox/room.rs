//! Measures how close the outbox is to rejecting or evicting events.

use std::sync::Arc;

use super::disk_budget::DiskBudget;
use super::lane::OutboxLane;

/// Share of the outbox's capacity below which it is nearly full.
const RATIO_MIN: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Room {
    /// The fraction of the outbox's capacity that is left for new events, or that of a lane's `max_bytes` if it is
    /// less.
    ///
    /// The capacity is `outbox.max_bytes`, or what the file system allows if that is less.
    pub ratio: f64,
    pub is_disk_nearly_full: bool,
    /// The number of free inodes, if they are nearly exhausted.
    pub last_inodes: Option<u64>,
    /// The bytes that are left for new events, apart from the lanes' own limits.
    left_bytes: u64,
}

/// The largest append that a lane has lately refused for lack of space, although its sender was within its share.
#[derive(Clone, Debug)]
pub struct RefusedAppend {
    pub reason: String,
    pub bytes: u64,
}

impl Room {
    /// Measures the room. Delivered events count as free space, because they yield to new ones.
    pub(super) fn measure(budget: &DiskBudget, lanes: &[Arc<OutboxLane>]) -> Self {
        let mut all_delivered = 0;
        let mut lane_ratio = 1.0_f64;
        for lane in lanes {
            let (used, delivered) = used_and_delivered_bytes(lane);
            all_delivered += delivered;
            if let Some(max) = lane.bytes_max() {
                lane_ratio = lane_ratio.min(max.saturating_sub(used - delivered) as f64 / max as f64);
            }
        }
        Self {
            ratio: budget.free_ratio(all_delivered).min(lane_ratio),
            is_disk_nearly_full: budget.is_disk_nearly_full(all_delivered),
            last_inodes: budget.inodes().filter(|inodes| inodes.are_nearly_exhausted()).map(|inodes| inodes.free),
            left_bytes: budget.left_without(all_delivered),
        }
    }

    pub fn is_nearly_full(&self) -> bool {
        self.ratio < RATIO_MIN
    }

    /// Forgets each [`RefusedAppend`] that would now fit twice, which also leaves its sender a share. One that does not
    /// fit into an outbox with plenty of room is too large, and says nothing about the outbox.
    pub(super) fn end_refusals(&self, lanes: &[Arc<OutboxLane>]) {
        for lane in lanes {
            let Some(bytes) = lane.state().refused_sender.as_ref().map(|refused| refused.bytes) else { continue };
            let (used, delivered) = used_and_delivered_bytes(lane);
            let lane_left = lane.bytes_max().map_or(u64::MAX, |max| max.saturating_sub(used - delivered));
            if !self.is_nearly_full() || self.left_bytes.min(lane_left) >= 2 * bytes {
                lane.state().refused_sender = None;
            }
        }
    }
}

/// Returns the disk space of all the lane's segments, and that of the segments that could be deleted now.
fn used_and_delivered_bytes(lane: &OutboxLane) -> (u64, u64) {
    let state = lane.state();
    let full = state.segments.iter().take(state.segments.len().saturating_sub(usize::from(state.active)));
    let delivered = full.filter(|s| s.summary.last <= state.cursor.confirmed() && !state.stuck.contains(&s.first));
    (state.segments.iter().map(|s| s.disk).sum(), delivered.map(|s| s.disk).sum())
}
