//! Describes a rollout's state in words. [pure]

use std::fmt::Write as _;

use serde_json::Value;

use crate::shared::text::{document_label, escape_control, text};
use tidegate_common::event::Timestamp;
use tidegate_fleet::release;

/// Maximum number of failed gateways that `tidegate rollout show` lists. The same limit applies to pending gateways.
const FAILURES_SHOWN: usize = 10;

/// Returns the rollout's stage as one word, such as "running", "paused" or "aborted".
pub fn stage(rollout: &Value) -> String {
    match &rollout["stage"] {
        Value::Object(aborted) => aborted.keys().next().cloned().unwrap_or_default(),
        Value::String(_) if rollout["paused"].is_string() => "paused".to_owned(),
        stage => stage.as_str().unwrap_or_default().to_owned(),
    }
}

pub fn describe(rollout: &Value) -> String {
    let mut out = format!("{}: {}\n", text(rollout, "id"), progress_line(rollout));
    let mut add = |text: String| {
        let _ = writeln!(out, "  {}", escape_control(&text)); // writing to a string cannot fail
    };
    if let Some(why) = rollout["stage"]["aborted"]["reason"].as_str().filter(|why| !why.is_empty()) {
        add(format!("aborted: {why}"));
    }
    if let Some(why) = rollout["paused"].as_str() {
        add(format!("paused: {why}"));
    }
    if let Some(why) = rollout["reason"].as_str().filter(|why| !why.is_empty()) {
        add(format!("reason: {why}"));
    }
    if rollout["held"].as_u64().unwrap_or(0) > 0 {
        add(format!("{} gateways were skipped because they were in another rollout", rollout["held"]));
    }
    if stage(rollout) == "completed" && incomplete_count(rollout) > 0 {
        let number = |key: &str| rollout[key].as_u64().unwrap_or(0);
        let accounted_for = number("succeeded") + number("failed") + number("absent");
        add(format!(
            "partially complete: {} failed, {} offline, {} not reported; gateways that come back still receive it",
            number("failed"),
            number("absent"),
            number("members").saturating_sub(accounted_for)
        ));
    }
    if let Some(until) = rollout["soaks_until_ms"].as_i64().filter(|until| *until > 0 && stage(rollout) == "running") {
        add(format!("soaking until {} (by the clock of the cloud's leader)", Timestamp::from_unix_ms(until)));
    }
    let retired = &rollout["retired"];
    if retired["all"] == true {
        add("closed: gateways that join later do not receive it".to_owned());
    } else if let Some(groups) = retired["groups"].as_array() {
        let groups: Vec<&str> = groups.iter().filter_map(Value::as_str).collect();
        add(format!("closed for {}: gateways that join later do not receive it", groups.join(", ")));
    }
    let failures = rollout["failures"].as_array().map(Vec::as_slice).unwrap_or_default();
    for failure in failures.iter().take(FAILURES_SHOWN) {
        let word = |i: usize| failure[i].as_str().unwrap_or_default();
        add(format!("failed: {}: {}", word(0), word(1)));
    }
    if failures.len() > FAILURES_SHOWN {
        add(format!("and {} more", rollout["failed"].as_u64().unwrap_or(0) - FAILURES_SHOWN as u64));
    }
    let waiting = rollout["waiting"].as_array().map(Vec::as_slice).unwrap_or_default();
    for gateway in waiting.iter().take(FAILURES_SHOWN) {
        add(describe_pending(rollout, gateway));
    }
    let more = rollout["waiting_for"].as_u64().unwrap_or(0).saturating_sub(waiting.len().min(FAILURES_SHOWN) as u64);
    if more > 0 {
        add(format!("waiting for {more} more"));
    }
    for problem in rollout["problems"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        add(problem.to_owned());
    }
    if rollout["waits_for_approval"] == true {
        add(format!("the next wave needs approval: tidegate rollout approve {}", text(rollout, "id")));
    }
    out
}

pub fn target_label(rollout: &Value) -> String {
    let model = &rollout["model"];
    if !model.is_object() {
        return match (rollout["layer"].as_str(), rollout["document"]["sha256"].is_null()) {
            (Some(layer), true) => format!("removal of the {layer} layer"),
            _ => document_label(&rollout["document"]),
        };
    }
    let (name, mode) = (text(model, "name"), text(model, "mode"));
    match &*mode {
        _ if name == release::NAME => "upgrade".to_owned(),
        "off" => format!("{name} off"),
        "shadow" => format!("{name} version {} as shadow", model["version"]),
        _ => format!("{name} version {}", model["version"]),
    }
}

pub fn describe_pending(rollout: &Value, gateway: &Value) -> String {
    let state = match (gateway["refused"].as_str(), gateway["present"] == true) {
        (Some(why), _) => format!("rejected the message: {why}"),
        // A gateway does not report the start of a trial.
        (None, true) if !rollout["model"].is_object() => {
            "online; its trial may wait for the next event from a device, and ends within 85 s by default".to_owned()
        }
        (None, true) => match (gateway["model"].as_str(), gateway["scored"].as_u64()) {
            (Some(became @ ("active" | "shadowing")), Some(scored)) => format!("{became}, {scored} events scored"),
            (Some(became), _) => format!("online, {became}"),
            _ => "online".to_owned(),
        },
        (None, false) => "offline".to_owned(),
    };
    format!("waiting for {}: {state}", text(gateway, "gateway"))
}

pub fn progress_line(rollout: &Value) -> String {
    let number = |key: &str| rollout[key].as_u64().unwrap_or(0);
    let document = target_label(rollout);
    match &*stage(rollout) {
        "draft" => format!("{document}, a draft for {} gateways", number("members")),
        "completed" => format!("{document}, completed: {} of {} gateways", number("succeeded"), number("members")),
        "aborted" => format!(
            "{document}, aborted in wave {} of {}: {} of {} gateways received it, {} failed, {}",
            number("wave") + 1,
            number("waves"),
            number("exposed"),
            number("members"),
            number("failed"),
            if rollout["model"]["name"] == release::NAME { "only committed upgrades stay" } else { "all are reverted" },
        ),
        stage => format!(
            "{document}, {stage}, wave {} of {}: {} of {} gateways, {} ok, {} failed, {} offline, {} pending{}",
            number("wave") + 1,
            number("waves"),
            number("exposed"),
            number("members"),
            number("succeeded"),
            number("failed"),
            number("absent"),
            number("waiting_for"),
            if rollout["soaks_until_ms"].is_u64() { ", soaking" } else { "" },
        ),
    }
}

/// Counts the target gateways that were skipped, failed, are offline or have not reported.
pub fn incomplete_count(rollout: &Value) -> u64 {
    let number = |key: &str| rollout[key].as_u64().unwrap_or(0);
    number("held") + number("members").saturating_sub(number("succeeded"))
}
