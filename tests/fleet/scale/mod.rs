//! Pushes configuration to a fleet of simulated gateways with the real downlink code, a real broker and a real cloud.
//!
//! Prints the time and resource usage of each stage (see docs/reference/rollouts.md), but asserts no timings.

mod simulated_fleet;

use std::time::Duration;

use crate::support::simulated_gateway::BAD;
use crate::support::size;
use serde_json::json;
use simulated_fleet::{SimulatedFleet, plan};

const TRIAL_TIMEOUT_S: u64 = 10;

/// Whole percents of the fleet, rounded up.
fn share(percent: usize, of: usize) -> usize {
    (of * percent).div_ceil(100)
}

#[tokio::test(flavor = "multi_thread")]
async fn good_push_reaches_whole_fleet_and_bad_push_stops_early() {
    let count = size(20, 50);
    let mut fleet = SimulatedFleet::start(count, TRIAL_TIMEOUT_S);

    let stage = fleet.begin("start");
    fleet.start_gateways(0..count);
    fleet.wait_present(count).await;
    fleet.end(stage);
    fleet.print_topics();

    // To all at once.
    let stage = fleet.begin("push to all");
    let push = fleet.push("good", 101, &plan(&[100]));
    let done = fleet.wait_rollout(&push, count, |p| p["stage"] == "completed").await;
    fleet.end(stage);
    assert_eq!((&done["succeeded"], &done["failed"]), (&json!(count), &json!(0)), "{done:#}");
    assert_eq!(fleet.kept(&push), count);
    fleet.print_timing(&push);
    fleet.print_topics();

    // A tenth of the fleet is offline.
    let away = share(10, count);
    fleet.stop_gateways(0..away).await;
    let stage = fleet.begin("push while a tenth is away");
    let push = fleet.push("away", 102, &plan(&[100]));
    fleet.wait_rollout(&push, count - away, |p| p["succeeded"] == json!(count - away)).await;
    fleet.end(stage);
    fleet.print_timing(&push);
    let stage = fleet.begin("the tenth comes back");
    let back = fleet.now("away", 102);
    fleet.start_gateways(0..away);
    let done = fleet.wait_rollout(&back, count, |p| p["stage"] == "completed").await;
    fleet.end(stage);
    assert_eq!((&done["succeeded"], &done["failed"]), (&json!(count), &json!(0)), "{done:#}");
    assert_eq!(fleet.kept(&back), count);
    fleet.print_timing(&back);

    // A document that every gateway reverts.
    let first = share(2, count);
    let stage = fleet.begin("bad push in waves of 2, 10, 50, 100 %");
    let push = fleet.push("bad", BAD, &plan(&[2, 10, 50, 100]));
    let done = fleet.wait_rollout(&push, count, |p| p["stage"] != "running" && p["stage"] != "draft").await;
    fleet.end(stage);
    assert!(done["stage"]["aborted"].is_object(), "{done:#}");
    assert_eq!(
        (&done["wave"], &done["exposed"], &done["succeeded"]),
        (&json!(0), &json!(first), &json!(0)),
        "{done:#}"
    );
    // Give any stray assignment time to arrive.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!((fleet.tried(&push), fleet.kept(&push)), (first, 0));
    fleet.wait_settled(102).await;
    fleet.print_timing(&push);
}
