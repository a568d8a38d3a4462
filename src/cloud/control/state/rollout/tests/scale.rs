//! Tests a rollout to 100,000 gateways. `cargo test --lib rollout::tests::scale -- --nocapture` prints the
//! measurements.

use std::time::{Duration, Instant};

use crate::state::rollout::{
    Audience, Author, BATCH_MAX, Event, EventKind, GatewayName, GatewayVerdict, MEMBERS_MAX, RolloutId, RolloutPlan,
    Rollouts, Stage, Verdict,
};

fn apply(state: &mut Rollouts, now: u64, what: EventKind) -> (Vec<GatewayName>, Duration) {
    let by = match what {
        EventKind::Advanced { .. } | EventKind::Completed { .. } | EventKind::Claimed | EventKind::Reported { .. } => {
            Author::Controller { term: 1, name: "cloud-a".into() }
        }
        _ => Author::Operator { name: "ada".into() },
    };
    let begun = Instant::now();
    let changed = state.apply(&Event { at_ms: now, by, what }).unwrap();
    (changed, begun.elapsed())
}

/// Resident memory, in bytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    status.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap_or(0) * 4096
}

#[test]
fn rollout_scales_to_a_hundred_thousand_gateways() {
    let before = resident();
    let mut state = Rollouts::default();
    let id = RolloutId::from("autumn");
    apply(&mut state, 0, EventKind::Claimed);
    apply(
        &mut state,
        0,
        EventKind::Created {
            layer: None,
            rollout: id.clone(),
            target: None,
            model: None,
            plan: RolloutPlan::default(),
            reason: String::new(),
            audience: Audience::default(),
            rollback: false,
        },
    );
    let names: Vec<GatewayName> = (0..=MEMBERS_MAX).map(|n| GatewayName::from(format!("gateway-{n:06}"))).collect();
    let mut enrolling = Duration::ZERO;
    for gateways in names.chunks(BATCH_MAX) {
        enrolling += apply(&mut state, 0, EventKind::Enrolled { rollout: id.clone(), gateways: gateways.to_vec() }).1;
    }
    let progress = state.progress(&id).unwrap();
    assert_eq!((progress.members, progress.held), (MEMBERS_MAX, 1), "one more than fits");
    let mut now = 0;
    let mut exposing = Vec::new();
    let mut reporting = Duration::ZERO;
    let mut slowest = Duration::ZERO;
    let mut reports = 0_u32;
    let (mut exposed, took) = apply(&mut state, now, EventKind::Started { rollout: id.clone() });
    exposing.push((exposed.len(), took));
    loop {
        for gateway in exposed {
            let number = state.assignment(&gateway).unwrap().number;
            let report =
                GatewayVerdict { gateway, number, model: None, verdict: Verdict::Success, reason: String::new() };
            let took = apply(&mut state, now, EventKind::Reported { reports: vec![report] }).1;
            reporting += took;
            slowest = slowest.max(took);
            reports += 1;
        }
        now += 600_000;
        let what = state.decide(now).remove(0);
        let is_last = matches!(what, EventKind::Completed { .. });
        let memory = resident().saturating_sub(before);
        let (next, took) = apply(&mut state, now, what);
        if is_last {
            println!(
                "100,000 gateways: enrolled in {enrolling:?}; waves {exposing:?}; a report takes {:?}, the slowest \
                 {slowest:?}; completed in {took:?}; {} MB, the test's names included",
                reporting / reports,
                memory >> 20
            );
            break;
        }
        exposing.push((next.len(), took));
        exposed = next;
    }
    assert_eq!(state.progress(&id).unwrap().stage, Stage::Completed);
    assert_eq!(exposing.iter().map(|e| e.0).collect::<Vec<_>>(), [1_000, 9_000, 40_000, 50_000]);
    assert_eq!(state.outstanding().count(), 0);
}
