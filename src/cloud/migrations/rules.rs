//! Removes the kinds of rules that only data format 1 had. The default rule `unhealthy` reports all that they did. `[pure]`

use serde_json::Value;
use tidegate_migrations::for_each;

const FORMER_KINDS: [&str; 3] = ["disk-full", "not-storing", "not-notifying"];

/// Converts a change in the descriptions topic, or anything else with a list of `rules`.
pub fn convert(change: &mut Value) {
    for_each(change, "rules", &mut |rules| {
        if let Value::Array(rules) = rules {
            rules.retain(|rule| !is_former_kind(&rule["when"]));
        }
    });
}

pub(crate) fn is_former_kind(when: &Value) -> bool {
    FORMER_KINDS.iter().any(|kind| when == kind)
}
