//! Tests that the audit stays exact through years of restarts, in bounded memory.

use super::arrival;
use super::runs::{counts, summary};
use crate::retired::RETIRED_MAX as RETIRED_OF_STREAM_MAX;
use crate::stream::{PARTIAL_RUNS_KEPT, RUNS_KEPT};
use crate::*;
use tidegate_common::testing::size;
use tidegate_fleet::report::{LaneProgress, LostEvents, RunProgress};

fn restarts() -> u64 {
    size(1_100, 5_000, 5_000)
}

/// Returns the run with this number, from 1. It has the events `2 * number - 1` and `2 * number`.
fn run(number: u64) -> RunProgress {
    let id = |number: u64| format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let after = (number > 1).then(|| id(number - 1));
    RunProgress { id: id(number), first: 2 * number - 1, last: 2 * number, after, closed: false }
}

/// Returns the report of a gateway in the run `newest`.
fn report(newest: u64, confirmed: u64, loss: Option<&LostEvents>) -> LaneProgress {
    let oldest = newest.saturating_sub(RUNS_KEPT as u64) + 1;
    let runs = (oldest..=newest).map(run).collect();
    LaneProgress { lane: "l".into(), confirmed, runs, losses: loss.into_iter().cloned().collect() }
}

fn send(audit: &mut LaneAudit, run: &RunProgress, seq: u64) -> Verdict {
    let name = format!("g.{}.l", run.id);
    audit.start(&name, RunStart { first: run.first, after: run.after.as_deref() });
    audit.observe(&name, seq, arrival(0))
}

fn deliver(audit: &mut LaneAudit, number: u64, verdict: Verdict) {
    for seq in [2 * number - 1, 2 * number] {
        assert_eq!(send(audit, &run(number), seq), verdict, "run {number}");
    }
}

/// Returns the audit as a new process reads it from the checkpoint.
fn restart(audit: &LaneAudit) -> LaneAudit {
    let mut bytes = Vec::new();
    audit.snapshot(&mut bytes);
    let restored = LaneAudit::restore(&bytes).unwrap();
    assert_eq!((&restored.streams[0].retired, restored.size), (&audit.streams[0].retired, audit.size));
    restored
}

fn delivered_runs(count: u64) -> LaneAudit {
    let mut audit = LaneAudit::default();
    (1..=count).for_each(|number| deliver(&mut audit, number, Verdict::New));
    restart(&audit)
}

#[test]
fn old_reports_that_are_read_again_change_no_count() {
    let mut audit = delivered_runs(restarts());
    for newest in (1..=restarts()).step_by(17).chain([restarts()]) {
        audit.report("g", &report(newest, 2 * newest, None));
    }
    assert_eq!(counts(&audit), [2 * restarts(), 0, 0, 0, 0]);
    let Summary { first, last, unknown_ends, unchecked, .. } = summary(&audit);
    assert_eq!([first, last, unknown_ends as u64, unchecked], [1, 2 * restarts(), restarts(), 0]);
}

#[test]
fn restored_old_image_repeats_no_event_and_loses_none() {
    let mut audit = delivered_runs(restarts());
    audit.report("g", &report(10, 0, None));
    assert_eq!(counts(&audit), [2 * restarts(), 0, 0, 0, 0]);
    (1..=10).for_each(|number| deliver(&mut audit, number, Verdict::Duplicate));
    let branch = RunProgress { id: "branch".into(), ..run(11) };
    assert_eq!([21, 22].map(|seq| send(&mut audit, &branch, seq)), [Verdict::New; 2]);
    assert_eq!(counts(&audit), [2 * restarts() + 2, 0, 0, 0, 0]);
}

#[test]
fn retired_run_that_grows_on_another_machine_is_tracked_again() {
    let mut audit = delivered_runs(100);
    assert_eq!([2, 4].map(|seq| send(&mut audit, &run(1), seq)), [Verdict::Duplicate, Verdict::New]);
    assert_eq!(counts(&audit), [201, 0, 0, 0, 1]);
}

#[test]
fn events_of_offline_runs_wait_until_they_arrive() {
    let mut audit = delivered_runs(10);
    for number in 11..=restarts() {
        if number % 499 == 11 {
            let confirmed = 2 * (number - 1);
            audit.report("g", &report(restarts(), confirmed, None));
            assert_eq!(counts(&audit), [confirmed, 0, 2 * restarts() - confirmed, 0, 0]);
        }
        deliver(&mut audit, number, Verdict::New);
    }
    audit.report("g", &report(restarts(), 2 * restarts(), None));
    assert_eq!((counts(&audit), summary(&audit).unchecked), ([2 * restarts(), 0, 0, 0, 0], 0));
}

#[test]
fn evicted_runs_that_were_never_reported_count_as_lost() {
    let mut audit = delivered_runs(9);
    send(&mut audit, &run(10), 19);
    audit.report("g", &report(10, 19, None));
    let loss = LostEvents { first: 20, last: 200, events: 181, reason: "full".into() };
    audit.report("g", &report(500, 200, Some(&loss)));
    assert_eq!(counts(&audit), [19, 181, 800, 0, 0]);
    (101..=500).for_each(|number| deliver(&mut audit, number, Verdict::New));
    audit.report("g", &report(500, 1000, Some(&loss)));
    assert_eq!(counts(&audit), [819, 181, 0, 0, 0]);
}

#[test]
fn losses_of_retired_runs_explain_no_other_gap() {
    const RUNS: u64 = 1_500;
    let mut audit = LaneAudit::default();
    let loss = LostEvents { first: 1, last: 2 * RUNS, events: RUNS, reason: "thinned".into() };
    audit.report("g", &report(RUNS, 0, Some(&loss)));
    for number in 1..RUNS {
        assert_eq!(send(&mut audit, &run(number), 2 * number), Verdict::New, "run {number}");
    }
    assert_eq!(counts(&audit), [RUNS - 1, RUNS, 1, 0, 0]);
    audit.report("g", &report(RUNS, 2 * RUNS, Some(&loss)));
    assert_eq!(counts(&restart(&audit)), [RUNS - 1, RUNS, 0, 0, 1]);
    assert!(audit.size.runs < PARTIAL_RUNS_KEPT + 3 * RUNS_KEPT, "{:?}", audit.size);
    assert_eq!(send(&mut audit, &run(1), 1), Verdict::Unchecked, "the audit cannot tell whether it has this event");
}

#[test]
fn audit_rebuilt_from_stored_events_holds_thousands_of_runs() {
    let mut audit = LaneAudit::default();
    for verdict in [Verdict::New, Verdict::Duplicate] {
        for seq in 1..=2 * restarts() {
            let name = format!("g.{}.l", run(seq.div_ceil(2)).id);
            assert_eq!(audit.observe(&name, seq, arrival(0)), verdict);
        }
    }
    assert_eq!(counts(&audit), [2 * restarts(), 0, 0, 0, 0]);
}

#[test]
fn events_of_forgotten_runs_are_unchecked_but_never_missing() {
    let runs = RETIRED_OF_STREAM_MAX as u64 + 200;
    let mut audit = delivered_runs(runs);
    assert_eq!(audit.size.retired, RETIRED_OF_STREAM_MAX);
    audit.report("g", &report(10, 20, None));
    deliver(&mut audit, 10, Verdict::Unchecked);
    assert_eq!((counts(&audit), summary(&audit).unchecked), ([2 * runs, 0, 0, 0, 0], 2));

    audit.apply(AuditAction::Accept, |_| true);
    let branch = RunProgress { id: "branch".into(), ..run(11) };
    assert_eq!(send(&mut audit, &branch, 21), Verdict::New);
}

#[test]
fn five_years_of_daily_restarts_add_little_to_a_checkpoint() {
    let size = |runs: u64| {
        let mut bytes = Vec::new();
        delivered_runs(runs).snapshot(&mut bytes);
        bytes.len()
    };
    assert!(size(1_826) < 24_000, "{} bytes", size(1_826));
}

#[test]
fn full_lane_leaves_each_stream_an_equal_share_of_retired_runs() {
    let mut audit = delivered_runs(1_000);
    for other in 1..RETIRED_MAX / 100 {
        audit.observe(&format!("other{other}.a.l"), 1, arrival(0));
    }
    audit.size.retired += RETIRED_MAX;
    deliver(&mut audit, 1_001, Verdict::New);
    assert_eq!(audit.streams[0].retired.count(), 100);
    assert_eq!(counts(&audit), [2_002, 0, 0, 0, 0]);
}
