//! Lists the fleet's alert rules and receivers, and tries rules on the stored events.

use hyper::StatusCode;
use tokio::task::spawn_blocking;
use warp::reply::Response;

use super::descriptions::parse_body;
use super::response::{Problem, json, json_with_summary};
use super::{ApiContext, AuthorizedRequest, no_handler};
use crate::monitoring::{Monitoring, QueryError};
use tidegate_api::rules::{DryRunRequest, FleetReceivers, FleetRules, ReceiverSettings, Watched};
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_control::RequestError;
use tidegate_control::state::descriptions::{Descriptions, check_rules};
use tidegate_control::views::rules::fleet_rules;
use tidegate_readings::rules::{Rule, When};

pub async fn handle(shared: &ApiContext, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, Problem> {
    match request.path {
        ["alerts", "rules"] => Ok(json(StatusCode::OK, &list_rules(shared).await?)),
        ["alerts", "receivers"] => {
            let Descriptions { version, receivers, .. } = shared.control.descriptions.current()?;
            Ok(json(StatusCode::OK, &FleetReceivers { version, items: receivers.iter().map(settings).collect() }))
        }
        ["alerts", "dry-run"] => dry_run(shared, parse_body(body)?).await,
        _ => Err(no_handler(request)),
    }
}

/// Returns what an operator should know about `rules`, which are new.
pub async fn warnings(monitoring: &Monitoring, descriptions: &Descriptions, rules: &[Rule]) -> Vec<String> {
    let mut warnings = selection_warnings(monitoring, &judged_by_gateways(rules)).await;
    warnings.extend(receiver_warning(descriptions, rules));
    warnings
}

async fn list_rules(shared: &ApiContext) -> Result<FleetRules, Problem> {
    let targets = shared.control.descriptions.rule_targets()?;
    let descriptions = targets.descriptions.clone();
    let listing = spawn_blocking(move || fleet_rules(&targets)).await;
    let mut list = listing.map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;

    match count_watched(&shared.monitoring, &judged_by_gateways(&descriptions.rules)).await {
        Ok(counts) => {
            let counted = list.items.iter_mut().filter(|item| is_judged_by_gateways(&item.rule));
            for (item, watched) in counted.zip(counts) {
                item.watched = Some(watched);
                list.warnings.extend(selection_warning(&item.rule, watched));
            }
        }
        Err(error) => list.warnings.push(not_counted(&error)),
    }
    list.warnings.extend(receiver_warning(&descriptions, &descriptions.rules_with_defaults()));
    Ok(list)
}

async fn dry_run(shared: &ApiContext, DryRunRequest { rules }: DryRunRequest) -> Result<Response, Problem> {
    check_rules(&rules).map_err(RequestError::from)?;
    let tried = judged_by_gateways(&rules);
    let simulated = tried.clone();
    let mut result = shared.monitoring.with_history(move |history| history.dry_run(&simulated)).await?;
    for rule in rules.iter().filter(|rule| !is_judged_by_gateways(rule)) {
        result.warnings.push(format!("the rule {} was not tried: it is disabled, or not about readings", rule.name));
    }
    result.warnings.extend(selection_warnings(&shared.monitoring, &tried).await);
    Ok(json_with_summary(StatusCode::OK, &result, "changed nothing"))
}

fn settings(receiver: &Receiver) -> ReceiverSettings {
    let has_token = receiver.token.is_some();
    ReceiverSettings { receiver: receiver.without_secrets(), has_token, has_ca: receiver.ca.is_some() }
}

fn is_judged_by_gateways(rule: &Rule) -> bool {
    rule.enabled && rule.when.is_about_readings()
}

fn judged_by_gateways(rules: &[Rule]) -> Vec<Rule> {
    rules.iter().filter(|rule| is_judged_by_gateways(rule)).cloned().collect()
}

async fn count_watched(monitoring: &Monitoring, rules: &[Rule]) -> Result<Vec<Watched>, QueryError> {
    if rules.is_empty() {
        return Ok(Vec::new());
    }
    let rules = rules.to_vec();
    monitoring.with_history(move |history| history.count_watched(&rules)).await
}

async fn selection_warnings(monitoring: &Monitoring, rules: &[Rule]) -> Vec<String> {
    match count_watched(monitoring, rules).await {
        Ok(counts) => rules.iter().zip(counts).filter_map(|(rule, watched)| selection_warning(rule, watched)).collect(),
        Err(error) => vec![not_counted(&error)],
    }
}

fn not_counted(error: &QueryError) -> String {
    format!("cannot count the series that the rules watch: {error}")
}

fn selection_warning(rule: &Rule, Watched { count, unreachable, is_partial }: Watched) -> Option<String> {
    let name = &rule.name;
    let noun = if rule.selects_series("") { "device" } else { "series" };
    if unreachable > 0 {
        return Some(format!(
            "the rule {name} does not watch each {noun} that it matches, because {unreachable} came from other \
             producers or from gateways that have not joined; let those gateways join, or put the rule into edge.toml"
        ));
    }
    // A model has no series of alarms until its first one.
    let is_idle = count == 0 && !is_partial && rule.when != When::Alarm;
    let has_pattern = rule.gateway != "*" && rule.gateway.contains('*');
    let hint = if has_pattern { "; a pattern matches the IDs of gateways, not their names" } else { "" };
    is_idle.then(|| format!("the rule {name} matches no {noun} so far; check its names, group and labels{hint}"))
}

fn receiver_warning(descriptions: &Descriptions, rules: &[Rule]) -> Option<String> {
    let receivers = descriptions.receivers.iter().filter(|receiver| receiver.format != NotifyFormat::Heartbeat);
    let mut enabled = rules.iter().filter(|rule| rule.enabled);
    let Some(lowest) = receivers.map(|receiver| receiver.severity).min() else {
        let text = "there is no receiver, so nobody is notified; add one with \"tidegate alerts receivers set\"";
        return enabled.next().map(|_| text.to_owned());
    };
    let unheard: Vec<&str> = enabled.filter(|rule| rule.severity < lowest).map(|rule| rule.name.as_str()).collect();
    (!unheard.is_empty()).then(|| format!("no receiver takes the severity of {}", unheard.join(", ")))
}
