//! Tests individual scenarios of model rollouts.

use std::assert_matches;

use super::world::{gateway, model, rollout, target};
use crate::state::rollout::{
    Audience, Author, Event, EventKind, EventRejection, Gates, GatewayName, GatewayVerdict, RolloutPlan, Rollouts,
    Stage, Verdict, VerdictModel, Wave,
};
use tidegate_fleet::artifact::model::{MODELS_MAX, ModelName};
use tidegate_fleet::artifact::{Mode, ModelAssignment};

const ACTIVE: u8 = 0;
const SHADOW: u8 = 1;

fn operator(state: &mut Rollouts, what: EventKind) -> Result<Vec<GatewayName>, EventRejection> {
    state.apply(&Event { at_ms: 0, by: Author::Operator { name: "ada".into() }, what, based_on: None })
}

fn lead(state: &mut Rollouts, what: EventKind) -> Result<Vec<GatewayName>, EventRejection> {
    state.apply(&Event { at_ms: 0, by: Author::Controller { term: 1, name: "cloud-a".into() }, what, based_on: None })
}

fn begun() -> Rollouts {
    let mut state = Rollouts::default();
    lead(&mut state, EventKind::Claimed).unwrap();
    state
}

fn at_once() -> RolloutPlan {
    RolloutPlan { waves: vec![Wave { share_ppm: 1_000_000, soak_ms: 0, approval: false }], ..RolloutPlan::default() }
}

/// Starts a rollout for all current and future gateways, and exposes `gateways`.
fn run(
    state: &mut Rollouts,
    n: u8,
    model: Option<ModelAssignment>,
    gateways: &[GatewayName],
) -> Result<Vec<GatewayName>, EventRejection> {
    let reason = String::new();
    let audience = Audience { all: true, groups: Vec::new() };
    let target = model.is_none().then(|| target(0, n));
    let rollout = rollout(n);
    let plan = at_once();
    let rollback = false;
    operator(
        state,
        EventKind::Created {
            rollout: rollout.clone(),
            revision: target.into(),
            model,
            plan,
            reason,
            audience,
            rollback,
        },
    )?;
    operator(state, EventKind::Enrolled { rollout: rollout.clone(), gateways: gateways.to_vec() })?;
    operator(state, EventKind::Started { rollout })
}

fn complete(state: &mut Rollouts, n: u8) {
    operator(state, EventKind::Passed { rollout: rollout(n), wave: 0 }).unwrap();
    lead(state, EventKind::Completed { rollout: rollout(n) }).unwrap();
}

fn give(state: &mut Rollouts, gateway: &GatewayName, model: ModelAssignment) {
    operator(state, EventKind::ModelAssigned { gateways: vec![gateway.clone()], model, reason: String::new() })
        .unwrap();
}

/// Reports `verdict` for `model` in the gateway's current assignment, or for its document if `model` is `None`.
fn says(state: &mut Rollouts, gateway: &GatewayName, model: Option<&ModelAssignment>, verdict: Verdict) {
    let number = state.assignment(gateway).unwrap().number;
    let mode = |model: &ModelAssignment| (verdict == Verdict::Success).then_some(model.mode);
    let said =
        |model: &ModelAssignment| VerdictModel { name: model.name.clone(), version: model.version, mode: mode(model) };
    let report = GatewayVerdict {
        gateway: gateway.clone(),
        number,
        model: model.map(said),
        verdict,
        code: String::new(),
        reason: String::new(),
    };
    assert!(state.is_changed_by(&report), "{report:?}");
    lead(state, EventKind::Reported { reports: vec![report.clone()] }).unwrap();
    assert!(!state.is_changed_by(&report));
}

/// Returns the name, version and mode of each model assigned to `gateway`.
fn has(state: &Rollouts, gateway: &GatewayName) -> Vec<(String, u64, Mode)> {
    let assigned = state.assignment(gateway).map(|assigned| assigned.models).unwrap_or_default();
    assigned.into_iter().map(|m| (m.name.to_string(), m.version, m.mode)).collect()
}

fn press(version: u64, mode: Mode) -> (String, u64, Mode) {
    ("model-0".to_owned(), version, mode)
}

#[test]
fn model_rollout_does_not_count_document_success_report_as_model_success() {
    let mut state = begun();
    let one = gateway(1);
    give(&mut state, &one, model(0, 0, ACTIVE));
    says(&mut state, &one, Some(&model(0, 0, ACTIVE)), Verdict::Success);
    let shadow = model(0, 1, SHADOW);
    let exposed = run(&mut state, 0, Some(shadow.clone()), std::slice::from_ref(&one)).unwrap();
    assert!(exposed.iter().eq([&one]));
    let succeeded = |state: &Rollouts| state.progress(&rollout(0)).unwrap().succeeded;
    says(&mut state, &one, None, Verdict::Success);
    assert_eq!(
        (succeeded(&state), state.outstanding().count(), state.pending_gateways(&rollout(0)).count()),
        (0, 0, 1)
    );
    // Reports about the already active version, or about the shadow version in another mode, do not count either.
    let number = state.assignment(&one).unwrap().number;
    for (version, mode) in [(1, Some(Mode::Active)), (2, Some(Mode::Active)), (3, Some(Mode::Shadow)), (1, None)] {
        let said = Some(VerdictModel { name: shadow.name.clone(), version, mode });
        let verdict = if mode.is_some() { Verdict::Success } else { Verdict::Failure };
        let report = GatewayVerdict {
            gateway: one.clone(),
            number,
            model: said,
            verdict,
            code: String::new(),
            reason: String::new(),
        };
        assert!(!state.is_changed_by(&report), "{report:?}");
        lead(&mut state, EventKind::Reported { reports: vec![report] }).unwrap();
    }
    assert_eq!((succeeded(&state), state.progress(&rollout(0)).unwrap().failed), (0, 0));
    says(&mut state, &one, Some(&shadow), Verdict::Success);
    assert_eq!((succeeded(&state), state.pending_gateways(&rollout(0)).count()), (1, 0));
}

#[test]
fn model_rollout_abort_reverts_only_that_model() {
    let mut state = begun();
    let one = gateway(1);
    let two = gateway(2);
    operator(&mut state, EventKind::Assigned { gateways: vec![one.clone()], target: Some(target(0, 9)).into() })
        .unwrap();
    give(&mut state, &one, model(0, 0, ACTIVE));
    give(&mut state, &one, model(1, 0, ACTIVE));
    says(&mut state, &one, Some(&model(0, 0, ACTIVE)), Verdict::Success);
    let both = [one.clone(), two.clone()];
    let other = ("model-1".to_owned(), 1, Mode::Active);
    for (n, mode) in [(0, SHADOW), (1, ACTIVE)] {
        assert_eq!(run(&mut state, n, Some(model(0, 1, mode)), &both).unwrap().len(), 2);
        says(&mut state, &one, Some(&model(0, 1, mode)), Verdict::Success);
        let aborted = EventKind::Aborted { rollout: rollout(n), reason: String::new() };
        assert_eq!(operator(&mut state, aborted).unwrap().len(), 2);
        assert_eq!(state.progress(&rollout(n)).unwrap().stage, Stage::Aborted { reason: String::new() });
        let mut back = has(&state, &one);
        back.sort();
        assert_eq!(back, [press(1, Mode::Active), other.clone()]);
        assert_eq!(state.assignment(&one).unwrap().target, Some(target(0, 9)));
        // This gateway had no earlier version.
        assert_eq!(has(&state, &two), [press(2, Mode::Off)]);
        says(&mut state, &one, Some(&model(0, 0, ACTIVE)), Verdict::Success);
    }
}

#[test]
fn reverted_gateway_regains_its_previous_shadow_model() {
    let mut state = begun();
    let one = gateway(1);
    give(&mut state, &one, model(0, 0, ACTIVE));
    give(&mut state, &one, model(0, 1, SHADOW));
    says(&mut state, &one, Some(&model(0, 1, SHADOW)), Verdict::Success);
    run(&mut state, 0, Some(model(0, 1, ACTIVE)), std::slice::from_ref(&one)).unwrap();
    assert_eq!(has(&state, &one), [press(2, Mode::Active)]);
    operator(&mut state, EventKind::Aborted { rollout: rollout(0), reason: String::new() }).unwrap();
    assert_eq!(has(&state, &one), [press(1, Mode::Active), press(2, Mode::Shadow)]);
}

#[test]
fn failed_model_is_dropped_from_later_assignments() {
    let mut state = begun();
    let one = gateway(1);
    give(&mut state, &one, model(0, 0, ACTIVE));
    says(&mut state, &one, Some(&model(0, 0, ACTIVE)), Verdict::Success);
    give(&mut state, &one, model(0, 1, ACTIVE));
    says(&mut state, &one, Some(&model(0, 1, ACTIVE)), Verdict::Failure);
    assert_eq!(has(&state, &one), [press(2, Mode::Active)], "until something is assigned");
    operator(&mut state, EventKind::Assigned { gateways: vec![one.clone()], target: None.into() }).unwrap();
    assert_eq!(has(&state, &one), [press(1, Mode::Active)]);
    // A model that never succeeded leaves the assignment, so the gateway keeps its local version.
    give(&mut state, &one, model(1, 0, ACTIVE));
    says(&mut state, &one, Some(&model(1, 0, ACTIVE)), Verdict::Failure);
    give(&mut state, &one, model(2, 0, ACTIVE));
    assert_eq!(has(&state, &one), [press(1, Mode::Active), ("model-2".to_owned(), 1, Mode::Active)]);
}

#[test]
fn new_gateway_joins_newest_completed_rollout_of_document_and_of_each_model() {
    let mut state = begun();
    let one = gateway(1);
    let two = gateway(2);
    let all = [
        (0, None),
        (1, Some(model(0, 0, ACTIVE))),
        (2, Some(model(0, 1, SHADOW))),
        (3, Some(model(1, 0, SHADOW))),
        (4, Some(model(1, 0, ACTIVE))),
        (5, Some(model(0, 2, SHADOW))),
    ];
    for (n, model) in all {
        run(&mut state, n, model, std::slice::from_ref(&one)).unwrap();
        complete(&mut state, n);
    }
    let mut joined = Vec::new();
    while let Some(id) = state.to_join(&two, &[]).cloned() {
        assert_eq!(
            lead(&mut state, EventKind::Enrolled { rollout: id.clone(), gateways: vec![two.clone()] }).unwrap().len(),
            1
        );
        assert!(!joined.contains(&id), "{id} twice");
        joined.push(id);
    }
    // The gateway joins the newest rollout of each kind. A shadow that ended when another version was activated does
    // not return.
    assert_eq!(joined, [rollout(0), rollout(1), rollout(4), rollout(5)]);
    assert_eq!(
        has(&state, &two),
        [press(1, Mode::Active), ("model-1".to_owned(), 1, Mode::Active), press(3, Mode::Shadow)]
    );
    assert_eq!((has(&state, &two), state.to_join(&one, &[])), (has(&state, &one), None));
    // A version assigned since then supersedes only rollouts of the same kind.
    let three = gateway(3);
    give(&mut state, &three, model(0, 1, ACTIVE));
    assert_eq!(state.to_join(&three, &[]), Some(&rollout(0)));
    let standing = |n: u8| EventKind::Enrolled { rollout: rollout(n), gateways: vec![gateway(3)] };
    assert_eq!((lead(&mut state, standing(1)).unwrap().len(), lead(&mut state, standing(0)).unwrap().len()), (0, 1));
    assert_eq!(state.to_join(&three, &[]), Some(&rollout(4)));
}

#[test]
fn new_gateway_joins_last_completed_rollout_after_newer_one_is_aborted() {
    let one = gateway(1);
    let two = gateway(2);
    for mode in [None, Some(ACTIVE), Some(SHADOW)] {
        let mut state = begun();
        let brings = |version| mode.map(|mode| model(0, version, mode));
        run(&mut state, 0, brings(0), std::slice::from_ref(&one)).unwrap();
        complete(&mut state, 0);
        run(&mut state, 1, brings(1), std::slice::from_ref(&one)).unwrap();
        let join = |state: &mut Rollouts, n: u8| {
            assert_eq!(state.to_join(&two, &[]), Some(&rollout(n)), "{mode:?}");
            lead(state, EventKind::Enrolled { rollout: rollout(n), gateways: vec![two.clone()] }).unwrap().len()
        };
        assert_eq!(join(&mut state, 1), 1);
        operator(&mut state, EventKind::Aborted { rollout: rollout(1), reason: String::new() }).unwrap();
        assert_eq!(state.to_join(&one, &[]), None, "it has that: {mode:?}");
        assert_eq!(join(&mut state, 0), 1);
        assert_eq!(state.to_join(&two, &[]), None, "{mode:?}");
        let target = |gateway: &GatewayName| state.assignment(gateway).unwrap().target;
        assert_eq!((target(&two), has(&state, &two)), (target(&one), has(&state, &one)));
    }
}

#[test]
fn model_rollout_skips_gateway_at_its_model_limit() {
    let mut state = begun();
    let one = gateway(1);
    let named = |n: usize| ModelAssignment { name: ModelName::parse(&format!("m{n}")).unwrap(), ..model(0, 0, ACTIVE) };
    (0..MODELS_MAX).for_each(|n| give(&mut state, &one, named(n)));
    let void = run(&mut state, 0, Some(model(0, 0, ACTIVE)), std::slice::from_ref(&one));
    assert_eq!((void, state.progress(&rollout(0)).unwrap().held), (Err(EventRejection::Empty(rollout(0))), 1));
    // Replacing a version needs no extra slot, but adding a shadow does.
    let next = |mode| ModelAssignment { version: 2, mode, ..named(3) };
    assert!(run(&mut state, 1, Some(next(Mode::Shadow)), std::slice::from_ref(&one)).is_err());
    assert_eq!(run(&mut state, 2, Some(next(Mode::Active)), std::slice::from_ref(&one)).unwrap().len(), 1);
    assert_eq!(has(&state, &one).len(), MODELS_MAX);
}

/// The revert target used two slots, and other models were added since.
#[test]
fn reverting_a_model_keeps_gateway_within_its_model_count_limit() {
    let mut state = begun();
    let one = gateway(1);
    give(&mut state, &one, model(0, 0, ACTIVE));
    give(&mut state, &one, model(0, 1, SHADOW));
    says(&mut state, &one, Some(&model(0, 1, SHADOW)), Verdict::Success);
    give(&mut state, &one, model(0, 2, ACTIVE));
    let named = |n: usize| ModelAssignment { name: ModelName::parse(&format!("m{n}")).unwrap(), ..model(0, 0, ACTIVE) };
    (1..MODELS_MAX).for_each(|n| give(&mut state, &one, named(n)));
    says(&mut state, &one, Some(&model(0, 2, ACTIVE)), Verdict::Failure);
    for by_abort in [false, true] {
        let mut state = state.clone();
        if by_abort {
            run(&mut state, 0, Some(model(0, 1, ACTIVE)), std::slice::from_ref(&one)).unwrap();
            operator(&mut state, EventKind::Aborted { rollout: rollout(0), reason: String::new() }).unwrap();
        } else {
            operator(&mut state, EventKind::Assigned { gateways: vec![one.clone()], target: None.into() }).unwrap();
        }
        let has = has(&state, &one);
        assert!(has.len() == MODELS_MAX && has.contains(&press(1, Mode::Active)), "{has:?}");
    }
}

#[test]
fn rollout_creation_rejects_invalid_combinations_of_document_model_and_gates() {
    let mut state = begun();
    let mut create = |target: Option<_>, model, gates| {
        let rollout = rollout(0);
        let reason = String::new();
        let audience = Audience::default();
        let plan = RolloutPlan { gates, ..at_once() };
        operator(
            &mut state,
            EventKind::Created { rollout, revision: target.into(), model, plan, reason, audience, rollback: false },
        )
    };
    let alarms = Gates { alarms_share_max_ppm: Some(1), ..Gates::default() };
    let disagreed = Gates { disagreed_share_max_ppm: Some(1), ..Gates::default() };
    let beyond = Gates { errors_share_max_ppm: Some(1_000_001), ..Gates::default() };
    let some = || Some(model(0, 0, ACTIVE));
    for wrong in [
        create(Some(target(0, 1)), some(), Gates::default()),
        create(Some(target(0, 1)), None, alarms),
        create(None, some(), disagreed),
        create(None, some(), beyond),
        create(None, Some(ModelAssignment { version: 0, ..model(0, 0, ACTIVE) }), alarms),
    ] {
        assert_matches!(wrong, Err(EventRejection::Malformed(_)));
    }
    assert_eq!(create(None, some(), alarms), Ok(Vec::new()));
    assert_eq!(create(None, some(), alarms), Err(EventRejection::Stage(rollout(0))), "the same again");
    assert_eq!(create(None, Some(model(0, 1, ACTIVE)), alarms), Err(EventRejection::Exists(rollout(0))));
}
