//! Tests two revisions whose events alternate in the log.

use super::world::{gateway, rollout, target};
use crate::state::rollout::{Audience, Author, Event, EventKind, EventRejection, RolloutPlan, Rollouts, Stage};

/// Returns the state, and the result of the second creation.
fn race(based_on: Option<u64>) -> (Rollouts, Result<(), EventRejection>) {
    let created = |number| EventKind::Created {
        rollout: rollout(number),
        revision: Some(target(0, number)).into(),
        model: None,
        plan: RolloutPlan::default(),
        reason: String::new(),
        audience: Audience { all: true, groups: Vec::new() },
        rollback: false,
    };
    let enrolled = |number| EventKind::Enrolled { rollout: rollout(number), gateways: vec![gateway(0)] };
    let started = |number| EventKind::Started { rollout: rollout(number) };
    let mut state = Rollouts::default();
    let [_, second, ..] = [created(0), created(1), enrolled(0), enrolled(1), started(0), started(1)].map(|what| {
        state.apply(&Event { at_ms: 0, by: Author::Operator { name: "ada".into() }, what, based_on }).map(drop)
    });
    (state, second)
}

#[test]
fn second_of_two_concurrent_revisions_is_rejected() {
    let (state, second) = race(Some(0));
    assert_eq!(second, Err(EventRejection::InTheWay(rollout(0))));
    assert_eq!(state.progress(&rollout(0)).unwrap().stage, Stage::Running);
    assert_eq!(state.progress(&rollout(1)), None);
}

#[test]
fn concurrent_revisions_in_a_log_of_0_3_0_keep_their_effect() {
    let (state, second) = race(None);
    assert_eq!(second, Ok(()));
    assert_eq!(state.progress(&rollout(1)).unwrap().stage, Stage::Completed);
}
