//! The state that the steps of a proposal share: the topics in use, and the tables and names so far. `[pure]`

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Site;
use crate::commands::devices::edit::quoted;
use tidegate_common::event::topic;
use tidegate_config::edge::Mapping;
use tidegate_config::filter::Filter;
use tidegate_fleet::traffic::{Announcement, Fate, Refusal, SampledMessage, Sender, SenderProtocol, TrafficSample};
use tidegate_mqtt::permissions;
use tidegate_readings::series::GENERIC_LEVELS;

/// The start of the topics that name their device without a mapping.
pub const OWN_TOPICS: &str = "devices/";
/// The type of the events whose fields are their series. Without a type, each name would start with the topic.
const FIELDS_TYPE: &str = "reading";
const NAME_CHARS_MAX: usize = 64;

pub struct Draft<'s> {
    pub sample: &'s TrafficSample,
    pub topics: Vec<SeenTopic>,
    /// The gateway's mappings.
    pub running: Vec<Mapping>,
    /// The mappings that the later steps leave alone: the gateway's, and those of the proposed presets.
    settled: Vec<(Filter, Mapping)>,
    /// Pairs of a preset and its base topic, if that is not the default.
    pub presets: BTreeSet<(&'static str, Option<String>)>,
    tables: Vec<(Filter, MappingTable)>,
    taken_names: BTreeSet<String>,
    /// The device of each client that has only one.
    pub client_devices: BTreeMap<Sender, String>,
    /// The common levels of each announced device's topics, with its name.
    pub announced_roots: Vec<(String, String)>,
    pub notes: Vec<String>,
}

/// A topic on which a sender has published, has tried to, or has left a will.
#[derive(Clone, Debug)]
pub struct SeenTopic {
    pub topic: String,
    pub sender: Sender,
    pub payload: Option<String>,
    pub is_will: bool,
    /// Whether it comes from a remembered refusal, which has neither the client ID nor the payload.
    pub is_remembered: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MappingTable {
    pub topic: String,
    /// `None` keeps the messages local.
    pub subject: Option<String>,
    pub series: Option<String>,
}

impl<'s> Draft<'s> {
    pub fn new(sample: &'s TrafficSample, site: &Site<'_>) -> Self {
        let topics = seen_topics(sample);
        let running = Mapping::from_toml(&sample.mappings);
        let mut taken_names = site.devices.clone();
        taken_names.retain(|name| topics.iter().all(|seen| seen.topic != *name));
        taken_names.extend(sample.devices.iter().map(|device| device.name.clone()));
        let mut draft = Self {
            sample,
            topics,
            running: running.clone(),
            settled: Vec::new(),
            presets: BTreeSet::new(),
            tables: Vec::new(),
            taken_names,
            client_devices: BTreeMap::new(),
            announced_roots: Vec::new(),
            notes: Vec::new(),
        };
        draft.settle(running);
        draft
    }

    /// A mapping for all topics only states a default.
    pub fn settle(&mut self, mappings: Vec<Mapping>) {
        let specific = mappings.into_iter().filter(|mapping| mapping.topic != "#");
        self.settled.extend(specific.map(|mapping| (Filter::new(&mapping.topic), mapping)));
    }

    pub fn settled_mapping(&self, topic: &str) -> Option<&Mapping> {
        self.settled.iter().find(|(filter, _)| filter.matches(topic)).map(|(_, mapping)| mapping)
    }

    /// Returns the device to which an earlier proposal has mapped `topic`.
    pub fn settled_device(&self, topic: &str) -> Option<&str> {
        let mapping = self.settled_mapping(topic).filter(|it| it.r#type.as_ref().is_none_or(|ty| ty == FIELDS_TYPE))?;
        mapping.subject.as_deref().filter(|subject| !subject.contains('{'))
    }

    /// Returns whether `topic` still needs a mapping, and can have one.
    pub fn is_open(&self, topic: &str) -> bool {
        is_plain(topic)
            && !topic.starts_with(OWN_TOPICS)
            && self.settled_mapping(topic).is_none()
            && self.tables.iter().all(|(filter, _)| !filter.matches(topic))
    }

    /// Returns whether a mapping for `filter` would take only topics that `is_own` accepts.
    pub fn is_free(&self, filter: &str, is_own: impl Fn(&str) -> bool) -> bool {
        let compiled = Filter::new(filter);
        let plain = plain_filter(filter);
        let announced = self.sample.announcements.iter().map(|announcement| announcement.state_topic.as_str());
        let mut in_use = self.topics.iter().map(|seen| seen.topic.as_str()).chain(announced);
        // A preset's filter that starts with a wildcard overlaps nearly everything, and is only a guess.
        let mut settled = self.settled.iter().filter(|(_, mapping)| !mapping.topic.starts_with(['+', '{']));
        in_use.all(|topic| !compiled.matches(topic) || is_own(topic))
            && settled.all(|(_, mapping)| !topic::overlap(&plain, &plain_filter(&mapping.topic)))
    }

    /// Returns the device with a credential, other than `device`, that uses a topic of `filter` or is permitted to.
    pub fn other_owner(&self, device: &str, filter: &str) -> Option<&str> {
        let is_used = |seen: &&SeenTopic| {
            let owner = &seen.sender.device;
            !owner.is_empty()
                && owner != device
                && topic::matches(filter, &seen.topic)
                && self.may_publish(owner, &seen.topic)
        };
        if let Some(seen) = self.topics.iter().find(is_used) {
            return Some(&seen.sender.device);
        }
        let others = self.sample.devices.iter().filter(|other| other.name != device);
        let mut owners = others.filter(|other| {
            let patterns = &other.permissions.as_ref().unwrap_or(&self.sample.default_permissions).publish;
            // A permission for all topics makes none of them its own.
            let mut specific = patterns.iter().filter(|pattern| !pattern.starts_with(['#', '+']));
            specific.any(|pattern| topic::overlap(&pattern.replace("{device}", &other.name), filter))
        });
        owners.next().map(|owner| owner.name.as_str())
    }

    pub fn may_publish(&self, device: &str, topic: &str) -> bool {
        let patterns = &self.sample.permissions_of(device).publish;
        !self.sample.requires_credentials || patterns.iter().any(|pattern| permissions::matches(pattern, device, topic))
    }

    pub fn add(&mut self, table: MappingTable) {
        if self.tables.iter().all(|(_, earlier)| earlier.topic != table.topic) {
            self.tables.push((Filter::new(&table.topic), table));
        }
    }

    /// Returns whether history, the list of devices or the sample has a device with this name.
    pub fn is_taken(&self, name: &str) -> bool {
        let is_stored =
            |message: &SampledMessage| matches!(&message.fate, Fate::Stored { device, .. } if device == name);
        self.taken_names.contains(name) || self.sample.messages.iter().any(is_stored)
    }

    /// Returns the first of `candidates` that no device has, or else the last one with a number.
    pub fn take_name(&mut self, candidates: &[String]) -> String {
        let mut cleaned: Vec<String> = candidates.iter().map(|candidate| to_name(candidate)).collect();
        cleaned.retain(|name| !name.is_empty());
        let last = cleaned.last().map_or("device", String::as_str);
        let numbered = (2..).map(|number| format!("{last}-{number}"));
        let name = cleaned.iter().cloned().chain(numbered).find(|name| !self.taken_names.contains(name));
        let name = name.unwrap_or_default();
        self.taken_names.insert(name.clone());
        name
    }

    /// Names a device after the common levels of its topics.
    pub fn take_name_of_root(&mut self, root: &[&str]) -> String {
        let levels: Vec<&str> = root.iter().copied().filter(|level| !level.is_empty() && !is_generic(level)).collect();
        let mut candidates = Vec::new();
        for start in (0..levels.len()).rev() {
            let name = levels[start..].join("-");
            // `ac` and `1` name nothing.
            if start == 0 || name.len() > 3 {
                candidates.push(name);
            }
        }
        candidates.push(root.join("-"));
        self.take_name(&candidates)
    }

    /// Returns all tables. Those that match fewer topics come first.
    pub fn to_toml(&self) -> String {
        let mut tables: Vec<&MappingTable> = self.tables.iter().map(|(_, table)| table).collect();
        tables.sort_by_key(|table| {
            let literal_levels = table.topic.split('/').filter(|level| !level.starts_with('{')).count();
            (table.topic.contains('{'), Reverse(if table.topic.contains('{') { literal_levels } else { 0 }))
        });
        let presets = self.presets.iter().map(|(preset, base)| preset_table(preset, base.as_deref()));
        Vec::from_iter(tables.into_iter().map(MappingTable::to_toml).chain(presets)).join("\n")
    }
}

impl MappingTable {
    pub fn local(topic: String) -> Self {
        Self { topic, subject: None, series: None }
    }

    fn to_toml(&self) -> String {
        let mut text = format!("[[mapping]]\ntopic = {}\n", quoted(&self.topic));
        let Some(subject) = &self.subject else { return text + "upstream = false\n" };
        text += &format!("subject = {}\n", quoted(subject));
        text += &match &self.series {
            Some(series) => format!("series = {}\n", quoted(series)),
            None => format!("type = {}\n", quoted(FIELDS_TYPE)),
        };
        // It is the default, but a gateway warns unless somebody has decided it.
        text + "verify_subject = true\n"
    }
}

impl SeenTopic {
    pub fn has_fields(&self) -> bool {
        self.payload.as_deref().is_some_and(|payload| payload.trim_start().starts_with('{'))
    }
}

pub fn preset_table(preset: &str, base: Option<&str>) -> String {
    let base = base.map(|base| format!("base_topic = {}\n", quoted(base))).unwrap_or_default();
    format!("[[mapping]]\npreset = {}\n{base}", quoted(preset))
}

/// Returns whether `text` means only itself in a filter, a template and a layer.
pub fn is_plain(text: &str) -> bool {
    !text.is_empty() && !text.starts_with('$') && !text.contains(|it: char| "+#{}*".contains(it) || it.is_control())
}

/// Returns whether a level says nothing about what is measured.
pub fn is_generic(level: &str) -> bool {
    GENERIC_LEVELS.iter().any(|generic| level.eq_ignore_ascii_case(generic))
}

/// Returns the levels with which all `topics` start.
pub fn common_levels<'t>(mut topics: impl Iterator<Item = &'t str>) -> Vec<&'t str> {
    let mut common: Vec<&str> = topics.next().map(|first| first.split('/').collect()).unwrap_or_default();
    for topic in topics {
        common.truncate(common.iter().zip(topic.split('/')).take_while(|(one, other)| *one == other).count());
    }
    common
}

pub fn is_below(topic: &str, root: &str) -> bool {
    topic.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns a name that needs no quotes in a command.
fn to_name(text: &str) -> String {
    let words = text.split(|it: char| !it.is_alphanumeric() && !matches!(it, '-' | '_' | '.' | ':'));
    let name = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    name.trim_start_matches('-').chars().take(NAME_CHARS_MAX).collect()
}

/// Returns an MQTT filter that matches at least the topics of a mapping's filter.
fn plain_filter(filter: &str) -> String {
    let mut levels = Vec::new();
    for level in filter.split('/') {
        if level.ends_with("...}") {
            levels.push("#");
            break;
        }
        levels.push(if level.starts_with('{') { "+" } else { level });
    }
    levels.join("/")
}

fn seen_topics(sample: &TrafficSample) -> Vec<SeenTopic> {
    let mut topics = Vec::new();
    for message in sample.messages.iter().filter(|message| message.sender.protocol != SenderProtocol::Http) {
        topics.push(SeenTopic {
            topic: message.topic.clone(),
            sender: message.sender.clone(),
            payload: message.payload.clone(),
            is_will: false,
            is_remembered: false,
        });
    }
    for client in &sample.clients {
        let will = |topic| SeenTopic {
            topic,
            sender: client.sender.clone(),
            payload: None,
            is_will: true,
            is_remembered: false,
        };
        topics.extend(client.will_topic.clone().map(will));
    }
    for refusal in sample.refusals.iter().filter(|refusal| refusal.reason != Refusal::SUBSCRIBE) {
        let sender = Sender { device: refusal.device.clone(), ..Sender::default() };
        let is_will = refusal.reason == Refusal::WILL;
        let refused = |topic| SeenTopic { topic, sender, payload: None, is_will, is_remembered: true };
        topics.extend(refusal.topic.clone().map(refused));
    }
    let is_announcement = |topic: &str| Announcement::is_topic(topic) && is_below_prefix(sample, topic);
    topics.retain(|seen| !is_announcement(&seen.topic));
    topics
}

fn is_below_prefix(sample: &TrafficSample, topic: &str) -> bool {
    sample.announcements.iter().any(|announcement| is_below(&announcement.topic, topic::split_level(topic).0))
}
