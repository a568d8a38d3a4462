//! Tests the coverage of one store.

use serde_json::{Value, json};

use super::*;
use crate::state::descriptions::ChangeOrigin;

/// Returns the gateway `store` in the group `cold`, whose freezer's `door` says `text`.
fn store(text: &str, mut change: Value) -> CoverageInputs {
    let number = if text == "false" { Some(0.0) } else { text.parse().ok() };
    let series = vec![KnownSeries { name: "door".into(), at_ms: 0, text: text.into(), number }];
    let device = KnownDevice { gateway: "store".into(), name: "freezer".into(), seen_ms: 0, series };
    let profile = Profile { groups: vec!["cold".into()], ..Profile::default() };
    let gateways = [("store".to_owned(), CoveredGateway { profile, ..CoveredGateway::default() })].into();
    let mut inputs = CoverageInputs { gateways, devices: Arc::new(vec![device]), ..CoverageInputs::default() };
    change["version"] = 0.into();
    inputs.descriptions.apply(&serde_json::from_str(&change.to_string()).unwrap(), ChangeOrigin::default()).unwrap();
    inputs
}

fn receiver(name: &str, labels: &Value) -> Value {
    json!({ "name": name, "url": "https://ntfy.example/7", "labels": labels })
}

#[test]
fn rule_watches_only_values_that_can_break_it() {
    let cases = [
        ("open", json!({ "equals": "Open" }), Fit::Impossible),
        ("open", json!({ "above": 0 }), Fit::Impossible),
        ("open", json!({ "equals": "1" }), Fit::Impossible),
        ("false", json!({ "equals": "True" }), Fit::Impossible),
        ("closed", json!({ "equals": "unavailable" }), Fit::Impossible),
        ("closed", json!({ "equals": "Open" }), Fit::Doubtful),
        ("closed", json!({ "equals": "true" }), Fit::Doubtful),
        ("7", json!({ "equals": "ERROR" }), Fit::Doubtful),
        ("closed", json!({ "equals": "open" }), Fit::Plausible),
        ("false", json!({ "equals": "true" }), Fit::Plausible),
        ("false", json!({ "above": 0 }), Fit::Plausible),
        ("unavailable", json!({ "above": 0 }), Fit::Plausible),
        ("null", json!({ "above": 0 }), Fit::Plausible),
        ("open", json!({ "when": "silent" }), Fit::Plausible),
    ];
    for (text, mut rule, fit) in cases {
        rule["name"] = "ajar".into();
        rule["series"] = "door".into();
        let inputs = store(text, json!({ "rules": [rule], "series": [{ "no_value": ["unavailable"] }] }));
        let covered = Coverage::of(&inputs).rules.remove(0);
        assert_eq!(covered.watches.is_empty(), fit == Fit::Impossible, "{text} {rule}");
        assert_eq!(covered.doubt.is_some(), fit == Fit::Doubtful, "{text} {rule}");
    }
}

#[test]
fn watch_names_the_receivers_of_its_group_and_labels() {
    let receivers = [
        receiver("site", &json!({ "group": "cold" })),
        receiver("cook", &json!({ "kind": "fish" })),
        receiver("baker", &json!({ "kind": "bread" })),
    ];
    let rule = json!({ "name": "ajar", "series": "door", "equals": "open" });
    let labels = json!({ "store": { "freezer": { "kind": "fish" } } });
    let inputs = store("closed", json!({ "rules": [rule], "receivers": receivers, "labels": labels }));
    let coverage = Coverage::of(&inputs);
    assert_eq!(coverage.rules[0].watches[0].receivers.join(" "), "cook site");
    let unused: Vec<String> = coverage.flaws(&inputs).into_iter().filter_map(|flaw| flaw.receiver).collect();
    assert_eq!(unused, ["baker"]);
}

#[test]
fn incomplete_history_gives_only_the_certain_flaws() {
    let receivers = [
        receiver("all", &json!({})),
        receiver("oven", &json!({ "device": "oven" })),
        receiver("typo", &json!({ "group": "colds" })),
    ];
    let rule = json!({ "name": "hot", "series": "temp", "above": 200 });
    let mut inputs = store("closed", json!({ "rules": [rule], "receivers": receivers }));
    assert_eq!(Coverage::of(&inputs).flaws(&inputs).len(), 3);

    inputs.unknown = Some("history is off".into());
    let coverage = Coverage::of(&inputs);
    let flaws = coverage.flaws(&inputs);
    assert!(flaws.len() == 1 && flaws[0].text.ends_with("did you mean \"cold\"?"), "{flaws:?}");
    let unknowns = coverage.unknowns(&inputs).concat();
    assert!(unknowns.contains("history is off") && unknowns.contains("local rules of store"), "{unknowns}");
}

#[test]
fn rule_about_problems_covers_the_server_and_reaches_receivers_of_critical_alerts() {
    let mut phone = receiver("phone", &json!({}));
    phone["severity"] = "critical".into();
    let rule = json!({ "name": "of-group", "when": "unhealthy", "group": "cold" });
    let coverage = Coverage::of(&store("closed", json!({ "rules": [rule], "receivers": [phone] })));
    let watches = |name: &str| -> Vec<String> {
        let covered = coverage.rules.iter().find(|covered| covered.rule.name == name).unwrap();
        let describe = |watch: &Watch| format!("{}: {}", watch.subject.describe(&Names::default()), watch.receivers[0]);
        covered.watches.iter().map(describe).collect()
    };
    assert_eq!(watches("unhealthy"), ["the server: phone", "store: phone"]);
    assert_eq!(watches("of-group"), ["store: phone"]);
}
