//! Lists the alert rules, the receivers and their coverage, and tries rules on the stored events.

use std::sync::Arc;

use hyper::StatusCode;
use warp::reply::Response;

use super::descriptions::parse_body;
use super::response::{ApiError, Query, json, json_with_summary};
use super::{ApiContext, AuthorizedRequest, no_handler};
use crate::monitoring::Monitoring;
use tidegate_alerts::Alerts;
use tidegate_api::routes::Operation;
use tidegate_api::rules::{DryRunRequest, Flaw, FleetReceivers, ReceiverSettings};
use tidegate_config::receivers::Receiver;
use tidegate_control::RequestError;
use tidegate_control::coverage::{Coverage, CoverageInputs};
use tidegate_control::state::descriptions::{Descriptions, check_rules};
use tidegate_control::views::rules::{all_rules, coverage_view, device_watches};
use tidegate_history::known_devices::known_device;
use tidegate_readings::rules::Rule;

/// Maximum number of watches in a response.
const WATCHES_MAX: usize = 10_000;

pub async fn handle(shared: &ApiContext, request: &AuthorizedRequest<'_>, body: &[u8]) -> Result<Response, ApiError> {
    match request.operation {
        Operation::ListRules => {
            let targets = shared.control.descriptions.rule_targets()?;
            // A process without alerts still lists the rules.
            let unjudged = shared.monitoring.with_alerts(Alerts::unjudged_counts).await.unwrap_or_default();
            let list = shared.monitoring.with_coverage(move |inputs| all_rules(&targets, &inputs, &unjudged)).await?;
            Ok(json(StatusCode::OK, &list))
        }
        Operation::GetCoverage => {
            let gateway = request.query.get("gateway").map(str::to_owned);
            let limit = if request.query.flag("brief")? { 0 } else { WATCHES_MAX };
            let view = shared.monitoring.with_coverage(move |inputs| coverage_view(&inputs, gateway.as_deref(), limit));
            Ok(json(StatusCode::OK, &view.await?))
        }
        Operation::ListWatches => watches(shared, request.query).await,
        Operation::ListReceivers => {
            let Descriptions { version, receivers, .. } = shared.control.descriptions.current()?;
            Ok(json(StatusCode::OK, &FleetReceivers { version, items: receivers.iter().map(settings).collect() }))
        }
        Operation::DryRunRules => dry_run(shared, parse_body(body)?).await,
        _ => Err(no_handler(request)),
    }
}

/// Returns what an operator should know about `rules` and `receivers`, which are new in `descriptions`.
pub async fn warnings(
    monitoring: &Monitoring,
    descriptions: Descriptions,
    rules: Vec<Rule>,
    receivers: Vec<String>,
) -> Vec<String> {
    if rules.is_empty() && receivers.is_empty() {
        return Vec::new();
    }
    let checking = monitoring.with_coverage(move |mut inputs| {
        // A local rule may have the name of a new one.
        if receivers.is_empty() {
            inputs.gateways.values_mut().for_each(|gateway| gateway.local = None);
        }
        warnings_about(&CoverageInputs { descriptions, ..inputs }, &rules, &receivers)
    });
    checking.await.unwrap_or_else(|error| vec![format!("cannot check the coverage: {error}")])
}

fn warnings_about(inputs: &CoverageInputs, rules: &[Rule], receivers: &[String]) -> Vec<String> {
    let coverage = Coverage::of(inputs);
    let is_new = |flaw: &Flaw| {
        flaw.rule.as_ref().is_none_or(|name| rules.iter().any(|rule| rule.name == *name))
            && flaw.receiver.as_ref().is_none_or(|name| receivers.contains(name))
    };
    let mut warnings: Vec<String> = coverage.flaws(inputs).into_iter().filter(is_new).map(|flaw| flaw.text).collect();
    let new_rules = coverage.rules.iter().filter(|covered| rules.contains(&covered.rule));
    warnings.extend(new_rules.filter_map(|covered| covered.describe_doubt(inputs)));
    if rules.iter().any(is_judged_by_gateways) {
        warnings
            .extend(coverage.unknown.map(|reason| format!("cannot count the series that the rules watch: {reason}")));
    }
    warnings
}

/// Covers only one device, because each open page of a device asks for this again and again.
async fn watches(shared: &ApiContext, query: &Query) -> Result<Response, ApiError> {
    let [Some(gateway), Some(device)] = ["gateway", "device"].map(|name| query.get(name).map(str::to_owned)) else {
        return Err(ApiError::bad_request("the parameter gateway or device is missing; /v1/devices lists both"));
    };
    let silences = shared.monitoring.with_alerts(Alerts::view).await?.silences;
    let topic = shared.control.descriptions.clone();
    let listing = shared.monitoring.with_history(move |described| {
        let mut inputs = topic.coverage_inputs()?;
        inputs.gateways.retain(|id, _| *id == gateway);
        inputs.devices = Arc::new(known_device(&described.history, &gateway, &device)?.into_iter().collect());
        Ok(device_watches(topic.rule_targets()?, &inputs, &device, &silences))
    });
    Ok(json(StatusCode::OK, &listing.await?))
}

async fn dry_run(shared: &ApiContext, DryRunRequest { rules }: DryRunRequest) -> Result<Response, ApiError> {
    check_rules(&rules).map_err(RequestError::from)?;
    let tried = judged_by_gateways(&rules);
    let mut result = shared.monitoring.with_history(move |history| history.dry_run(&tried)).await?;
    for rule in rules.iter().filter(|rule| !is_judged_by_gateways(rule)) {
        result.warnings.push(format!("the rule {} was not tried: it is disabled, or not about readings", rule.name));
    }
    let mut descriptions = shared.control.descriptions.current()?;
    descriptions.rules = Arc::new(rules.clone());
    result.warnings.extend(warnings(&shared.monitoring, descriptions, rules, Vec::new()).await);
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
