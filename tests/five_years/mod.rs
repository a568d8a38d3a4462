//! Five years in the life of a fleet: a real server and joined gateways, whose clocks the test moves.
//!
//! The [`schedule`] draws the steps from a seed. The [`actions`] take each step in the [`world`], and note in the
//! [`truth`] what they did. After each step, the [`oracle`] compares that truth with the stored events and with all
//! that Tidegate says.
//!
//! A seed repeats the steps, but not their timing.
//!
//! These faults were planted in the server, and the scenario found them:
//!
//! - A report of over 30 days ago counts as recent: "false ok: gw-2 is shown as online, but has been away".
//! - An episode ends while its gateway is offline: "false ok: an alert was resolved while its condition held".
//! - A restored audit waits for no report: "false ok: the audit vouches for gw-2, which has missed the restore".
//! - A chart holds a silent device's value for a week: "the chart of … has … on a day without a value".
//! - The sink stores duplicates: "reading 6 is stored twice".
//! - Renewed tokens expire with the first one: "gw-0 is stranded".

mod actions;
mod oracle;
mod refused;
mod schedule;
mod truth;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use self::actions::Scenario;
use self::schedule::{GatewayStep, Step};
use crate::support::{seeds, size};

#[test]
#[ignore = "needs mounts"]
fn fleet_loses_nothing_and_tells_the_truth_for_five_years() {
    let decks = size(1, 2);
    let failed: Vec<u64> = seeds(size(1, 3)).filter(|seed| !passes(*seed, decks)).collect();
    assert!(failed.is_empty(), "the seeds {failed:?} have failed");
}

/// A restored server has no report of such a gateway, and once showed its devices as "ok".
#[test]
#[ignore = "needs mounts"]
fn devices_are_stale_after_their_gateway_has_missed_a_restore() {
    Scenario::start().take(Step::Gateway(0, GatewayStep::MissRestore));
}

/// Prints each step before it is taken, so a failure follows the steps that have led to it.
fn passes(seed: u64, decks: u64) -> bool {
    println!("the steps of seed {seed}:");
    let begun = Instant::now();
    let mut scenario = Scenario::start();
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        refused::send(&mut scenario);
        for step in schedule::draw(seed, decks) {
            println!("  {:5.1} s, day {:4}: {step}", begun.elapsed().as_secs_f64(), scenario.day());
            scenario.take(step);
        }
    }));
    if outcome.is_ok() {
        let readings = scenario.truth.readings.len();
        println!("seed {seed} has passed: {} days and {readings} readings in {:.0?}", scenario.day(), begun.elapsed());
    } else {
        let logs = scenario.world.save_logs(&format!("five-years-{seed}"));
        println!("seed {seed} has failed at the last step above; the logs are in {}", logs.display());
    }
    outcome.is_ok()
}
