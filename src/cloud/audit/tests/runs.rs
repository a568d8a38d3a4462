//! Tests how reports, runs and operators' actions explain the events that have not arrived.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{arrival, audit_with_room};
use crate::*;
use tidegate_fleet::report::{LaneProgress, LostEvents, RunProgress};

/// Returns the report of a disk whose runs have these IDs and last numbers.
fn progress(runs: &[(&str, u64)], confirmed: u64, losses: &[(u64, u64, u64)]) -> LaneProgress {
    let run = |(at, (id, last)): (usize, &(&str, u64))| {
        let before = at.checked_sub(1).map(|at| runs[at]);
        let first = before.map_or(1, |(_, last)| last + 1);
        let after = before.map(|(id, _)| id.to_owned());
        RunProgress { id: (*id).to_owned(), first, last: *last, after, closed: false }
    };
    let loss = |&(first, last, events): &(u64, u64, u64)| LostEvents { first, last, events, reason: "full".into() };
    let runs = runs.iter().enumerate().map(run).collect();
    let losses = losses.iter().map(loss).collect();
    LaneProgress { lane: "l".into(), confirmed, runs, losses }
}

fn deliver(audit: &mut LaneAudit, run: &str, seqs: impl IntoIterator<Item = u64>) {
    seqs.into_iter().for_each(|seq| assert_eq!(audit.observe(&format!("g.{run}.l"), seq, arrival(0)), Verdict::New));
}

/// Returns the summary of the first stream, which must survive a snapshot.
pub(super) fn summary(audit: &LaneAudit) -> Summary {
    let mut bytes = Vec::new();
    audit.snapshot(&mut bytes);
    let summary = audit.summaries().next().unwrap().1;
    assert_eq!(LaneAudit::restore(&bytes).unwrap().summaries().next().unwrap().1, summary);
    summary
}

/// Returns the numbers of delivered, lost, waiting, accepted and missing events.
pub(super) fn counts(audit: &LaneAudit) -> [u64; 5] {
    let Summary { delivered, lost, waiting, accepted, missing, acknowledged, .. } = summary(audit);
    assert_eq!(acknowledged, delivered + lost + waiting + accepted + missing);
    [delivered, lost, waiting, accepted, missing]
}

#[test]
fn gateway_report_reveals_confirmed_events_missing_from_sink() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", 1..=50);
    assert!(audit.report("g", &progress(&[("a", 260)], 250, &[])));
    assert_eq!(counts(&audit), [50, 0, 10, 0, 200]);
    assert_eq!(summary(&audit).runs[0].missing_ranges, [(51, 250)]);
    assert!(!audit.report("g", &progress(&[("a", 260)], 250, &[])), "nothing new");
    deliver(&mut audit, "a", 51..=260);
    assert_eq!(counts(&audit), [260, 0, 0, 0, 0]);
}

#[test]
fn audit_counts_same_sequence_number_in_two_runs_as_distinct_events() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", 1..=250);
    audit.start("g.b.l", RunStart { first: 51, after: Some("a") });
    deliver(&mut audit, "b", 51..=300);
    assert_eq!((counts(&audit), summary(&audit).unknown_ends), ([500, 0, 0, 0, 0], 2));
}

#[test]
fn audit_counts_undelivered_end_of_run_as_missing_once_next_run_starts() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", 1..=40);
    audit.start("g.b.l", RunStart { first: 51, after: Some("a") });
    deliver(&mut audit, "b", 51..=60);
    assert_eq!((counts(&audit), &summary(&audit).runs[0].missing_ranges[..]), ([50, 0, 0, 0, 10], &[(41, 50)][..]));
}

#[test]
fn audit_counts_sequence_numbers_skipped_between_two_runs_as_missing() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", 1..=40);
    deliver(&mut audit, "b", 51..=60);
    assert_eq!(counts(&audit), [50, 0, 0, 0, 10]);
}

#[test]
fn waiting_events_become_missing_when_gateway_disk_is_overwritten() {
    for restored in [&[("a", 50)][..], &[("a", 50), ("b", 51)], &[]] {
        let mut audit = LaneAudit::default();
        deliver(&mut audit, "a", 1..=50);
        audit.report("g", &progress(&[("a", 100)], 50, &[]));
        assert_eq!(counts(&audit), [50, 0, 50, 0, 0]);
        audit.report("g", &progress(restored, 50, &[]));
        assert_eq!(counts(&audit), [50, 0, u64::from(restored.len() == 2), 0, 50]);
    }
}

#[test]
fn audit_counts_reported_losses_monotonically_and_not_as_missing() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", [1, 2, 3, 7]);
    audit.report("g", &progress(&[("a", 7)], 7, &[(3, 5, 3)]));
    assert_eq!(counts(&audit), [4, 2, 0, 0, 1], "event 3 arrived although it was evicted");
    assert_eq!(summary(&audit).runs[0].missing_ranges, [(6, 6)]);
    assert!(!audit.report("g", &progress(&[("a", 7)], 7, &[(3, 4, 2)])), "an older report that is read again");
    assert_eq!(summary(&audit).lost_reasons, [("full".into(), 2)]);
}

#[test]
fn events_that_survive_thinning_count_as_waiting_not_missing() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", (1..=19).step_by(2));
    audit.report("g", &progress(&[("a", 60), ("b", 100)], 19, &[(1, 100, 50)]));
    assert_eq!(counts(&audit), [10, 50, 40, 0, 0]);
}

#[test]
fn audit_does_not_excuse_missing_events_with_losses_reported_by_disk_clone() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", 1..=50);
    audit.report("g", &progress(&[("a", 60)], 60, &[]));
    audit.report("g", &progress(&[("a", 50), ("b", 60)], 60, &[(51, 60, 10)]));
    assert_eq!(counts(&audit), [50, 10, 0, 0, 10]);
}

#[test]
fn audit_still_finds_gaps_after_operator_accepts_gap_from_forged_sequence_number() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", (1..=10).chain([i64::MAX as u64]));
    audit.report("g", &progress(&[("a", 10)], 10, &[]));
    let gap = i64::MAX as u64 - 11;
    assert_eq!((counts(&audit)[4], audit.apply(AuditAction::Accept, |_| true)), (gap, (1, gap)));
    deliver(&mut audit, "a", 11..=15);
    assert_eq!((counts(&audit)[4], summary(&audit).order_violations), (0, 0));
    audit.report("g", &progress(&[("a", 20)], 20, &[]));
    assert_eq!((counts(&audit)[4], &summary(&audit).runs[0].missing_ranges[..]), (5, &[(16, 20)][..]));
}

#[test]
fn audit_reopens_closed_stream_on_new_event_but_not_on_repeated_report() {
    let mut audit = LaneAudit::default();
    let report = progress(&[("a", 100)], 50, &[]);
    deliver(&mut audit, "a", 1..=40);
    audit.report("g", &report);
    assert_eq!(audit.apply(AuditAction::Close, |gateway| gateway == "other"), (0, 0));
    assert_eq!(audit.apply(AuditAction::Close, |gateway| gateway == "g"), (1, 60));
    audit.report("g", &report);
    assert_eq!((summary(&audit).closed, counts(&audit)), (true, [40, 0, 0, 60, 0]));
    deliver(&mut audit, "a", [102]);
    assert_eq!((summary(&audit).closed, counts(&audit)), (false, [41, 0, 0, 60, 1]));
}

#[test]
fn streams_beyond_audit_limit_stay_unchecked_until_others_close() {
    let (mut audit, room) = audit_with_room();
    (0..room).for_each(|n| _ = audit.observe(&format!("odd{n}.a.l"), 1, arrival(0)));
    let unchecked = |audit: &LaneAudit| audit.summaries().find(|(name, _)| *name == OTHERS).map(|(_, s)| s.unchecked);
    assert!(audit.report("g", &progress(&[("a", 2)], 2, &[])));
    assert_eq!((audit.observe("g.a.l", 3, arrival(0)), unchecked(&audit)), (Verdict::Unchecked, Some(3)));
    assert_eq!(audit.apply(AuditAction::Close, |gateway| gateway.starts_with("odd")), (room as u64, 0));
    assert_eq!((audit.observe("g.a.l", 4, arrival(0)), audit.size.runs), (Verdict::New, 1));
    assert_eq!((audit.apply(AuditAction::Accept, |gateway| gateway == OTHERS), unchecked(&audit)), ((1, 3), Some(0)));
}

#[test]
fn audit_keeps_gaps_in_bounded_memory_over_years_of_restarts() {
    let mut audit = LaneAudit::default();
    for day in 0..3000_u64 {
        let run = day.to_string();
        let before = day.checked_sub(1).map(|day| day.to_string());
        audit.start(&format!("g.{run}.l"), RunStart { first: 2 * day + 1, after: before.as_deref() });
        deliver(&mut audit, &run, (2 * day + 1..=2 * day + 2).filter(|seq| *seq != 8));
    }
    assert_eq!(counts(&audit), [5999, 0, 0, 0, 1]);
    assert!(audit.size.runs <= 64, "{:?}", audit.size);
}

#[test]
fn audit_terminates_when_two_gateway_runs_name_each_other_as_predecessor() {
    let mut audit = LaneAudit::default();
    audit.start("g.a.l", RunStart { first: 5, after: Some("b") });
    audit.report("g", &progress(&[("a", 4), ("b", 9)], 0, &[(1, 2, 2)]));
    assert_eq!(summary(&audit).acknowledged, 9);
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    /// Each event of two runs arrived, was reported lost in some form, both, or neither.
    #[test]
    fn audit_counts_lost_and_missing_events_exactly_for_random_deliveries(
        fates in prop::collection::vec(0..6_u8, 2..64),
        width in 1..20_usize,
        restart in any::<prop::sample::Index>(),
    ) {
        let of = |wanted: &[u8]| -> BTreeSet<u64> {
            (1..).zip(&fates).filter(|(_, fate)| wanted.contains(fate)).map(|(seq, _)| seq).collect()
        };
        let last = fates.len() as u64;
        let restart = restart.index(fates.len() - 1) as u64 + 1;
        // 0, 1, 2: arrived. 3: lost. 4: arrived and reported lost. 5: missing.
        let came = of(&[0, 1, 2, 4]);
        let reported = of(&[3, 4]).into_iter().collect::<Vec<_>>();
        let audit = |width: usize| {
            let mut audit = LaneAudit::default();
            came.iter().for_each(|seq| deliver(&mut audit, if *seq <= restart { "a" } else { "b" }, [*seq]));
            let losses: Vec<_> =
                reported.chunks(width).map(|part| (part[0], part[part.len() - 1], part.len() as u64)).collect();
            audit.report("g", &progress(&[("a", restart), ("b", last)], last, &losses));
            summary(&audit)
        };
        let exact = audit(1);
        let merged = audit(width);
        prop_assert_eq!(exact.acknowledged, last);
        prop_assert_eq!(exact.lost, of(&[3]).len() as u64);
        prop_assert_eq!(exact.missing, of(&[5]).len() as u64);
        let listed = exact.runs.iter().flat_map(|run| &run.missing_ranges).flat_map(|(first, last)| *first..=*last);
        prop_assert_eq!(listed.collect::<BTreeSet<_>>(), of(&[5]));
        // With losses merged into counted ranges, every event is still counted exactly once.
        prop_assert_eq!(merged.acknowledged, last);
        prop_assert!(merged.lost >= exact.lost && merged.lost <= reported.len() as u64);
        prop_assert_eq!(merged.lost_reasons.iter().map(|(_, events)| events).sum::<u64>(), merged.lost);
    }
}

#[test]
fn removal_closes_only_a_complete_stream() {
    let mut audit = LaneAudit::default();
    deliver(&mut audit, "a", [1, 2]);
    audit.report("g", &progress(&[("a", 3)], 2, &[]));
    audit.apply(AuditAction::CloseIfComplete, |_| true);
    assert_eq!((summary(&audit).closed, summary(&audit).waiting), (false, 1));
    deliver(&mut audit, "a", [3]);
    audit.apply(AuditAction::CloseIfComplete, |_| true);
    assert_eq!((summary(&audit).closed, summary(&audit).accepted), (true, 0));
}

#[test]
fn lane_near_its_limit_retires_finished_runs_early() {
    let mut audit = LaneAudit { size: Size { runs: RUNS_MAX - 10, ..Size::default() }, ..LaneAudit::default() };
    for n in 1..=30 {
        let run = format!("r{n}");
        let before = format!("r{}", n - 1);
        audit.start(&format!("g.{run}.l"), RunStart { first: n, after: (n > 1).then_some(&before) });
        deliver(&mut audit, &run, [n]);
    }
    let Summary { delivered, missing, unchecked, .. } = audit.summary("g.l").unwrap();
    assert_eq!((delivered, missing, unchecked), (30, 0, 0));
}
