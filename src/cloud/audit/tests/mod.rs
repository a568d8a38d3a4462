//! Tests deduplication, snapshots and the limits of the audit.

mod restarts;
mod runs;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::stream::RUNS_MAX as RUNS_OF_STREAM_MAX;
use super::*;
use tidegate_common::testing::size;

fn arrival(partition: u32) -> EventArrival {
    EventArrival { partition, at_ms: 5, is_redelivery: false }
}

/// Reference model of the audit that keeps every sequence number.
#[derive(Default)]
struct Model {
    seen: BTreeMap<String, BTreeSet<u64>>,
    duplicates: BTreeMap<String, u64>,
    violations: BTreeMap<String, u64>,
    /// The partition of the latest event, and the highest number there.
    latest: BTreeMap<String, (u32, u64)>,
}

impl Model {
    fn observe(&mut self, stream: &str, partition: u32, seq: u64, again: bool) -> Verdict {
        if !self.seen.entry(stream.into()).or_default().insert(seq) {
            *self.duplicates.entry(stream.into()).or_default() += u64::from(!again);
            return Verdict::Duplicate;
        }
        let latest = self.latest.entry(stream.into()).or_default();
        if latest.0 == partition && seq < latest.1 {
            *self.violations.entry(stream.into()).or_default() += 1;
        } else {
            *latest = (partition, seq);
        }
        Verdict::New
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn audit_matches_an_exhaustive_reference_model(
        events in proptest::collection::vec((0u8..3, 0u32..3, 1u64..40, any::<bool>()), 0..200),
        cut in 0usize..200,
    ) {
        let mut audit = LaneAudit::default();
        let mut model = Model::default();
        for (i, (stream, partition, seq, is_redelivery)) in events.into_iter().enumerate() {
            let stream = format!("gateway{stream}.life.lane");
            let arrival = EventArrival { partition, at_ms: i as i64, is_redelivery };
            let expected = model.observe(&stream, partition, seq, is_redelivery);
            prop_assert_eq!(audit.observe(&stream, seq, arrival), expected);
            if i == cut {
                let mut bytes = Vec::new();
                audit.snapshot(&mut bytes);
                audit = LaneAudit::restore(&bytes).unwrap();
            }
        }
        for (name, summary) in audit.summaries() {
            let name = &name.replace('.', ".life.");
            let seen = &model.seen[name];
            prop_assert_eq!(summary.delivered, seen.len() as u64);
            prop_assert_eq!(summary.first, *seen.first().unwrap());
            prop_assert_eq!(summary.last, *seen.last().unwrap());
            prop_assert_eq!(summary.missing, summary.last - seen.len() as u64);
            prop_assert_eq!(summary.duplicates_removed, *model.duplicates.get(name).unwrap_or(&0));
            prop_assert_eq!(summary.order_violations, *model.violations.get(name).unwrap_or(&0));
        }
        prop_assert_eq!(audit.summaries().count(), model.seen.len());
    }

    #[test]
    fn audit_totals_are_independent_of_partition_interleaving(
        seqs in Just((1u64..80).collect::<Vec<_>>()).prop_shuffle(), partitions in 1u64..5,
    ) {
        // Any interleaving of partitions that keeps each one's order.
        let mut queues: Vec<Vec<u64>> =
            (0..partitions).map(|p| (1..80).filter(|s| s % partitions == p).rev().collect()).collect();
        let mut audit = LaneAudit::default();
        for pick in seqs {
            let p = (pick % partitions) as usize;
            if let Some(seq) = queues[p].pop() {
                prop_assert_eq!(audit.observe("a.b.c", seq, arrival(p as u32)), Verdict::New);
            }
        }
        let (_, summary) = audit.summaries().next().unwrap();
        prop_assert_eq!((summary.delivered, summary.missing, summary.order_violations), (79, 0, 0));
    }

    #[test]
    fn damaged_audit_snapshot_never_causes_a_panic(at in 0usize..80, bit in 0u8..8) {
        let mut audit = LaneAudit::default();
        for seq in [1, 2, 3, 7, 9, 10] {
            audit.observe("press.00ff.alarms", seq, arrival((seq % 2) as u32));
        }
        let mut bytes = Vec::new();
        audit.snapshot(&mut bytes);
        for cut in 0..bytes.len() {
            prop_assert!(LaneAudit::restore(&bytes[..cut]).is_err());
        }
        if let Some(byte) = bytes.get_mut(at) {
            *byte ^= 1 << bit;
            let _ = LaneAudit::restore(&bytes);
        }
    }
}

#[test]
fn audit_drops_redelivery_without_counting_a_duplicate() {
    let mut audit = LaneAudit::default();
    assert_eq!(audit.observe("a.b.c", 1, arrival(0)), Verdict::New);
    let again = EventArrival { is_redelivery: true, ..arrival(0) };
    assert_eq!(audit.observe("a.b.c", 1, again), Verdict::Duplicate);
    assert_eq!(audit.summaries().next().unwrap().1.duplicates_removed, 0);
}

/// One partition was read far ahead of another, and then the process stopped.
#[test]
fn audit_treats_redelivered_event_too_old_to_check_as_duplicate() {
    let mut audit = LaneAudit::default();
    for gap in 0..super::intervals::INTERVALS_MAX as u64 + 2 {
        audit.observe("a.1.x", 2 * gap + 1, arrival(0));
    }
    let delivered = |audit: &LaneAudit| audit.summaries().next().unwrap().1.delivered;
    let before = delivered(&audit);
    assert_eq!(audit.observe("a.1.x", 2, arrival(1)), Verdict::Unchecked);
    assert_eq!(audit.observe("a.1.x", 2, EventArrival { is_redelivery: true, ..arrival(1) }), Verdict::Duplicate);
    assert_eq!(delivered(&audit), before + 1);
}

#[test]
fn audit_lists_only_streams_changed_since_they_were_last_listed() {
    let mut audit = LaneAudit::default();
    audit.observe("a.b.c", 1, arrival(0));
    audit.observe("d.e.f", 2, arrival(0));
    assert_eq!(audit.take_changed().count(), 2);
    audit.observe("d.e.f", 4, arrival(0));
    let changed: Vec<_> =
        audit.take_changed().map(|(name, s)| (name.to_owned(), s.runs[0].missing_ranges.clone())).collect();
    assert_eq!(changed, [("d.f".to_owned(), vec![(1, 1), (3, 3)])]);
}

#[test]
fn audit_at_its_memory_limit_caps_gaps_tracked_for_each_new_stream() {
    let mut audit = LaneAudit::default();
    let leave_gaps = |audit: &mut LaneAudit, stream: &str| {
        (0..100).for_each(|n| assert_eq!(audit.observe(stream, 2 * n + 1, arrival(0)), Verdict::New));
        audit.streams.last().unwrap().runs.last().unwrap().seen.interval_count()
    };
    assert_eq!(leave_gaps(&mut audit, "good.b.c"), 100);
    // Other streams have used up the remaining intervals.
    audit.size.intervals = INTERVALS_MAX;
    for n in 0..10 {
        assert_eq!(leave_gaps(&mut audit, &format!("odd.{n}.c")), INTERVALS_FAIR);
    }
    assert_eq!(audit.size.intervals, INTERVALS_MAX + 10 * INTERVALS_FAIR);
    assert_eq!(audit.observe("good.b.c", 1, arrival(0)), Verdict::Duplicate);
}

#[test]
fn audit_limits_streams_per_gateway() {
    let runs = size(RUNS_OF_STREAM_MAX + 100, 2 * RUNS_OF_STREAM_MAX, STREAMS_MAX);
    let mut audit = LaneAudit::default();
    let unchecked = |audit: &mut LaneAudit| {
        let bad = |n: usize| format!("bad.{n}.c");
        (0..runs).filter(|n| audit.observe(&bad(*n), 2, arrival(0)) == Verdict::Unchecked).count()
    };
    assert_eq!(unchecked(&mut audit), runs - RUNS_OF_STREAM_MAX);
    let mut bytes = Vec::new();
    audit.snapshot(&mut bytes);
    audit = LaneAudit::restore(&bytes).unwrap();
    assert_eq!(audit.observe("bad.new.c", 1, arrival(0)), Verdict::Unchecked);
    for verdict in [Verdict::New, Verdict::Duplicate] {
        assert_eq!(audit.observe("good.b.c", 1, arrival(0)), verdict);
    }
}

/// Returns an audit, and the number of streams that still fit. The shorter sizes only pretend to have the others.
fn audit_with_room() -> (LaneAudit, usize) {
    let room = size(1000, 1000, STREAMS_MAX);
    (LaneAudit { open: STREAMS_MAX - room, ..LaneAudit::default() }, room)
}

#[test]
fn events_beyond_audit_stream_limit_are_stored_unchecked() {
    let (mut audit, room) = audit_with_room();
    for i in 0..room {
        audit.observe(&format!("n{i}.b.c"), 1, arrival(0));
    }
    assert_eq!(audit.observe("one.too.many", 1, arrival(0)), Verdict::Unchecked);
    assert_eq!(audit.observe("n7.b.c", 1, arrival(0)), Verdict::Duplicate);
    assert_eq!(audit.observe(&"x".repeat(STREAM_BYTES_MAX + 1), 1, arrival(0)), Verdict::Unchecked);
}

#[test]
fn audit_detects_duplicates_of_new_gateway_despite_stream_flood() {
    let (mut audit, room) = audit_with_room();
    let invent = |audit: &mut LaneAudit, streams: std::ops::Range<usize>| {
        streams.for_each(|i| assert_ne!(audit.observe(&format!("odd{i}.b.c"), 1, arrival(0)), Verdict::Duplicate));
    };
    invent(&mut audit, 0..room);
    (1..=100).for_each(|seq| assert_eq!(audit.observe("new.b.c", seq, arrival(0)), Verdict::Unchecked));
    // The flood is larger than the cache of unchecked streams.
    invent(&mut audit, room..room + size(21_000, 21_000, STREAMS_MAX));
    assert_eq!(audit.observe("new.b.c", 100, arrival(0)), Verdict::Duplicate);
    assert_eq!(audit.observe("new.b.c", 101, arrival(0)), Verdict::Unchecked);
}
