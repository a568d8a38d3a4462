//! Holds the ranges of events that a gateway reports as lost. `[pure]`

use tidegate_fleet::report::LostEvents;

/// Maximum number of loss ranges kept per run. Gateways report fewer than this.
const LOSSES_MAX: usize = 64;

/// Maximum length, in bytes, of the reason code that a gateway gives for lost events.
const REASON_BYTES_MAX: usize = 32;

/// A range of sequence numbers in which a gateway has lost events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub first: u64,
    /// Last sequence number of the range, inclusive.
    pub last: u64,
    /// Number of lost events, which can be less than the length of the range.
    pub events: u64,
    /// Short code with which the gateway explains why the events were lost.
    pub reason: Box<str>,
}

impl From<&LostEvents> for Loss {
    fn from(lost: &LostEvents) -> Self {
        Self { first: lost.first, last: lost.last, events: lost.events, reason: (*lost.reason).into() }
    }
}

/// Overlapping loss ranges, merged into one.
pub struct Region {
    pub first: u64,
    pub last: u64,
    pub events: u64,
}

/// Sorts a gateway's reported ranges of lost events by sequence number. Drops malformed ranges and any beyond
/// [`LOSSES_MAX`].
pub fn sorted(losses: impl IntoIterator<Item = Loss>) -> Vec<Loss> {
    let is_sound = |loss: &Loss| {
        0 < loss.first && loss.first <= loss.last && loss.last < u64::MAX && loss.reason.len() <= REASON_BYTES_MAX
    };
    let mut losses: Vec<Loss> = losses.into_iter().filter(is_sound).take(LOSSES_MAX).collect();
    losses.sort_by_key(|loss| (loss.first, loss.last));
    losses
}

/// Merges the overlapping ranges of the sorted `losses`.
pub fn regions(losses: &[Loss]) -> Vec<Region> {
    let mut regions: Vec<Region> = Vec::new();
    for loss in losses {
        match regions.last_mut().filter(|region| loss.first <= region.last) {
            Some(region) => {
                region.last = region.last.max(loss.last);
                region.events = region.events.saturating_add(loss.events);
            }
            None => regions.push(Region { first: loss.first, last: loss.last, events: loss.events }),
        }
    }
    regions
}

/// Returns the parts of a gap that none of the sorted `ranges` covers.
pub fn without((first, last): (u64, u64), ranges: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut next = first;
    let mut parts = Vec::new();
    for range in ranges.iter().filter(|range| range.1 >= first && range.0 <= last) {
        if range.0 > next {
            parts.push((next, range.0 - 1));
        }
        next = next.max(range.1 + 1);
    }
    if next <= last {
        parts.push((next, last));
    }
    parts
}

/// Counts lost events by reason. The counts are capped at `lost`, because some events reported as lost arrive anyway.
pub fn reasons<'l>(losses: impl Iterator<Item = &'l Loss>, lost: u64) -> Vec<(Box<str>, u64)> {
    let mut reasons: Vec<(Box<str>, u64)> = Vec::new();
    for loss in losses {
        match reasons.iter_mut().find(|(reason, _)| *reason == loss.reason) {
            Some((_, events)) => *events = events.saturating_add(loss.events),
            None => reasons.push((loss.reason.clone(), loss.events)),
        }
    }
    // Sort ascending, so that the excess is deducted from the largest count.
    reasons.sort_by_key(|(_, events)| *events);
    let mut left = lost;
    for (_, events) in &mut reasons {
        *events = (*events).min(left);
        left -= *events;
    }
    reasons.retain(|(_, events)| *events > 0);
    reasons.sort();
    reasons
}
