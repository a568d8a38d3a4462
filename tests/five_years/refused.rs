//! Lets each gateway acknowledge messages that it refuses, so that the audit must name them from then on.

use std::time::Duration;

use super::actions::Scenario;
use super::truth::{DAY_MS, RefusedMessages};

/// The problem that a refusal causes ends after this time online.
const PROBLEM_TIME: Duration = Duration::from_hours(1);
const TICK: Duration = Duration::from_secs(30);

/// Sends the messages, and waits until no gateway has them as a problem. A clone inherits them with its card.
pub fn send(scenario: &mut Scenario) {
    let world = &mut scenario.world;
    for machine in &mut world.machines {
        for topic in ["misfit/a", "$SYS/reserved", "misfit/b"] {
            machine.send_untold(topic);
        }
        machine.kill();
        machine.start();
    }
    scenario.truth.refused_messages = RefusedMessages { held: 2, dropped: 1 };

    let begun_ms = world.now_ms();
    let mut skips = [TICK, PROBLEM_TIME].into_iter();
    let has_problems = |status: serde_json::Value| status["problems"].to_string().contains("data-rejected");
    while world.machines.iter().any(|machine| machine.status().is_none_or(has_problems)) {
        assert!(world.now_ms() - begun_ms < DAY_MS / 8, "a refusal stays a problem");
        if world.wait_until_idle() {
            world.skip(skips.next().unwrap_or(TICK));
        }
    }
}
