//! Maps the topics that nobody has explained, by their shape and by who sends them. `[pure]`
//!
//! The levels that all topics of a device share are its *root*, and the rest names the series. One client is one device,
//! unless a level has several serial numbers. Where the shape cannot tell, each topic still has a series of its own.

use std::collections::{BTreeMap, BTreeSet};

use super::draft::{Draft, MappingTable, SeenTopic, common_levels, is_below, is_generic};
use tidegate_fleet::traffic::{SampledClient, Sender, SenderProtocol};

/// A topic that ends with one of these levels has orders or a log, and no readings.
const LOCAL_LAST_LEVELS: [&str; 6] = ["set", "get", "command", "cmd", "debug", "log"];
const LOCAL_LEVELS: [&str; 2] = ["discover", "discovery"];
/// The fields with which a hub that has one topic names the device of each message.
const DEVICE_KEYS: [&str; 4] = ["deveui", "deviceid", "sensorid", "devicename"];

pub fn propose(draft: &mut Draft<'_>) {
    for seen in draft.topics.clone() {
        if let Some(device) = draft.settled_device(&seen.topic).map(str::to_owned) {
            draft.client_devices.entry(seen.sender).or_insert(device);
        } else if is_local(&seen.topic) && draft.is_open(&seen.topic) {
            draft.add(MappingTable::local(seen.topic));
        }
    }
    // The root of a hub can have those of its devices below it.
    draft.announced_roots.sort_by_key(|(root, _)| std::cmp::Reverse(root.len()));
    for (root, device) in draft.announced_roots.clone() {
        let topics = open_topics(draft, |seen| is_below(&seen.topic, &root) && !has_other_owner(draft, &device, seen));
        let topics = map_numbered_devices(draft, topics);
        map_tree(draft, &device, root.split('/').count(), &topics);
    }
    for SampledClient { sender, .. } in &draft.sample.clients {
        if !sender.device.is_empty() {
            draft.client_devices.entry(sender.clone()).or_insert_with(|| sender.device.clone());
        }
        map_client(draft, sender, |seen| seen.sender == *sender);
    }
    // A device that connects only to send may have a new client ID each time, or none. Its credential tells which
    // topics are its own.
    for device in disconnected_devices(draft) {
        let sender = Sender { device: device.clone(), ..Sender::default() };
        draft.client_devices.insert(sender.clone(), device.clone());
        map_client(draft, &sender, |seen| seen.sender.device == device && !seen.is_remembered);
    }
    let rest = open_topics(draft, |seen| !has_other_owner(draft, "", seen));
    for topics in by_level(&rest, 0).into_values() {
        let topics = map_numbered_devices(draft, topics);
        map_unknown_senders(draft, &topics);
    }
}

/// Returns whether a topic has no readings, and is not worth the link.
pub fn is_local(topic: &str) -> bool {
    let last = topic.rsplit_once('/').map_or("", |(_, last)| last);
    LOCAL_LAST_LEVELS.contains(&last) || topic.split('/').any(|level| LOCAL_LEVELS.contains(&level))
}

fn has_other_owner(draft: &Draft<'_>, device: &str, seen: &SeenTopic) -> bool {
    !seen.sender.device.is_empty() && seen.sender.device != device || draft.other_owner(device, &seen.topic).is_some()
}

fn open_topics(draft: &Draft<'_>, is_wanted: impl Fn(&SeenTopic) -> bool) -> Vec<SeenTopic> {
    draft.topics.iter().filter(|seen| draft.is_open(&seen.topic) && is_wanted(seen)).cloned().collect()
}

/// Returns the devices with a credential that have sent something, and have no connection now.
fn disconnected_devices(draft: &Draft<'_>) -> BTreeSet<String> {
    let is_connected = |device: &String| draft.sample.clients.iter().any(|client| client.sender.device == *device);
    let devices = draft.topics.iter().map(|seen| &seen.sender.device);
    devices.filter(|device| !device.is_empty() && !is_connected(device)).cloned().collect()
}

fn map_client(draft: &mut Draft<'_>, client: &Sender, is_client: impl Fn(&SeenTopic) -> bool) {
    let mut trees = Vec::new();
    // A topic that several devices with a credential use has the name of each without a mapping.
    let is_contested = |seen: &SeenTopic| {
        let mut senders =
            draft.topics.iter().filter(|other| other.topic == seen.topic).map(|other| &other.sender.device);
        has_other_owner(draft, &client.device, seen)
            || senders.any(|other| !other.is_empty() && *other != client.device)
    };
    let mut sent = open_topics(draft, |seen| is_client(seen) && !is_contested(seen));
    let mut distinct = BTreeSet::new();
    sent.retain(|seen| distinct.insert((seen.topic.clone(), seen.is_will)));
    for mut topics in by_level(&sent, 0).into_values() {
        // Nothing says who has sent a retained message. It belongs to the only client that uses its tree.
        let first_level = level_at(&topics[0].topic, 0).to_owned();
        let is_shared = draft.topics.iter().any(|seen| {
            level_at(&seen.topic, 0) == first_level && !is_client(seen) && seen.sender != Sender::default()
        });
        let scope = if is_shared { root_of(&topics).join("/") } else { first_level };
        let has_other_will = |seen: &SeenTopic| is_presence(seen) && topics.iter().all(|sent| sent.topic != seen.topic);
        let mut retained = open_topics(draft, |seen| seen.sender == Sender::default() && is_below(&seen.topic, &scope));
        if retained.iter().any(has_other_will) {
            let root = root_of(&topics).join("/");
            retained.retain(|seen| is_below(&seen.topic, &root));
        }
        topics.extend(retained);
        trees.push(map_numbered_devices(draft, topics));
    }
    trees.retain(|topics| !topics.is_empty());
    trees.sort_by_key(|topics| std::cmp::Reverse((topics.iter().any(|seen| seen.is_will), topics.len())));
    let Some(main) = trees.first() else { return };
    if trees.len() == 1 && map_by_field(draft, main) {
        return;
    }
    let device = match (draft.client_devices.get(client), root_of(main).as_slice()) {
        (Some(device), _) => device.clone(),
        (None, []) => draft.take_name(std::slice::from_ref(&client.client)),
        (None, root) => draft.take_name_of_root(root),
    };
    for (index, topics) in trees.iter().enumerate() {
        // The series of the other trees keep their first levels, so that no two are equal.
        map_tree(draft, &device, if index == 0 { root_of(topics).len() } else { 0 }, topics);
    }
}

/// Maps the topics of a bridge, and of clients without a credential that have left. A value beside the branches shows that they are one device.
fn map_unknown_senders(draft: &mut Draft<'_>, topics: &[SeenTopic]) {
    let root = root_of(topics);
    if root.is_empty() || map_by_field(draft, topics) {
        return;
    }
    let is_beside_branches = |seen: &SeenTopic| match seen.topic.split('/').count() - root.len() {
        0 => true,
        1 => !seen.has_fields() || is_generic(level_at(&seen.topic, root.len())),
        _ => false,
    };
    let branches = by_level(topics, root.len());
    let has_branch_with_will = |branch: &Vec<SeenTopic>| {
        branch.iter().any(|seen| is_presence(seen) && seen.topic.split('/').count() > root.len() + 1)
    };
    if topics.iter().any(is_beside_branches) && branches.values().filter(|it| has_branch_with_will(it)).count() < 2 {
        let is_bridged = topics[0].sender.protocol == SenderProtocol::Bridge;
        let earlier = draft.topics.iter().filter(|seen| is_bridged && is_below(&seen.topic, &root.join("/")));
        let earlier = earlier.into_iter().find_map(|seen| draft.settled_device(&seen.topic)).map(str::to_owned);
        let device = earlier.unwrap_or_else(|| draft.take_name_of_root(&root));
        map_tree(draft, &device, root.len(), topics);
        return;
    }
    for branch in branches.into_values().filter(|branch| root_of(branch).len() > root.len()) {
        map_unknown_senders(draft, &branch);
    }
}

/// Takes the device's name from the payload, if a sender has only one topic and the payload says whose it is. Returns
/// whether it has done so.
fn map_by_field(draft: &mut Draft<'_>, topics: &[SeenTopic]) -> bool {
    let [SeenTopic { topic, payload: Some(payload), .. }] = topics else { return false };
    let fields: serde_json::Map<_, _> = serde_json::from_str(payload).unwrap_or_default();
    let key_for = |wanted: &&str| {
        let mut candidates = fields.iter().filter(|(key, _)| key.replace(['_', '-'], "").eq_ignore_ascii_case(wanted));
        candidates.find(|(_, name)| name.as_str().is_some_and(|name| !topic.contains(name))).map(|(key, _)| key)
    };
    let Some(key) = DEVICE_KEYS.iter().find_map(key_for) else { return false };
    draft.add(MappingTable { topic: topic.clone(), subject: Some(format!("{{/{key}}}")), series: None });
    true
}

/// Makes a device of each serial number if a level has several, and returns the other topics.
fn map_numbered_devices(draft: &mut Draft<'_>, topics: Vec<SeenTopic>) -> Vec<SeenTopic> {
    let mut by_prefix = BTreeMap::<String, Vec<SeenTopic>>::new();
    let mut rest = Vec::new();
    for seen in topics {
        let levels: Vec<&str> = seen.topic.split('/').collect();
        // A number at the end of a topic with one value is rather that of a register.
        let candidates = if seen.has_fields() { &levels[..] } else { &levels[..levels.len() - 1] };
        match candidates.iter().skip(1).position(|level| is_serial_number(level)) {
            Some(position) => by_prefix.entry(levels[..=position].join("/")).or_default().push(seen),
            None => rest.push(seen),
        }
    }
    let mut tables = Vec::new();
    for (prefix, topics) in by_prefix {
        let depth = prefix.split('/').count();
        let numbers = by_level(&topics, depth);
        let filter = format!("{prefix}/{{device}}/{{series...}}");
        let is_own = |topic: &str| {
            !draft.is_open(topic) && draft.settled_mapping(topic).is_none()
                || topics.iter().chain(&rest).any(|seen| seen.topic == topic)
        };
        if numbers.len() < 2 || !draft.is_free(&format!("{prefix}/{{device}}/#"), is_own) {
            rest.extend(topics);
            continue;
        }
        let subject = Some("{device}".to_owned());
        for seen in &topics {
            let below: Vec<&str> = seen.topic.split('/').skip(depth + 1).collect();
            tables.push(if seen.has_fields() && below.iter().all(|level| is_generic(level)) {
                let topic = [&[prefix.as_str(), "{device}"], below.as_slice()].concat().join("/");
                MappingTable { topic, subject: subject.clone(), series: None }
            } else {
                MappingTable { topic: filter.clone(), subject: subject.clone(), series: Some("{series}".to_owned()) }
            });
        }
    }
    tables.into_iter().for_each(|table| draft.add(table));
    rest
}

/// Gives `topics` to `device`. The levels after the first `root_levels` name their series.
fn map_tree(draft: &mut Draft<'_>, device: &str, root_levels: usize, topics: &[SeenTopic]) {
    let mut named = Vec::new();
    for seen in topics {
        if seen.has_fields() && seen.topic.split('/').skip(root_levels).all(is_generic) {
            draft.add(MappingTable { topic: seen.topic.clone(), subject: Some(device.to_owned()), series: None });
        } else {
            named.push(seen.clone());
        }
    }
    let its_topics: BTreeSet<&str> = topics.iter().map(|seen| seen.topic.as_str()).collect();
    let mut branches = vec![(root_levels, named)];
    while let Some((depth, branch)) = branches.pop() {
        let (whole, deeper): (Vec<_>, Vec<_>) = branch.into_iter().partition(|it| it.topic.split('/').count() <= depth);
        for seen in whole {
            let levels: Vec<&str> = seen.topic.split('/').collect();
            let series = Some(levels[root_levels.min(levels.len() - 1)..].join("/"));
            draft.add(MappingTable { topic: seen.topic, subject: Some(device.to_owned()), series });
        }
        let Some(first) = deeper.first() else { continue };
        let levels: Vec<&str> = first.topic.split('/').take(depth).collect();
        let filter = [levels.as_slice(), &["{series...}"]].concat().join("/");
        // A first level alone may be shared with devices that come later, unless it is the device's root.
        let is_specific = depth > 1 || depth == 1 && root_levels == 1;
        let is_free = draft.is_free(&filter, |topic| its_topics.contains(topic) || is_local(topic));
        if is_specific && is_free && draft.other_owner(device, &format!("{}/#", levels.join("/"))).is_none() {
            let series = Some([&levels[root_levels..], &["{series}"]].concat().join("/"));
            draft.add(MappingTable { topic: filter, subject: Some(device.to_owned()), series });
        } else {
            branches.extend(by_level(&deeper, depth).into_values().map(|branch| (depth + 1, branch)));
        }
    }
}

/// Returns the levels that name the device of `topics`. The last level of a single value names its series.
pub fn root_of(topics: &[SeenTopic]) -> Vec<&str> {
    let mut root = common_levels(topics.iter().map(|seen| seen.topic.as_str()));
    let is_one_topic = topics.iter().all(|seen| seen.topic.split('/').count() == root.len());
    // A long payload is missing in the sample, but is no single value.
    let is_whole_device = |seen: &SeenTopic| {
        seen.has_fields() || seen.payload.is_none() && root.last().is_some_and(|level| is_serial_number(level))
    };
    let names_series = topics.iter().any(|seen| seen.is_will) || !topics.iter().any(is_whole_device);
    if is_one_topic && names_series {
        root.pop();
    }
    root
}

fn by_level(topics: &[SeenTopic], position: usize) -> BTreeMap<String, Vec<SeenTopic>> {
    let mut branches = BTreeMap::<String, Vec<SeenTopic>>::new();
    for seen in topics {
        branches.entry(level_at(&seen.topic, position).to_owned()).or_default().push(seen.clone());
    }
    branches
}

fn level_at(topic: &str, position: usize) -> &str {
    topic.split('/').nth(position).unwrap_or_default()
}

fn is_presence(seen: &SeenTopic) -> bool {
    let says = |word| seen.payload.as_deref().is_some_and(|payload| payload.eq_ignore_ascii_case(word));
    seen.is_will || says("online") || says("offline")
}

fn is_serial_number(level: &str) -> bool {
    let digits = level.chars().filter(char::is_ascii_digit).count();
    let is_hexadecimal = level.chars().all(|character| character.is_ascii_hexdigit() || matches!(character, ':' | '-'));
    level.len() >= 6 && digits >= 4 || level.len() >= 8 && is_hexadecimal
}
