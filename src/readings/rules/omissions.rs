//! Decides whether the part of an event that gives no readings matters to a rule. `[pure]`

use std::collections::BTreeSet;

use super::evaluator::{Evaluator, WHOLE_DEVICE};
use super::rule::Rule;
use crate::series::Omission;

/// Returns whether `omission` may hide a series that is already watched, or that a rule names.
///
/// `read` has the series that the event did give. A pattern such as `*temp` names no series. Otherwise every device
/// that sends a long array of raw samples would be reported.
pub(super) fn hides_watched_series<'n>(
    evaluator: &Evaluator,
    device: &str,
    omission: &Omission,
    read: impl Iterator<Item = &'n str>,
) -> bool {
    let part = match omission {
        Omission::LongArray { name, .. } | Omission::DeepField { name } => name.as_str(),
        Omission::TooManyReadings | Omission::SenmlRecord { .. } => "",
        Omission::LongName | Omission::InvalidSummary | Omission::Unsummarized { .. } => return false,
    };
    let is_in_part = |name: &str| {
        let is_boundary = |rest: &str| part.is_empty() || rest.is_empty() || rest.starts_with(['[', '.', '*']);
        name != WHOLE_DEVICE && name.strip_prefix(part).is_some_and(is_boundary)
    };
    let read = BTreeSet::from_iter(read);
    let lacks_series = |rule: &Rule| {
        rule.series.as_deref().is_some_and(is_in_part)
            && evaluator.rules().selects_device(rule, device)
            && !read.iter().any(|name| rule.selects_series(name))
    };
    let mut known = evaluator.devices.get(device).into_iter().flat_map(|device| &device.series);
    known.any(|(name, series)| series.is_watched() && is_in_part(name) && !read.contains(name.as_str()))
        || evaluator.rules().rules.iter().any(lacks_series)
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use crate::rules::Limit;
    use crate::rules::tests::Gateway;

    #[test]
    fn limit_of_an_event_is_reported_only_if_it_hides_a_watched_series() {
        let long = json!({ "cell": vec![3; 101], "cells": 101 });
        let deep = json!({ "a": { "b": { "c": { "d": { "e": { "f": { "g": { "t": 1 } } } } } } } });
        let wide = Value::from((0..=2000).map(|n| (format!("s{n:04}"), json!(n))).collect::<Map<_, _>>());
        for (series, before, data, is_reported) in [
            ("cell[*]", json!({}), &long, true),
            ("*]", json!({ "cell": [3, 3] }), &long, true),
            ("*temp", json!({ "temp": 3 }), &long, false),
            ("cells", json!({}), &long, false),
            ("a.b.c.d.e.f.g.t", json!({}), &deep, true),
            ("t", json!({ "t": 3 }), &deep, false),
            ("s2000", json!({}), &wide, true),
            ("s0001", json!({}), &wide, false),
        ] {
            let mut gateway = Gateway::with(&json!([{ "name": "high", "series": series, "above": 5000 }]));
            gateway.post(0, &before);
            gateway.post(1, data);
            let limit = gateway.evaluator.take_limit().map(|(limit, _)| limit);
            assert_eq!(limit, is_reported.then_some(Limit::Event), "{series}");
        }
    }
}
