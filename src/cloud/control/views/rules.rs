//! Lists the fleet's alert rules, each with the gateways that do not have it yet. `[pure]`

use std::collections::BTreeMap;

use crate::state::alert_rules::{Obstacle, RuleTarget, RuleTargets, SelectionSummary};
use crate::state::descriptions::Descriptions;
use tidegate_api::rules::{FleetRules, GatewayNames, RuleStatus};
use tidegate_readings::rules::Rule;

/// Returns the list without the series that the rules watch. It takes a pass over all rules for each gateway.
pub fn fleet_rules(RuleTargets { descriptions, gateways }: &RuleTargets) -> FleetRules {
    let rules = descriptions.rules_with_defaults();
    let indexes: BTreeMap<&str, usize> = rules.iter().enumerate().map(|(index, rule)| (&*rule.name, index)).collect();
    let mut items: Vec<RuleStatus> = rules.iter().map(initial_status).collect();
    let mut held = GatewayNames::default();
    let mut too_large = GatewayNames::default();
    let mut outdated = GatewayNames::default();

    for (gateway, target) in gateways {
        let selection = descriptions.select(&rules, gateway, &target.profile);
        let wanted = SelectionSummary::of(&selection);
        let is_current = target.reported.as_ref().and_then(|stamp| stamp.digest) == wanted.digest;
        let lacked =
            if is_current { Vec::new() } else { lacked_rules(descriptions, &selection.rules, gateway, target) };
        for rule in &selection.rules {
            items[indexes[&*rule.name]].gateways += 1;
        }
        for rule in &lacked {
            items[indexes[&*rule.name]].lacking.add(gateway);
        }
        match target.obstacle {
            Some(Obstacle::UnknownRules) => held.add(gateway),
            Some(Obstacle::TooLarge) => too_large.add(gateway),
            None if !is_current && lacked.is_empty() => outdated.add(gateway),
            None => {}
        }
    }

    let findings = [
        (held, Obstacle::UnknownRules.to_string()),
        (too_large, Obstacle::TooLarge.to_string()),
        (outdated, "a rule that was removed or narrowed may still apply there".to_owned()),
    ];
    let findings = findings.into_iter().filter(|(gateways, _)| gateways.count > 0);
    FleetRules { items, warnings: findings.map(|(gateways, finding)| format!("{gateways}: {finding}")).collect() }
}

fn initial_status(rule: &Rule) -> RuleStatus {
    let lacking = GatewayNames::default();
    RuleStatus { rule: rule.clone(), condition: rule.describe(), watched: None, gateways: 0, lacking }
}

/// Returns those of the `wanted` rules that a gateway with an outdated digest is not known to have.
fn lacked_rules<'r>(
    descriptions: &Descriptions,
    wanted: &'r [Rule],
    gateway: &str,
    target: &RuleTarget,
) -> Vec<&'r Rule> {
    let reported = target.reported.clone().unwrap_or_default();
    let Some(version) = descriptions.version_of(&reported) else {
        return wanted.iter().collect();
    };
    let is_unchanged = |rule: &Rule| descriptions.version_of_rule(&rule.name) <= version;
    let unchanged: Vec<Rule> = wanted.iter().filter(|rule| is_unchanged(rule)).cloned().collect();
    let lacks_only_new_rules =
        SelectionSummary::of(&descriptions.select(&unchanged, gateway, &target.profile)).digest == reported.digest;
    let has_tables = descriptions.tables_version <= version;
    // The cloud does not remember which groups and labels the gateway had when it got its rules.
    let selects_by_name = |rule: &Rule| rule.group.is_none() && rule.labels.is_empty();
    let has = |rule: &Rule| is_unchanged(rule) && (lacks_only_new_rules || (has_tables && selects_by_name(rule)));
    wanted.iter().filter(|rule| !has(rule)).collect()
}
