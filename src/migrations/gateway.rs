//! Converts a gateway's files. Data formats 1 and 2 differ only in the state of the alert rules. `[pure]`

use serde_json::Value;

use crate::episode::{self, Finding};
use crate::{add, for_each, take};

/// Converts the files `alerts-fleet` and `alerts-local`.
pub fn alerts(state: &mut Value) {
    for_each(state, "unsent/*", &mut episode::convert);
    for_each(state, "ended/*", &mut episode::convert);
    for_each(state, "evaluator/devices/*/series/*/conditions/*", &mut |condition| {
        let series = condition["episode"]["series"].as_str().unwrap_or_default().to_owned();
        for_each(condition, "episode", &mut episode::convert);
        for_each(condition, "stage/ending", &mut |ending| {
            if let Some(Value::String(sentence)) = take(ending, "summary") {
                add(ending, "observation", Finding::parse(&sentence, &series).observation);
            }
        });
    });
}
