//! Permits a device with a credential the topics that it has been refused, unless they are another's. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, OWN_TOPICS, SeenTopic, is_below, is_plain};
use super::{presets, shapes};
use tidegate_common::event::topic;
use tidegate_fleet::traffic::{Sender, TopicPermissions};

/// The limit of a list in the devices file.
const PATTERNS_MAX: usize = 64;

/// Returns the new permissions of the devices that need more.
pub fn propose(draft: &mut Draft<'_>) -> BTreeMap<String, TopicPermissions> {
    let mut refused = BTreeMap::<String, Vec<SeenTopic>>::new();
    for seen in &draft.topics {
        let device = &seen.sender.device;
        if draft.sample.devices.iter().any(|listed| listed.name == *device) && !draft.may_publish(device, &seen.topic) {
            refused.entry(device.clone()).or_default().push(seen.clone());
        }
    }
    for announcement in draft.sample.announcements.iter().filter(|it| !it.sender.device.is_empty()) {
        let sender = announcement.sender.clone();
        let topic = announcement.state_topic.clone();
        if is_plain(&topic) && !draft.may_publish(&sender.device, &topic) {
            let announced = SeenTopic { topic, sender, payload: None, is_will: false, is_remembered: false };
            refused.entry(announced.sender.device.clone()).or_default().push(announced);
        } else if !draft.may_publish(&sender.device, &announcement.topic) {
            refused.entry(sender.device).or_default();
        }
    }
    let mut all = BTreeMap::new();
    for (device, topics) in refused {
        let mut permissions = draft.sample.permissions_of(&device).clone();
        for filter in filters_for(draft, &device, &topics, &mut permissions.speaks_for) {
            for patterns in [&mut permissions.publish, &mut permissions.subscribe] {
                if patterns.len() < PATTERNS_MAX && patterns.iter().all(|known| !topic::covers(known, &filter)) {
                    patterns.retain(|known| !topic::covers(&filter, known));
                    patterns.push(filter.clone());
                }
            }
        }
        if permissions != *draft.sample.permissions_of(&device) {
            let is_unknown_will = |seen: &SeenTopic| seen.is_will && presets::recognize(&seen.topic).is_none();
            if !topics.is_empty() && topics.iter().all(is_unknown_will) {
                draft.notes.push(format!("{device} has shown only its will so far; listen again once it is permitted"));
            }
            all.insert(device, permissions);
        }
    }
    all
}

/// Returns the filters that cover the `refused` topics. Adds the name that a preset gives the device to `speaks_for`.
fn filters_for(
    draft: &mut Draft<'_>,
    device: &str,
    refused: &[SeenTopic],
    speaks_for: &mut Vec<String>,
) -> Vec<String> {
    let mut filters = Vec::new();
    let mut trees = BTreeMap::<&str, Vec<SeenTopic>>::new();
    let mut names = BTreeSet::new();
    for seen in refused {
        match presets::recognize(&seen.topic).filter(|product| !product.filters.is_empty()) {
            Some(product) if product.filters.iter().all(|filter| obstacle(draft, device, filter).is_none()) => {
                filters.extend(product.filters);
                names.extend(product.device);
            }
            _ => trees.entry(topic::split_level(&seen.topic).0).or_default().push(seen.clone()),
        }
    }
    if let Some(name) = names.first().filter(|_| names.len() == 1)
        && !speaks_for.contains(name)
        && name != device
    {
        if draft.is_taken(name) {
            draft.notes.push(format!("there is a device {name} already, so {device} sends as {device}/{name}"));
        } else {
            speaks_for.push(name.clone());
        }
    }
    for mut topics in trees.into_values() {
        topics.retain(|seen| filters.iter().all(|filter| !topic::matches(filter, &seen.topic)));
        let root = shapes::root_of(&topics).join("/");
        let whole = format!("{root}/#");
        // Other devices announce themselves beside a topic for discovery.
        let is_own_tree = is_plain(&root) && !topics.iter().all(|seen| shapes::is_local(&seen.topic));
        if is_own_tree && obstacle(draft, device, &whole).is_none() {
            filters.push(whole);
            continue;
        }
        for seen in topics.iter().filter(|seen| is_plain(&seen.topic)) {
            match obstacle(draft, device, &seen.topic) {
                Some(reason) => draft.notes.push(format!("{device} does not get {}: {reason}", seen.topic)),
                None => filters.push(seen.topic.clone()),
            }
        }
    }
    draft.notes.dedup();
    filters.extend(announcement_filters(draft, device));
    filters
}

/// Returns filters for the device's own announcements, so that they do not fill the gateway's refusals.
fn announcement_filters(draft: &Draft<'_>, device: &str) -> Vec<String> {
    let announcements = &draft.sample.announcements;
    let mut filters = BTreeSet::new();
    for announcement in announcements.iter().filter(|it| it.sender.device == device && is_plain(&it.topic)) {
        let filter = match announcement.topic.split('/').collect::<Vec<_>>()[..] {
            [prefix, _, owner, _, _] => format!("{prefix}/+/{owner}/+/config"),
            _ => announcement.topic.clone(),
        };
        let is_of_other =
            announcements.iter().any(|it| it.sender.device != device && topic::matches(&filter, &it.topic));
        let is_credible = draft.other_owner(device, &announcement.state_topic).is_none();
        if is_credible && !is_of_other && obstacle(draft, device, &filter).is_none() {
            filters.insert(filter);
        }
    }
    filters.into_iter().collect()
}

/// Returns why `device` must not get the topics of `filter`.
fn obstacle(draft: &Draft<'_>, device: &str, filter: &str) -> Option<String> {
    if is_below(filter, OWN_TOPICS.trim_end_matches('/')) {
        return Some(format!("that names another device, or is reserved; its own topics are {OWN_TOPICS}{device}/…"));
    }
    if is_below(&topic::simplify(filter), &format!("{OWN_TOPICS}{}", device.to_lowercase())) {
        return Some(format!("it differs from its own topics in case, spaces or slashes; use {OWN_TOPICS}{device}/…"));
    }
    if let Some(owner) = draft.other_owner(device, filter) {
        return Some(format!("that belongs to {owner}"));
    }
    if draft
        .sample
        .default_permissions
        .subscribe
        .iter()
        .any(|shared| !shared.starts_with('#') && topic::overlap(shared, filter))
    {
        return Some("all devices listen there".to_owned());
    }
    // A retained message without a sender may be the device's own, from before it had a credential.
    let is_other = |seen: &&SeenTopic| seen.sender.device != device && seen.sender != Sender::default();
    let other = draft.topics.iter().filter(is_other).find(|seen| topic::matches(filter, &seen.topic))?;
    Some(format!("{} uses that too", other.sender))
}
