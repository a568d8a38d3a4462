//! Tests individual rollout scenarios.

use std::assert_matches;

use super::world::{gateway, rollout, target};
use crate::state::rollout::{
    ACTIVE_MAX, Audience, Author, BATCH_MAX, DRAFT_MS_MAX, DRAFTS_MAX, Event, EventKind, EventRejection,
    GatewayVerdict, OnFailure, PlanError, Progress, ROLLBACKS_MAX, ROLLOUTS_MAX, RolloutPlan, Rollouts, Stage, Verdict,
    Wave,
};

const MINUTE: u64 = 60_000;

fn at(now: u64, state: &mut Rollouts, by: Author, what: EventKind) -> Result<usize, EventRejection> {
    state.apply(&Event { at_ms: now, by, what, based_on: None }).map(|changed| changed.len())
}

fn operator(state: &mut Rollouts, what: EventKind) -> Result<usize, EventRejection> {
    at(0, state, Author::Operator { name: "ada".into() }, what)
}

fn lead(state: &mut Rollouts, now: u64, what: EventKind) -> Result<usize, EventRejection> {
    at(now, state, Author::Controller { term: 1, name: "cloud-a".into() }, what)
}

/// Creates a draft rollout with `plan` and `gateways` gateways.
fn draft(gateways: u8, plan: RolloutPlan) -> Rollouts {
    let mut state = Rollouts::default();
    lead(&mut state, 0, EventKind::Claimed).unwrap();
    operator(
        &mut state,
        EventKind::Created {
            rollout: rollout(0),
            revision: Some(target(0, 1)).into(),
            model: None,
            plan,
            reason: String::new(),
            audience: Audience::default(),
            rollback: false,
        },
    )
    .unwrap();
    let gateways = (0..gateways).map(gateway).collect();
    operator(&mut state, EventKind::Enrolled { rollout: rollout(0), gateways }).unwrap();
    state
}

fn start(state: &mut Rollouts) -> usize {
    operator(state, EventKind::Started { rollout: rollout(0) }).unwrap()
}

fn progress(state: &Rollouts) -> Progress {
    state.progress(&rollout(0)).unwrap()
}

/// Reports `verdict` for up to `most` gateways that have not reported yet.
fn report(state: &mut Rollouts, now: u64, most: usize, verdict: Verdict) {
    let reports: Vec<GatewayVerdict> = state
        .outstanding()
        .take(most)
        .map(|n| {
            let number = state.assignment(n).unwrap().number;
            GatewayVerdict {
                gateway: n.clone(),
                number,
                model: None,
                verdict,
                code: String::new(),
                reason: "unhealthy".into(),
            }
        })
        .collect();
    lead(state, now, EventKind::Reported { reports }).unwrap();
}

#[test]
fn assignment_of_a_new_term_has_a_higher_number_than_any_of_earlier_terms() {
    let mut state = Rollouts::default();
    let mut number_after = |term| {
        operator(&mut state, EventKind::Moved { term }).unwrap();
        operator(&mut state, EventKind::Assigned { gateways: vec!["press-7".into()], target: Default::default() })
            .unwrap();
        state.assignment(&"press-7".into()).unwrap().number
    };
    // The last term is that of new clusters, into which the log was restored.
    let numbers = [0, 1, 1, 3, 0].map(&mut number_after);
    assert_eq!(numbers, [2, 1_000_000_001, 1_000_000_003, 3_000_000_001, 4_000_000_001]);
}

#[test]
fn rollout_advances_after_enough_successes_and_soak_time() {
    let mut state = draft(200, RolloutPlan::default());
    let mut sizes = vec![start(&mut state)];
    for wave in 1..4 {
        let now = wave as u64 * 20 * MINUTE;
        assert_eq!(state.decide(now), []);
        report(&mut state, now, usize::MAX, Verdict::Success);
        assert_eq!(state.decide(now + 10 * MINUTE - 1), []);
        let next = EventKind::Advanced { rollout: rollout(0), wave };
        assert_eq!(state.decide(now + 10 * MINUTE).first(), Some(&next));
        assert_eq!(lead(&mut state, now + MINUTE, next.clone()), Err(EventRejection::NotYet(rollout(0))));
        sizes.push(lead(&mut state, now + 10 * MINUTE, next).unwrap());
    }
    assert_eq!(sizes, [2, 18, 80, 100]);
    report(&mut state, 100 * MINUTE, usize::MAX, Verdict::Success);
    assert_eq!(state.decide(110 * MINUTE), [EventKind::Completed { rollout: rollout(0) }]);
}

#[test]
fn only_waves_with_a_gateway_soak() {
    // With a soak for each of the four waves, every one of these took 40 minutes.
    for (gateways, minutes) in [(1, 10), (2, 20), (3, 30), (11, 40)] {
        let mut state = draft(gateways, RolloutPlan::default());
        start(&mut state);
        let mut now = 0;
        while progress(&state).stage == Stage::Running {
            if state.outstanding().next().is_some() {
                report(&mut state, now, usize::MAX, Verdict::Success);
            }
            match state.decide(now).pop() {
                Some(step) => assert!(lead(&mut state, now, step).is_ok()),
                None => now += MINUTE,
            }
        }
        assert_eq!(progress(&state).succeeded, usize::from(gateways));
        assert_eq!(now, minutes * MINUTE, "{gateways} gateways");
    }
}

#[test]
fn gateway_order_is_deterministic_and_differs_per_rollout() {
    let first = |n: u8| {
        let mut state = Rollouts::default();
        operator(
            &mut state,
            EventKind::Created {
                rollout: rollout(n),
                revision: None.into(),
                model: None,
                plan: RolloutPlan::default(),
                reason: String::new(),
                audience: Audience::default(),
                rollback: false,
            },
        )
        .unwrap();
        let gateways = (0..100).map(gateway).collect();
        operator(&mut state, EventKind::Enrolled { rollout: rollout(n), gateways }).unwrap();
        operator(&mut state, EventKind::Started { rollout: rollout(n) }).unwrap();
        state.outstanding().next().unwrap().clone()
    };
    let lines: Vec<String> = (0..3).map(|n| first(n).to_string()).collect();
    assert_eq!(lines, LINES);
}

/// Recorded with the first release. The order of gateways must not change during a rollout.
const LINES: [&str; 3] = ["gateway-42", "gateway-72", "gateway-28"];

#[test]
fn rollout_aborts_and_reverts_its_gateways_when_failures_exceed_threshold() {
    let mut state = draft(200, RolloutPlan::default());
    assert_eq!(start(&mut state), 2);
    let exposed: Vec<_> = state.outstanding().cloned().collect();
    let before = state.assignment(&exposed[0]).unwrap();
    report(&mut state, MINUTE, 1, Verdict::Failure);
    let decided = state.decide(MINUTE);
    let [EventKind::Aborted { reason, .. }] = &decided[..] else { panic!("{decided:?}") };
    assert_eq!(reason, "1 of 2 exposed gateways failed; the limits are 100 gateways and 5 %");
    assert_eq!(lead(&mut state, MINUTE, decided[0].clone()), Ok(2));
    let after = state.assignment(&exposed[0]).unwrap();
    assert!(after.number > before.number && after.target.is_none());
    assert_eq!(progress(&state).failures, [(exposed[0].to_string(), "unhealthy".to_owned())]);
    assert!(state.outstanding().eq(&exposed));
}

#[test]
fn abort_within_failure_limits_names_the_needed_successes() {
    let all = Wave { share_ppm: 1_000_000, soak_ms: 0, approval: false };
    let plan = RolloutPlan { waves: vec![all], failures_share_max_ppm: 500_000, ..RolloutPlan::default() };
    let mut state = draft(10, plan);
    start(&mut state);
    report(&mut state, 0, 2, Verdict::Failure);
    let decided = state.decide(0);
    let [EventKind::Aborted { reason, .. }] = &decided[..] else { panic!("{decided:?}") };
    assert_eq!(reason, "2 of 10 exposed gateways failed; too few are left, because 9 must succeed");
}

#[test]
fn rollout_can_pause_on_failures_until_operator_accepts_them() {
    let all = Wave { share_ppm: 1_000_000, soak_ms: 0, approval: false };
    let plan = RolloutPlan {
        waves: vec![all],
        successes_share_min_ppm: 500_000,
        on_failure: OnFailure::Pause,
        ..RolloutPlan::default()
    };
    let mut state = draft(10, plan);
    assert_eq!(start(&mut state), 10);
    report(&mut state, 0, 1, Verdict::Failure);
    let decided = state.decide(0).remove(0);
    assert_matches!(decided, EventKind::Paused { .. });
    lead(&mut state, 0, decided).unwrap();
    report(&mut state, 0, 9, Verdict::Success);
    assert_eq!(state.decide(MINUTE), []);
    operator(&mut state, EventKind::Resumed { rollout: rollout(0) }).unwrap();
    assert_eq!(state.decide(MINUTE), [EventKind::Completed { rollout: rollout(0) }]);
}

#[test]
fn resumed_rollout_without_a_success_tries_other_gateways_and_then_ends() {
    let mut state = draft(2, RolloutPlan { on_failure: OnFailure::Pause, ..RolloutPlan::default() });
    start(&mut state);
    for exposed in [1, 2] {
        assert_eq!(progress(&state).exposed, exposed);
        report(&mut state, 0, 1, Verdict::Failure);
        let pause = state.decide(0).remove(0);
        lead(&mut state, 0, pause).unwrap();
        assert_eq!(state.decide(0), []);
        operator(&mut state, EventKind::Resumed { rollout: rollout(0) }).unwrap();
        while let Some(decided) = state.decide(0).pop() {
            lead(&mut state, 0, decided).unwrap();
        }
    }
    assert_matches!(progress(&state).stage, Stage::Aborted { .. });
}

#[test]
fn last_wave_exposes_all_members_after_failed_gateway_is_removed() {
    let wave = |share_ppm| Wave { share_ppm, soak_ms: 0, approval: false };
    let plan = RolloutPlan {
        waves: vec![wave(500_000), wave(1_000_000)],
        failures_share_max_ppm: 500_000,
        successes_share_min_ppm: 500_000,
        ..RolloutPlan::default()
    };
    let mut state = draft(10, plan);
    assert_eq!(start(&mut state), 5);
    let failed = state.outstanding().next().unwrap().clone();
    report(&mut state, 0, 1, Verdict::Failure);
    report(&mut state, 0, 4, Verdict::Success);
    operator(&mut state, EventKind::Departed { gateways: vec![failed] }).unwrap();
    assert_eq!(lead(&mut state, 0, EventKind::Advanced { rollout: rollout(0), wave: 1 }), Ok(5));
    assert_eq!((progress(&state).members, progress(&state).failed), (9, 1));
}

#[test]
fn rollout_wave_waits_for_required_approval() {
    let mut plan = RolloutPlan::default();
    plan.waves[1].approval = true;
    let mut state = draft(100, plan);
    start(&mut state);
    report(&mut state, 0, 1, Verdict::Success);
    assert_eq!((state.decide(60 * MINUTE), progress(&state).waits_for_approval), (vec![], true));
    operator(&mut state, EventKind::Approved { rollout: rollout(0), wave: 1 }).unwrap();
    assert_eq!(state.decide(60 * MINUTE), [EventKind::Advanced { rollout: rollout(0), wave: 1 }]);
}

#[test]
fn rollout_completes_without_waiting_for_absent_gateways() {
    let all = Wave { share_ppm: 1_000_000, soak_ms: 0, approval: false };
    let mut state = draft(10, RolloutPlan { waves: vec![all], ..RolloutPlan::default() });
    start(&mut state);
    report(&mut state, 0, 8, Verdict::Success);
    assert_eq!((progress(&state).needed, state.decide(MINUTE)), (9, vec![]));
    let gateways: Vec<_> = state.pending_gateways(&rollout(0)).cloned().collect();
    lead(&mut state, 0, EventKind::Absent { rollout: rollout(0), gateways }).unwrap();
    assert_eq!((progress(&state).absent, progress(&state).needed), (2, 8));
    assert_eq!(state.decide(MINUTE), [EventKind::Completed { rollout: rollout(0) }]);
    report(&mut state, 0, 1, Verdict::Success);
    assert_eq!((progress(&state).absent, progress(&state).succeeded), (1, 9));
    lead(&mut state, MINUTE, EventKind::Completed { rollout: rollout(0) }).unwrap();
    // The last gateway still has its assignment weeks later.
    assert_eq!(state.outstanding().count(), 1);
    report(&mut state, 1_000_000 * MINUTE, 1, Verdict::Success);
    assert_eq!(state.outstanding().count(), 0);
}

#[test]
fn gateway_enrolled_late_gets_document_of_running_or_completed_rollout() {
    let half = |share_ppm| Wave { share_ppm, soak_ms: 0, approval: false };
    let mut state = draft(10, RolloutPlan { waves: vec![half(500_000), half(1_000_000)], ..RolloutPlan::default() });
    assert_eq!(start(&mut state), 5);
    let join = |state: &mut Rollouts, n| {
        let gateways = vec![gateway(n)];
        operator(state, EventKind::Enrolled { rollout: rollout(0), gateways })
    };
    assert_eq!((join(&mut state, 100), join(&mut state, 101)), (Ok(1), Ok(0)), "ceil(11 / 2) = 6 = 12 / 2");
    report(&mut state, 0, 100, Verdict::Success);
    assert_eq!(lead(&mut state, 0, EventKind::Advanced { rollout: rollout(0), wave: 1 }), Ok(6));
    assert_eq!(join(&mut state, 102), Ok(1));
    report(&mut state, 0, 100, Verdict::Success);
    lead(&mut state, 0, EventKind::Completed { rollout: rollout(0) }).unwrap();
    assert_eq!((join(&mut state, 103), join(&mut state, 103)), (Ok(1), Ok(0)));
    assert_eq!(state.assignment(&gateway(103)).unwrap().target, Some(target(0, 1)));
}

#[test]
fn gateway_belongs_to_one_rollout_at_a_time() {
    let mut state = draft(10, RolloutPlan::default());
    let second = EventKind::Created {
        rollout: rollout(1),
        revision: Some(target(0, 2)).into(),
        model: None,
        plan: RolloutPlan::default(),
        reason: String::new(),
        audience: Audience::default(),
        rollback: false,
    };
    operator(&mut state, second).unwrap();
    let enrol = EventKind::Enrolled { rollout: rollout(1), gateways: (5..15).map(gateway).collect() };
    operator(&mut state, enrol.clone()).unwrap();
    let counts = |s: &Rollouts| s.progress(&rollout(1)).map(|p| (p.members, p.held));
    assert_eq!(counts(&state), Some((5, 5)));
    assert_eq!(
        operator(&mut state, EventKind::Assigned { gateways: vec![gateway(0), gateway(77)], target: None.into() }),
        Ok(1)
    );
    operator(&mut state, EventKind::Aborted { rollout: rollout(0), reason: String::new() }).unwrap();
    operator(&mut state, enrol).unwrap();
    assert_eq!(counts(&state), Some((10, 5)));
}

#[test]
fn only_one_of_two_controllers_with_same_term_becomes_leader() {
    let mut state = draft(10, RolloutPlan::default());
    start(&mut state);
    let claim =
        |state: &mut Rollouts, name: &str, what| at(0, state, Author::Controller { term: 2, name: name.into() }, what);
    assert_eq!(claim(&mut state, "cloud-b", EventKind::Claimed), Ok(0));
    assert_matches!(claim(&mut state, "cloud-c", EventKind::Claimed), Err(EventRejection::Fenced { .. }));
    let abort = || EventKind::Aborted { rollout: rollout(0), reason: String::new() };
    assert_matches!(claim(&mut state, "cloud-c", abort()), Err(EventRejection::Fenced { .. }));
    assert_matches!(lead(&mut state, 0, abort()), Err(EventRejection::Fenced { .. }));
    assert_eq!(claim(&mut state, "cloud-b", abort()), Ok(1));
    let approve = EventKind::Approved { rollout: rollout(0), wave: 1 };
    assert_eq!(claim(&mut state, "cloud-b", approve), Err(EventRejection::Author));
}

#[test]
fn oldest_rollout_is_aborted_or_forgotten_when_too_many_exist() {
    let mut state = Rollouts::default();
    let create = |n: u8| EventKind::Created {
        rollout: rollout(n),
        revision: None.into(),
        model: None,
        plan: RolloutPlan::default(),
        reason: String::new(),
        audience: Audience::default(),
        rollback: false,
    };
    for n in 0..=DRAFTS_MAX as u8 {
        operator(&mut state, create(n)).unwrap();
    }
    let ended = Stage::Aborted { reason: "the limit of drafts was reached, and this was the oldest".to_owned() };
    assert_eq!(state.progress(&rollout(0)).unwrap().stage, ended);
    assert_eq!(state.progress(&rollout(1)).unwrap().stage, Stage::Draft);
    let mut state = Rollouts::default();
    for n in 0..=ROLLOUTS_MAX as u8 {
        operator(&mut state, create(n)).unwrap();
        operator(&mut state, EventKind::Aborted { rollout: rollout(n), reason: String::new() }).unwrap();
    }
    assert_eq!((state.ids().count(), state.progress(&rollout(0))), (ROLLOUTS_MAX, None));
    let gateways: Vec<_> = (0..=BATCH_MAX).map(|n| format!("n{n}").as_str().into()).collect();
    let too_many = operator(&mut state, EventKind::Departed { gateways });
    assert_matches!(too_many, Err(EventRejection::Malformed(_)));
    assert_matches!(
        operator(&mut state, EventKind::Departed { gateways: vec!["".into()] }),
        Err(EventRejection::Malformed(_))
    );
    let reason = "x".repeat(crate::state::rollout::REASON_BYTES_MAX + 1);
    assert_matches!(
        operator(&mut state, EventKind::Aborted { rollout: rollout(1), reason }),
        Err(EventRejection::Malformed(_))
    );
}

/// Creates and starts a rollout to one gateway.
fn run(state: &mut Rollouts, n: u8, rollback: bool) -> Result<usize, EventRejection> {
    let reason = String::new();
    let audience = Audience::default();
    let target = (!rollback).then(|| target(0, 1));
    let created = EventKind::Created {
        rollout: rollout(n),
        revision: target.into(),
        model: None,
        plan: RolloutPlan::default(),
        reason,
        audience,
        rollback,
    };
    operator(state, created)?;
    operator(state, EventKind::Enrolled { rollout: rollout(n), gateways: vec![gateway(n)] })?;
    operator(state, EventKind::Started { rollout: rollout(n) })
}

#[test]
fn rollback_starts_even_when_active_rollout_limit_is_reached() {
    let mut state = Rollouts::default();
    for n in 0..ACTIVE_MAX as u8 {
        assert_eq!(run(&mut state, n, false), Ok(1));
    }
    for n in 10..30 {
        assert_eq!(run(&mut state, n, false), Err(EventRejection::TooMany(ACTIVE_MAX)));
    }
    for n in 30..30 + ROLLBACKS_MAX as u8 {
        assert_eq!((state.check_capacity(true), run(&mut state, n, true)), (Ok(()), Ok(1)));
    }
    assert_eq!(state.check_capacity(true), Err(EventRejection::TooMany(ROLLBACKS_MAX)));
    operator(&mut state, EventKind::Aborted { rollout: rollout(0), reason: String::new() }).unwrap();
    assert_eq!(run(&mut state, 100, false), Ok(1));
}

#[test]
fn rollout_that_is_never_started_is_aborted_after_a_day() {
    let mut state = Rollouts::default();
    lead(&mut state, MINUTE, EventKind::Claimed).unwrap();
    let audience = Audience { all: true, groups: Vec::new() };
    let reason = String::new();
    let plan = RolloutPlan::default();
    let created = EventKind::Created {
        rollout: rollout(0),
        revision: None.into(),
        model: None,
        plan,
        reason,
        audience,
        rollback: false,
    };
    operator(&mut state, created).unwrap();
    assert_eq!(state.to_join(&gateway(1), &[]), None);
    assert_eq!(state.decide(MINUTE + DRAFT_MS_MAX - 1), []);
    let decided = state.decide(MINUTE + DRAFT_MS_MAX).remove(0);
    assert_matches!(decided, EventKind::Aborted { .. });
    assert_eq!(lead(&mut state, MINUTE + DRAFT_MS_MAX, decided), Ok(0));
}

/// The leader logged nothing for a week, or there has been no leader yet.
#[test]
fn unstarted_rollout_expires_only_after_full_day_even_if_leader_was_idle() {
    let week = 7 * DRAFT_MS_MAX;
    let created = |state: &mut Rollouts, at_ms| {
        let audience = Audience { all: true, groups: Vec::new() };
        let plan = RolloutPlan::default();
        let reason = String::new();
        let what = EventKind::Created {
            rollout: rollout(0),
            revision: None.into(),
            model: None,
            plan,
            reason,
            audience,
            rollback: false,
        };
        at(at_ms, state, Author::Operator { name: "anna".into() }, what).unwrap();
    };
    let mut state = Rollouts::default();
    lead(&mut state, MINUTE, EventKind::Claimed).unwrap();
    created(&mut state, week);
    assert_eq!((state.decide(week), state.decide(week + DRAFT_MS_MAX).len()), (vec![], 1));
    let mut state = Rollouts::default();
    created(&mut state, MINUTE);
    lead(&mut state, week, EventKind::Claimed).unwrap();
    assert_eq!((state.decide(week), state.decide(week + DRAFT_MS_MAX).len()), (vec![], 1));
}

#[test]
fn rollout_history_limit_does_not_evict_rollout_that_new_gateways_still_join() {
    let mut state = Rollouts::default();
    lead(&mut state, 0, EventKind::Claimed).unwrap();
    let audience = Audience { all: true, groups: Vec::new() };
    let reason = String::new();
    let plan = RolloutPlan::default();
    let created = EventKind::Created {
        rollout: rollout(0),
        revision: None.into(),
        model: None,
        plan,
        reason,
        audience,
        rollback: false,
    };
    operator(&mut state, created).unwrap();
    operator(&mut state, EventKind::Enrolled { rollout: rollout(0), gateways: vec![gateway(0)] }).unwrap();
    operator(&mut state, EventKind::Started { rollout: rollout(0) }).unwrap();
    for wave in 0..4 {
        operator(&mut state, EventKind::Passed { rollout: rollout(0), wave }).unwrap();
        let decided = state.decide(0).remove(0);
        lead(&mut state, 0, decided).unwrap();
    }
    for n in 1..=(2 * ROLLOUTS_MAX) as u8 {
        run(&mut state, n, false).unwrap();
        operator(&mut state, EventKind::Aborted { rollout: rollout(n), reason: String::new() }).unwrap();
    }
    assert_eq!((state.to_join(&gateway(200), &[]), state.ids().count()), (Some(&rollout(0)), ROLLOUTS_MAX));
}

/// Reports `verdict` from one gateway for assignment `number`.
fn says(state: &mut Rollouts, number: u64, verdict: Verdict) {
    let report = GatewayVerdict {
        gateway: gateway(1),
        number,
        model: None,
        verdict,
        code: String::new(),
        reason: String::new(),
    };
    assert!(state.is_changed_by(&report), "{number} {verdict:?}");
    lead(state, 0, EventKind::Reported { reports: vec![report.clone()] }).unwrap();
    assert!(!state.is_changed_by(&report));
}

#[test]
fn rollout_abort_restores_last_good_target_not_a_failed_one() {
    let mut state = Rollouts::default();
    lead(&mut state, 0, EventKind::Claimed).unwrap();
    let assign = |state: &mut Rollouts, n: u8| {
        operator(state, EventKind::Assigned { gateways: vec![gateway(1)], target: Some(target(0, n)).into() }).unwrap();
        state.assignment(&gateway(1)).unwrap().number
    };
    let push_and_abort = |state: &mut Rollouts, n: u8| {
        let reason = String::new();
        let audience = Audience::default();
        let plan = RolloutPlan::default();
        let target = Some(target(0, 100 + n));
        let created = EventKind::Created {
            rollout: rollout(n),
            revision: target.into(),
            model: None,
            plan,
            reason,
            audience,
            rollback: false,
        };
        operator(state, created).unwrap();
        operator(state, EventKind::Enrolled { rollout: rollout(n), gateways: vec![gateway(1)] }).unwrap();
        operator(state, EventKind::Started { rollout: rollout(n) }).unwrap();
        operator(state, EventKind::Aborted { rollout: rollout(n), reason: String::new() }).unwrap();
        state.assignment(&gateway(1)).unwrap().target
    };
    let number = assign(&mut state, 1);
    says(&mut state, number, Verdict::Success);
    let number = assign(&mut state, 2);
    says(&mut state, number, Verdict::Failure);
    assert_eq!(push_and_abort(&mut state, 1), Some(target(0, 1)), "2 failed there");
    // The gateway is reverted and the next rollout is aborted before it reports. The first rollout's document does not
    // return.
    assert_eq!(push_and_abort(&mut state, 2), Some(target(0, 1)));
    // An assignment without a report stays valid, because the gateway was offline.
    let number = assign(&mut state, 3);
    assert_eq!(push_and_abort(&mut state, 3), Some(target(0, 3)));
    says(&mut state, number, Verdict::Success);
    assert_eq!(push_and_abort(&mut state, 4), Some(target(0, 3)));
    // A document is no revert target if it fails after an initial success, or if its failure is reported late.
    let number = state.assignment(&gateway(1)).unwrap().number;
    says(&mut state, number, Verdict::Success);
    let number = assign(&mut state, 4);
    let last = assign(&mut state, 5);
    says(&mut state, number, Verdict::Failure);
    says(&mut state, last, Verdict::Success);
    says(&mut state, last, Verdict::Failure);
    assert_eq!(push_and_abort(&mut state, 5), Some(target(0, 3)));
}

#[test]
fn rollout_log_begins_only_once() {
    let mut state = Rollouts::default();
    operator(&mut state, EventKind::Begun { id: "after the fire".into() }).unwrap();
    assert_eq!(operator(&mut state, EventKind::Begun { id: "again".into() }), Err(EventRejection::AlreadyStarted));
    assert_eq!(state.log(), Some("after the fire"));
}

/// A trimmed log has no start marker.
#[test]
fn rollout_log_trimmed_of_its_first_record_still_yields_assignments() {
    let mut state = Rollouts::default();
    operator(&mut state, EventKind::Assigned { gateways: vec![gateway(1)], target: None.into() }).unwrap();
    assert_eq!(operator(&mut state, EventKind::Begun { id: "late".into() }), Err(EventRejection::AlreadyStarted));
    assert_eq!((state.log(), state.assignment(&gateway(1)).unwrap().number), (None, 1));
}

#[test]
fn invalid_rollout_plan_is_rejected() {
    let with = |change: fn(&mut RolloutPlan)| {
        let mut plan = RolloutPlan::default();
        change(&mut plan);
        plan.check()
    };
    assert_eq!(with(|_| ()), Ok(()));
    assert_eq!(with(|p| p.waves.clear()), Err(PlanError::Waves(0)));
    assert_eq!(with(|p| p.waves.swap(0, 1)), Err(PlanError::Order(1)));
    assert_eq!(with(|p| p.waves.truncate(3)), Err(PlanError::Last));
    assert_eq!(with(|p| p.successes_share_min_ppm = 1_000_001), Err(PlanError::Share(1_000_001)));
    assert_eq!(with(|p| p.waves[0].soak_ms = u64::MAX), Err(PlanError::Soak(u64::MAX)));
}

#[test]
fn rollout_counts_gateway_reporting_both_success_and_failure_as_failed() {
    for order in [[Verdict::Success, Verdict::Failure], [Verdict::Failure, Verdict::Success]] {
        let mut state = draft(10, RolloutPlan::default());
        assert_eq!(start(&mut state), 1);
        let gateway = state.outstanding().next().unwrap().clone();
        let number = state.assignment(&gateway).unwrap().number;
        let say = |state: &mut Rollouts, number, verdict| {
            let report = GatewayVerdict {
                gateway: gateway.clone(),
                number,
                model: None,
                verdict,
                code: String::new(),
                reason: String::new(),
            };
            lead(state, 0, EventKind::Reported { reports: vec![report] }).unwrap()
        };
        assert_eq!(say(&mut state, number - 1, Verdict::Failure), 1, "it is sent the newer one again");
        assert_eq!(say(&mut state, number + 1, Verdict::Failure), 0);
        assert_eq!((progress(&state).succeeded, progress(&state).failed), (0, 0));
        assert_eq!(order.map(|verdict| say(&mut state, number, verdict)), [0, 0]);
        assert_eq!((progress(&state).succeeded, progress(&state).failed), (0, 1));
    }
}
