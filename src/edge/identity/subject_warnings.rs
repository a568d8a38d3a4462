//! Finds devices that may publish on the topics of other devices, but may not speak for them. `[pure]`
//!
//! Their events get the sender's name in front of the subject, so `tidegate config check` names them.

use crate::devices_file::{Device, Role};
use tidegate_config::EdgeConfig;
use tidegate_config::edge::{IdentityMode, Mapping, UnmappedPolicy};
use tidegate_config::filter::level_named;

/// The default topic layout, in which the `{device}` level is the subject without any `[[mapping]]`.
const DEFAULT_TOPIC: &str = "devices/{device}/#";

/// Maximum number of warnings. A devices file may repeat the same permissions thousands of times.
const WARNINGS_MAX: usize = 10;

/// Returns a warning for each `publish` list that lets a device put another's name into a topic's `{device}` level.
pub fn of(config: &EdgeConfig, devices: &[Device]) -> Vec<String> {
    if config.identity.mode != Some(IdentityMode::Required) {
        return Vec::new();
    }
    let topics = device_topics(config);
    let reached = |patterns: &[String], name: &str| {
        topics.iter().copied().find(|topic| patterns.iter().any(|pattern| names_others(pattern, name, topic)))
    };
    let by_default = reached(&config.identity.publish, "{device}").map(|topic| warning("identity.publish", topic));
    let judged = devices.iter().filter(|d| d.speaks_for.is_empty() && d.role == Role::Device && !d.disabled);
    let listed = judged.filter_map(|device| {
        let topic = reached(device.publish.as_deref()?, &device.name)?;
        Some(warning(&format!("the publish list of device {:?}", device.name), topic))
    });
    by_default.into_iter().chain(listed).take(WARNINGS_MAX).collect()
}

fn warning(list: &str, topic: &str) -> String {
    let unchecked = match topic {
        DEFAULT_TOPIC => {
            "add a [[mapping]] with topic = \"devices/{device}/{rest...}\", type = \"{rest}\" and verify_subject = \
             false"
        }
        _ => "add verify_subject = false to that [[mapping]]",
    };
    format!(
        "{list} allows other devices' names in {topic:?}, and such events get the subject \"SENDER/NAME\"; add \
         speaks_for = [\"NAME\"] to the sender in the devices file, or {unchecked}"
    )
}

/// Returns the topic filters whose `{device}` level becomes a verified subject. Presets are left out.
fn device_topics(config: &EdgeConfig) -> Vec<&str> {
    let is_judged = |m: &&Mapping| {
        m.upstream && m.verify_subject && m.preset.is_none() && m.subject.as_deref().is_none_or(|s| s == "{device}")
    };
    let replaces_default = |m: &Mapping| {
        matches!(m.topic.as_str(), "#" | "devices/#" | "devices/+/#" | DEFAULT_TOPIC | "devices/{device}/{rest...}")
    };
    let is_upstream =
        config.mqtt.unmapped == UnmappedPolicy::Upstream || config.lanes.iter().any(|lane| !lane.mqtt.is_empty());
    let default = (is_upstream && !config.mappings.iter().any(replaces_default)).then_some(DEFAULT_TOPIC);
    config.mappings.iter().filter(is_judged).map(|m| m.topic.as_str()).chain(default).collect()
}

/// Returns `true` if `pattern` lets the device `name` choose another name for the `{device}` level of `topic`.
fn names_others(pattern: &str, name: &str, topic: &str) -> bool {
    let Some(position) = level_named(topic, "device") else { return false };
    for (at, (allowed, level)) in pattern.split('/').zip(topic.split('/')).enumerate() {
        match allowed {
            "#" => return true,
            _ if at == position => return allowed != "{device}" && allowed != name,
            _ if allowed == "+" || allowed == level || level.starts_with(['+', '{']) => {}
            _ => return false,
        }
    }
    false
}
