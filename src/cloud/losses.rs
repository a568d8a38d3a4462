//! Reconciles the losses that a gateway reports for a stream with the events that did not arrive. [pure]
//!
//! A gateway evicts events that it cannot keep, including some that the broker had already stored when the link failed.
//! So an event counts as lost only if it was reported *and* did not arrive. The invariant is: acknowledged =
//! delivered + reported lost + missing.

use super::intervals::Intervals;

/// Maximum number of loss ranges kept per stream. Gateways report fewer than this.
pub const LOSSES_MAX: usize = 64;

/// Maximum length, in bytes, of the reason code that a gateway gives for lost events.
pub const REASON_BYTES_MAX: usize = 32;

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

/// Overlapping loss ranges, merged into one.
struct Region {
    first: u64,
    last: u64,
    events: u64,
}

/// The result of reconciling a stream's reported losses with its received events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reconciliation {
    /// Number of events that the gateway is known to have accepted, whether or not they arrived.
    pub acknowledged: u64,
    /// Number of events that did not arrive and were reported as lost.
    pub lost: u64,
    /// Lost events, broken down by reason.
    pub reasons: Vec<(Box<str>, u64)>,
    /// Number of events that did not arrive and that no loss report explains.
    pub missing: u64,
    /// The first few gaps in the received sequence numbers, as inclusive `(first, last)` pairs. Gaps that the gateway
    /// reported as lost are left out.
    pub missing_ranges: Vec<(u64, u64)>,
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

/// Finds the events that neither arrived nor were reported as lost by the gateway.
///
/// `seen` holds the received sequence numbers, and `losses` must be sorted. The result lists at most `ranges_max` gaps.
pub fn reconcile(seen: &Intervals, losses: &[Loss], ranges_max: usize) -> Reconciliation {
    let regions = regions(losses);
    // Events lost after the last received one were also acknowledged to their senders.
    let is_whole = |region: &&Region| region.events > region.last - region.first;
    let acknowledged = regions.iter().filter(is_whole).fold(seen.highest(), |end, region| {
        if region.first <= end.saturating_add(1) { end.max(region.last) } else { end }
    });
    // Below the floor, only the number of absent events is known, not their sequence numbers.
    let mut below = seen.absent_below_floor();
    let (mut lost, mut explained) = (0, Vec::new());
    for region in regions.iter().filter(|region| region.first <= acknowledged) {
        let last = region.last.min(acknowledged);
        let forgotten = (last.min(seen.floor()) + 1).saturating_sub(region.first).min(below);
        let absent = forgotten + seen.absent(region.first, last);
        let counts = absent.min(region.events);
        below -= forgotten.min(counts);
        lost += counts;
        if counts == absent {
            explained.push((region.first, last));
        }
    }
    let missing = acknowledged.saturating_sub(seen.count()).saturating_sub(lost);
    let gaps = seen.gaps().flat_map(|gap| without(gap, &explained));
    let missing_ranges = if missing == 0 { Vec::new() } else { gaps.take(ranges_max).collect() };
    Reconciliation { acknowledged, lost, reasons: reasons(losses, lost), missing, missing_ranges }
}

fn regions(losses: &[Loss]) -> Vec<Region> {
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
fn without((first, last): (u64, u64), ranges: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let (mut next, mut parts) = (first, Vec::new());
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
fn reasons(losses: &[Loss], lost: u64) -> Vec<(Box<str>, u64)> {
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn loss(first: u64, last: u64, events: u64, reason: &str) -> Loss {
        Loss { first, last, events, reason: reason.into() }
    }

    fn seen(sequences: impl IntoIterator<Item = u64>) -> Intervals {
        let mut seen = Intervals::default();
        sequences.into_iter().for_each(|seq| _ = seen.insert(seq));
        seen
    }

    #[test]
    fn what_was_reported_and_did_not_come_is_lost_and_the_rest_is_missing() {
        let settled = reconcile(&seen((1..=10).chain(21..=29).chain([31])), &[loss(11, 20, 10, "full")], 16);
        assert_eq!((settled.acknowledged, settled.lost, settled.missing), (31, 10, 1));
        assert_eq!((settled.missing_ranges, settled.reasons), (vec![(30, 30)], vec![("full".into(), 10)]));
    }

    #[test]
    fn an_event_that_came_although_it_was_given_up_was_delivered() {
        let settled = reconcile(&seen(1..=12), &[loss(11, 20, 10, "full")], 16);
        assert_eq!((settled.acknowledged, settled.lost, settled.missing), (20, 8, 0));
    }

    #[test]
    fn losses_at_the_end_count_and_survivors_that_are_on_their_way_are_not_missing() {
        assert_eq!(reconcile(&seen([]), &[loss(1, 7, 7, "full")], 16).acknowledged, 7);
        // Thinning left half of events 1 to 100, and ten of those arrived.
        let halves = (1..=19).step_by(2);
        let settled = reconcile(&seen(halves), &[loss(1, 100, 50, "thinned")], 16);
        assert_eq!((settled.acknowledged, settled.lost, settled.missing), (19, 9, 0));
    }

    proptest! {
        /// Each event of the stream arrived, was reported lost in some form, both, or neither.
        #[test]
        fn the_sums_agree_with_a_list_of_everything(
            fates in prop::collection::vec(0..6_u8, 1..120),
            width in 1..20_usize,
        ) {
            let of = |wanted: &[u8]| -> BTreeSet<u64> {
                (1..).zip(&fates).filter(|(_, fate)| wanted.contains(fate)).map(|(seq, _)| seq).collect()
            };
            // 0, 1, 2: arrived. 3: lost. 4: arrived and reported lost. 5: missing.
            let mut came = of(&[0, 1, 2, 4]);
            came.insert(fates.len() as u64 + 1);
            let reported = of(&[3, 4]);
            let single: Vec<Loss> = reported.iter().map(|seq| loss(*seq, *seq, 1, "full")).collect();
            let exact = reconcile(&seen(came.iter().copied()), &single, usize::MAX);
            let lost: Vec<u64> = of(&[3]).into_iter().collect();
            let missing: Vec<u64> = of(&[5]).into_iter().collect();
            prop_assert_eq!(exact.acknowledged, fates.len() as u64 + 1);
            prop_assert_eq!((exact.lost, exact.missing), (lost.len() as u64, missing.len() as u64));
            let listed: Vec<u64> = exact.missing_ranges.iter().flat_map(|(first, last)| *first..=*last).collect();
            prop_assert_eq!(listed, missing);
            // With losses merged into counted ranges, every event is still counted exactly once.
            let merged: Vec<Loss> = reported.iter().copied().collect::<Vec<_>>().chunks(width)
                .map(|part| loss(part[0], part[part.len() - 1], part.len() as u64, "thinned")).collect();
            let merged = reconcile(&seen(came.iter().copied()), &merged, 16);
            prop_assert_eq!(merged.acknowledged, came.len() as u64 + merged.lost + merged.missing);
            prop_assert!(merged.lost >= exact.lost && merged.missing <= exact.missing);
            let by_reason: u64 = merged.reasons.iter().map(|(_, events)| events).sum();
            prop_assert_eq!(by_reason, merged.lost);
        }
    }
}
