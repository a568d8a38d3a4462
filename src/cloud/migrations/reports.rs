//! Converts what gateways of data format 1 have reported, and the episodes that they have sent. `[pure]`

use serde_json::Value;
use tidegate_migrations::{add, episode, for_each};

use crate::add_code;

pub use tidegate_migrations::episode::convert as episode;

/// Converts a message of the reports topic, after its signature was split off.
pub fn report(report: &mut Value) {
    for_each(report, "what/present/health/alerts/open/*", &mut episode::convert);
}

/// Converts a line of the lane `episodes`.
pub fn stored_episode(line: &mut Value) {
    for_each(line, "data", &mut episode::convert);
}

/// Converts the file with the last reports of one partition.
pub fn snapshot(snapshot: &mut Value) {
    for_each(snapshot, "gateways/*/reported", &mut |reported| {
        for path in ["alerts/status/open/*", "health/alerts/open/*"] {
            for_each(reported, path, &mut episode::convert);
        }
        for path in ["decided", "rejected", "model_results/*"] {
            for_each(reported, path, &mut add_code);
        }
        add(reported, "is_too_old", true);
    });
}
