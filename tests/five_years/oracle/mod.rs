//! Compares the stored events, and all that Tidegate says, with the truth.
//!
//! There are two kinds of check. An `assert!` states what must hold at every moment, such as that nothing is stored
//! twice. A [`Verdict`] states what must hold soon, and the caller lets time pass until it does.
//!
//! The oracle takes its rules from the documentation, and shares only the types of the API with the product.

mod alerts;
mod audit;
mod charts;
mod events;
mod gateways;

use super::truth::{ServerState, Truth};
use super::world::World;

pub use self::events::has_stored;
pub use self::gateways::{check_rollout, has_successes, shows_clone, shows_trust_bundle, shows_wrong_clock};

const CLOCK_WRONG: &str = "clock-wrong";

/// The error describes the first thing that is not right yet.
pub type Verdict = Result<(), String>;

/// Checks everything, the cheap parts first. The check after this step has begun at `begun_ms`.
pub fn judge(world: &World, truth: &Truth, begun_ms: i64) -> Verdict {
    alerts::assert_notifications_are_true(world, truth);
    match truth.plant.server {
        ServerState::Off => {}
        ServerState::DiskFull => {
            gateways::read_views(world, truth)?;
            alerts::check_full_server(world)?;
            audit::check_full_server(world)?;
        }
        ServerState::Healthy => {
            gateways::check_views(world, truth)?;
            let alerts = alerts::check_open_alerts(world, truth, begun_ms)?;
            alerts::check_notifications(world, truth, begun_ms, &alerts)?;
            let audit = audit::read(world, truth, begun_ms)?;
            let stored = events::check(world, truth, begun_ms)?;
            audit::check_counts(&audit, truth, &stored, &alerts)?;
            charts::check(world, truth, &stored, &alerts)?;
            gateways::check_list(world, truth)?;
        }
    }
    gateways::check_machines(world, truth)
}

pub fn require(condition: bool, otherwise: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(otherwise()) }
}
