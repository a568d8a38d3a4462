//! Lists the alert rules, each with its coverage and the gateways that do not have it yet. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use crate::coverage::{Coverage, CoverageInputs, RuleCoverage, Subject};
use crate::state::alert_rules::{Obstacle, RuleTarget, RuleTargets, SelectionSummary};
use crate::state::descriptions::Descriptions;
use tidegate_api::alerts::Silence;
use tidegate_api::rules::{
    CoverageView, DeviceWatch, DeviceWatches, FleetRules, GatewayNames, RuleStatus, UnjudgedCounts, WatchView,
};
use tidegate_config::fleet_rules::default_rules;
use tidegate_readings::rules::{Labels, Rule, When};

const LOCAL_RULES_MAX: usize = 1000;

/// Lists the fleet's rules, and then the local ones. Gateways that have the same local rule share one item.
pub fn all_rules(targets: &RuleTargets, inputs: &CoverageInputs, unjudged: &UnjudgedCounts) -> FleetRules {
    let coverage = Coverage::of(inputs);
    let mut list = fleet_rules(targets);
    for RuleStatus { rule, condition, .. } in &mut list.items {
        *condition = Rule { gateway: inputs.names.name_of(&rule.gateway), ..rule.clone() }.describe();
    }
    let mut local = BTreeMap::new();
    for covered in &coverage.rules {
        let status = if let Some(gateway) = &covered.local_to {
            let rule = Rule { gateway: "*".to_owned(), ..covered.rule.clone() };
            let key = (rule.name.clone(), rule.describe(), rule.severity);
            let status = local.entry(key).or_insert_with(|| initial_status(&rule));
            status.gateways += 1;
            status.local_on.add(gateway);
            Some(status)
        } else {
            list.items.iter_mut().find(|status| status.rule.name == covered.rule.name)
        };
        if let Some(status) = status {
            add_coverage(status, covered, &coverage, unjudged);
        }
    }
    if local.len() > LOCAL_RULES_MAX {
        list.warnings.push(format!("only {LOCAL_RULES_MAX} of {} local rules are listed", local.len()));
    }
    list.items.extend(local.into_values().take(LOCAL_RULES_MAX));
    list.warnings.extend(coverage.flaws(inputs).into_iter().map(|flaw| flaw.text));
    list.warnings.extend(coverage.unknowns(inputs));
    list
}

/// Lists up to `limit` watches of one gateway, or of all.
pub fn coverage_view(inputs: &CoverageInputs, only: Option<&str>, limit: usize) -> CoverageView {
    let coverage = Coverage::of(inputs);
    let mut items = Vec::new();
    let mut omitted = 0;
    for RuleCoverage { rule, local_to, watches, .. } in &coverage.rules {
        for watch in watches.iter().filter(|watch| only.is_none_or(|gateway| watch.subject.gateway == gateway)) {
            if items.len() >= limit {
                omitted += 1;
                continue;
            }
            let Subject { gateway, device, series } = watch.subject.clone();
            let receivers = watch.receivers.to_vec();
            let is_local = local_to.is_some();
            items.push(WatchView { rule: rule.name.clone(), is_local, gateway, device, series, receivers });
        }
    }
    CoverageView { items, omitted, flaws: coverage.flaws(inputs), unknown: coverage.unknowns(inputs) }
}

/// Lists the watches of `device`. `inputs` has no other device, and no other gateway than its own.
pub fn device_watches(
    mut targets: RuleTargets,
    inputs: &CoverageInputs,
    device: &str,
    silences: &[Silence],
) -> DeviceWatches {
    targets.gateways.retain(|id, _| inputs.gateways.contains_key(id));
    let FleetRules { items: statuses, mut warnings } = fleet_rules(&targets);
    let lacked: BTreeSet<&String> =
        statuses.iter().filter(|status| status.lacking.count > 0).map(|status| &status.rule.name).collect();
    let coverage = Coverage::of(inputs);
    let mut unwatched: BTreeSet<&String> =
        inputs.devices.iter().flat_map(|known| &known.series).map(|series| &series.name).collect();
    let mut items = Vec::new();
    for covered in &coverage.rules {
        let rule = &covered.rule;
        let is_local = covered.local_to.is_some();
        let is_of_gateway = !rule.when.is_about_readings();
        let mut by_receivers = BTreeMap::new();
        for watch in &covered.watches {
            let subject = &watch.subject;
            // This leaves out the server, and other devices that a rule about silence expects.
            if subject.gateway.is_empty() || (!is_of_gateway && subject.device != device) {
                continue;
            }
            let item = by_receivers.entry(&watch.receivers).or_insert_with(|| DeviceWatch {
                rule: rule.name.clone(),
                condition: describe_without_selection(rule),
                severity: rule.severity,
                is_local,
                is_lacking: !is_local && lacked.contains(&rule.name),
                is_silenced: silences.iter().any(|silence| silence.covers(&subject.key(rule))),
                is_of_gateway,
                series: Vec::new(),
                receivers: watch.receivers.to_vec(),
            });
            if !subject.series.is_empty() {
                item.series.push(subject.series.clone());
                unwatched.remove(&subject.series);
            }
        }
        items.extend(by_receivers.into_values());
        warnings.extend(covered.describe_misfits(inputs).map(|text| format!("the rule {} {text}", rule.name)));
    }
    items.sort_by_key(|item| item.is_of_gateway);
    if inputs.gateways.is_empty() {
        warnings.push("the fleet's rules do not reach this device, because its gateway has not joined".to_owned());
    }
    warnings.extend(coverage.unknowns(inputs));
    DeviceWatches { items, unwatched: unwatched.into_iter().cloned().collect(), warnings }
}

fn describe_without_selection(rule: &Rule) -> String {
    let any = || "*".to_owned();
    Rule { gateway: any(), device: any(), group: None, labels: Labels::new(), ..rule.clone() }.describe()
}

fn add_coverage(status: &mut RuleStatus, covered: &RuleCoverage, coverage: &Coverage, unjudged: &UnjudgedCounts) {
    // The devices of a model are unknown until its first score.
    let is_fleet_alarm = covered.rule.when == When::Alarm && covered.local_to.is_none();
    if is_fleet_alarm || !covered.watches.is_empty() {
        status.receivers.extend(covered.receivers.iter().cloned());
        status.receivers.sort_unstable();
        status.receivers.dedup();
    }
    let is_partial = coverage.unknown.is_some() && covered.rule.when.is_about_readings();
    if !covered.rule.enabled || (is_partial && covered.watches.is_empty()) {
        return;
    }
    let watched = status.watched.get_or_insert_default();
    watched.count += covered.watches.iter().filter(|watch| !watch.subject.gateway.is_empty()).count() as u64;
    watched.unreachable += covered.unreachable;
    watched.is_partial = is_partial;
    if let Some(by_gateway) = unjudged.get(&covered.rule.name) {
        watched.unjudged += match &covered.local_to {
            Some(gateway) => by_gateway.get(gateway).copied().unwrap_or(0),
            None => by_gateway.values().sum(),
        };
    }
}

/// Returns the list without the series that the rules watch. It takes a pass over all rules for each gateway.
fn fleet_rules(RuleTargets { descriptions, gateways }: &RuleTargets) -> FleetRules {
    let rules = descriptions.rules_with_defaults();
    let indexes: BTreeMap<&str, usize> = rules.iter().enumerate().map(|(index, rule)| (&*rule.name, index)).collect();
    let mut items: Vec<RuleStatus> = rules.iter().map(initial_status).collect();
    for (index, status) in items.iter_mut().enumerate() {
        status.has_default = default_rules().any(|default| default.name == status.rule.name);
        status.is_set = index < descriptions.rules.len();
    }
    let mut held = GatewayNames::default();
    let mut too_large = GatewayNames::default();
    let mut outdated = GatewayNames::default();
    let mut staged = GatewayNames::default();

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
            None if !is_current && target.has_staged_rules => staged.add(gateway),
            None if !is_current && lacked.is_empty() => outdated.add(gateway),
            None => {}
        }
    }

    let findings = [
        (held, Obstacle::UnknownRules.to_string()),
        (too_large, Obstacle::TooLarge.to_string()),
        (staged, "the rules of a revision apply there, and are listed once its rollout is completed".to_owned()),
        (outdated, "a rule that was removed or narrowed may still apply there".to_owned()),
    ];
    let findings = findings.into_iter().filter(|(gateways, _)| gateways.count > 0);
    FleetRules { items, warnings: findings.map(|(gateways, finding)| format!("{gateways}: {finding}")).collect() }
}

fn initial_status(rule: &Rule) -> RuleStatus {
    RuleStatus {
        rule: rule.clone(),
        condition: rule.describe(),
        has_default: false,
        is_set: false,
        watched: None,
        gateways: 0,
        lacking: GatewayNames::default(),
        local_on: GatewayNames::default(),
        receivers: Vec::new(),
    }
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
