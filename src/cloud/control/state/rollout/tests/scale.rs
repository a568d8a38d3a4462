//! Tests a rollout to the largest number of gateways, or to a fiftieth of them at size `quick`.

use crate::state::rollout::{
    Audience, Author, BATCH_MAX, Event, EventKind, GatewayName, GatewayVerdict, MEMBERS_MAX, RolloutId, RolloutPlan,
    Rollouts, Stage, Verdict,
};
use tidegate_common::testing::size;

fn apply(state: &mut Rollouts, now: u64, what: EventKind) -> Vec<GatewayName> {
    let by = match what {
        EventKind::Advanced { .. } | EventKind::Completed { .. } | EventKind::Claimed | EventKind::Reported { .. } => {
            Author::Controller { term: 1, name: "cloud-a".into() }
        }
        _ => Author::Operator { name: "ada".into() },
    };
    state.apply(&Event { at_ms: now, by, what, based_on: None }).unwrap()
}

#[test]
fn rollout_scales_to_a_hundred_thousand_gateways() {
    let members = size(MEMBERS_MAX / 50, MEMBERS_MAX, MEMBERS_MAX);
    let surplus = usize::from(members == MEMBERS_MAX);
    let mut state = Rollouts::default();
    let id = RolloutId::from("autumn");
    apply(&mut state, 0, EventKind::Claimed);
    apply(
        &mut state,
        0,
        EventKind::Created {
            rollout: id.clone(),
            revision: None.into(),
            model: None,
            plan: RolloutPlan::default(),
            reason: String::new(),
            audience: Audience::default(),
            rollback: false,
        },
    );
    let names: Vec<GatewayName> =
        (0..members + surplus).map(|n| GatewayName::from(format!("gateway-{n:06}"))).collect();
    for gateways in names.chunks(BATCH_MAX) {
        apply(&mut state, 0, EventKind::Enrolled { rollout: id.clone(), gateways: gateways.to_vec() });
    }
    let progress = state.progress(&id).unwrap();
    assert_eq!((progress.members, progress.held), (members, surplus));
    let mut now = 0;
    let mut exposed = apply(&mut state, now, EventKind::Started { rollout: id.clone() });
    for percent in [1, 9, 40, 50] {
        assert_eq!(exposed.len(), members * percent / 100);
        for gateway in exposed {
            let number = state.assignment(&gateway).unwrap().number;
            let report = GatewayVerdict {
                gateway,
                number,
                model: None,
                verdict: Verdict::Success,
                code: String::new(),
                reason: String::new(),
            };
            apply(&mut state, now, EventKind::Reported { reports: vec![report] });
        }
        now += 600_000;
        let decision = state.decide(now).remove(0);
        exposed = apply(&mut state, now, decision);
    }
    assert_eq!(state.progress(&id).unwrap().stage, Stage::Completed);
    assert_eq!(state.outstanding().count(), 0);
}
