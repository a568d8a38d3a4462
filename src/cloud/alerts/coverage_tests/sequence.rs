//! Random sequences of an operator's changes, and the fleet that results from them.
//!
//! `tests/alerts/sequences.rs` includes this file, and makes the same changes with real processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use tidegate_api::alerts::Key;
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_config::edge::local_rules;
use tidegate_config::layers::{Layer, LayerDocument, merge};
use tidegate_config::overlay::PushedDocument;
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_config::syntax::document::Document;
use tidegate_config::{Env, LocalConfig, labels, series};
use tidegate_control::coverage::{Coverage, CoverageInputs, CoveredGateway, KnownDevice, KnownSeries, Subject};
use tidegate_control::state::descriptions::ChangeOrigin;
use tidegate_control::state::membership::record::Profile;
use tidegate_readings::rules::{Labels, Rule, Severity, When};
use tidegate_readings::series::{SeriesTable, SeriesTables};

pub const GATEWAYS: [&str; 2] = ["store", "depot"];
/// The gateway and the name of each device. All have the series `temp`, and freezers also have `door`.
pub const DEVICES: [(&str, &str); 5] =
    [("store", "freezer-1"), ("store", "freezer-2"), ("store", "oven"), ("depot", "freezer-1"), ("depot", "van")];
/// The labels that documents use as variables, with their first values.
const VARIABLES: [(&str, &str); 2] = [("watch", "freezer-1"), ("patience", "1h")];
/// The rules in each gateway's `edge.toml`. A layer may replace or remove the first. The second marks the end of a test.
pub const LOCAL_FILE: &str = "[[alert]]\nname = \"local-a\"\ndevice = \"freezer-*\"\nseries = \"temp\"\nabove = 50\n\
    [[alert]]\nname = \"last-local\"\nseries = \"temp\"\nequals = \"2\"\n";

/// Within every limit, at every scale.
pub const HEALTHY: Values = Values { temp: 1, door: "closed" };
/// Together they break every limit, at every scale.
pub const BROKEN: [Values; 2] = [Values { temp: 9000, door: "open" }, Values { temp: -9000, door: "open" }];

const FLEET_RULES: [&str; 4] = ["fleet-a", "fleet-b", "fleet-c", "fleet-d"];
const LOCAL_RULES: [&str; 3] = ["local-a", "local-b", "local-c"];
const RECEIVERS: [&str; 4] = ["anna", "ben", "cara", "dirk"];
const GROUPS: [&str; 2] = ["cold", "north"];
const SEVERITIES: [Severity; 3] = [Severity::Info, Severity::Warning, Severity::Critical];
const DEVICE_PATTERNS: [&str; 8] = ["*", "*", "*", "*", "freezer-*", "freezer-2", "oven", "frezer-2"];
const LABELS: [(&str, &str); 4] = [("kind", "fish"), ("kind", "meat"), ("place", "Bonn"), ("place", "Kiel")];
const RECEIVER_LABELS: [(&str, &str); 12] = [
    ("group", "cold"),
    ("group", "n*"),
    ("group", "colds"),
    ("gateway", "depot"),
    ("device", "freezer-*"),
    ("series", "*"),
    ("series", "door"),
    ("alertname", "local-*"),
    ("severity", "warning"),
    ("kind", "fish"),
    ("kind", "*"),
    ("place", "Bonn"),
];
const CHANGES: usize = 24;

/// The receivers of each alert.
pub type Audiences = BTreeMap<Key, BTreeSet<String>>;

#[derive(Clone, Copy)]
pub struct Values {
    pub temp: i32,
    pub door: &'static str,
}

/// One command of an operator. An empty value deletes a label.
#[derive(Clone, Debug)]
pub enum Change {
    Groups { gateway: &'static str, groups: Vec<String> },
    GatewayLabel { gateway: &'static str, name: &'static str, value: &'static str },
    DeviceLabel { gateway: &'static str, device: &'static str, name: &'static str, value: &'static str },
    PushLayer(Target, String),
    RemoveLayer(Target),
    SetTable(SeriesTable),
    RemoveTable(SeriesTable),
    SetRule(Rule),
    RemoveRule(String),
    SetReceiver(Receiver),
    RemoveReceiver(String),
}

/// The gateways that get a document. The order is that of the layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    All,
    Group(&'static str),
    Gateway(&'static str),
}

/// All that the operator has set so far.
#[derive(Clone)]
pub struct Fleet {
    pub inputs: CoverageInputs,
    documents: BTreeMap<Target, String>,
}

/// The changes that follow from one seed.
pub struct Sequence {
    dice: blake3::OutputReader,
    length: usize,
}

/// Returns whether the tests break the limit of `rule`. They leave out most default rules, such as `unhealthy`.
pub fn is_judged(rule: &str) -> bool {
    FLEET_RULES.contains(&rule) || LOCAL_RULES.contains(&rule) || rule == "gateway-offline"
}

/// Asserts that the alerts have gone to exactly the `named` receivers.
pub fn assert_told(named: &Audiences, told: &Audiences, context: &str) {
    let nobody = BTreeSet::new();
    for key in named.keys().chain(told.keys()) {
        let [named, told] = [named, told].map(|audiences| audiences.get(key).unwrap_or(&nobody));
        assert!(named == told, "{context}\ncoverage names {named:?}, but {told:?} were told of {key:?}");
    }
}

impl Values {
    pub fn data(self, device: &str) -> Value {
        let Self { temp, door } = self;
        if device.starts_with("freezer") { json!({ "temp": temp, "door": door }) } else { json!({ "temp": temp }) }
    }
}

impl Fleet {
    /// Returns a fleet whose devices have each sent [`HEALTHY`] values.
    pub fn initial() -> Self {
        let inputs = CoverageInputs { devices: Arc::new(DEVICES.map(known_device).into()), ..Default::default() };
        let mut fleet = Self { inputs, documents: BTreeMap::new() };
        for (gateway, group) in GATEWAYS.into_iter().zip(GROUPS) {
            let profile = Profile { groups: vec![group.to_owned()], labels: labels_of(VARIABLES), is_metered: false };
            fleet.inputs.gateways.insert(gateway.to_owned(), CoveredGateway { profile, ..Default::default() });
            fleet.merge_layers(gateway);
        }
        fleet
    }

    pub fn profile(&self, gateway: &str) -> &Profile {
        &self.inputs.gateways[gateway].profile
    }

    /// Returns the layers of `gateway`, each with its text after the variables are filled in.
    pub fn stack(&self, gateway: &str) -> Vec<(Layer, String)> {
        let mut stack = Vec::new();
        for (target, text) in self.documents.iter().filter(|(target, _)| self.is_target(gateway, **target)) {
            let layer = match target {
                Target::All => Layer::Fleet,
                Target::Group(group) => Layer::group(group).unwrap(),
                Target::Gateway(_) => Layer::Gateway,
            };
            let mut text = text.clone();
            for (name, value) in &self.profile(gateway).labels {
                text = text.replace(&format!("${{{name}}}"), value);
            }
            stack.push((layer, text));
        }
        stack
    }

    /// Returns each alert that can fire according to coverage, even if it has no receiver.
    pub fn coverage(&self) -> Audiences {
        let coverage = Coverage::of(&self.inputs);
        assert_eq!(coverage.unknown, None);
        let mut named = Audiences::new();
        for covered in coverage.rules.iter().filter(|covered| is_judged(&covered.rule.name)) {
            for watch in &covered.watches {
                let Subject { gateway, device, series } = watch.subject.clone();
                let key = Key { rule: covered.rule.name.clone(), gateway, device, series };
                named.insert(key, watch.receivers.iter().cloned().collect());
            }
        }
        named
    }

    pub fn apply(&mut self, change: &Change) {
        let stacks = GATEWAYS.map(|gateway| self.stack(gateway));
        let CoverageInputs { descriptions, gateways, .. } = &mut self.inputs;
        let mut tables = descriptions.tables.0.clone();
        let mut rules = descriptions.rules.to_vec();
        let mut receivers = descriptions.receivers.to_vec();
        let mut request = DescriptionsChange { version: Some(descriptions.version), ..Default::default() };
        match change.clone() {
            Change::Groups { gateway, groups } => gateways.get_mut(gateway).unwrap().profile.groups = groups,
            Change::GatewayLabel { gateway, name, value } => {
                let profile = &mut gateways.get_mut(gateway).unwrap().profile;
                profile.labels = labels::changed(&profile.labels, &labels_of([(name, value)]));
            }
            Change::DeviceLabel { gateway, device, name, value } => {
                request.labels.insert(gateway.to_owned(), [(device.to_owned(), labels_of([(name, value)]))].into());
            }
            Change::PushLayer(target, text) => {
                self.documents.insert(target, text);
            }
            Change::RemoveLayer(target) => {
                self.documents.remove(&target);
            }
            Change::SetTable(table) => replace_or_add(&mut tables, table, SeriesTable::has_same_patterns),
            Change::RemoveTable(table) => tables.retain(|other| !other.has_same_patterns(&table)),
            Change::SetRule(rule) => replace_or_add(&mut rules, rule, |old, new| old.name == new.name),
            Change::RemoveRule(name) => rules.retain(|rule| rule.name != name),
            Change::SetReceiver(receiver) => replace_or_add(&mut receivers, receiver, |old, new| old.name == new.name),
            Change::RemoveReceiver(name) => receivers.retain(|receiver| receiver.name != name),
        }
        request.series = Some(SeriesTables(tables));
        request.rules = Some(rules);
        request.receivers = Some(receivers);
        descriptions.apply(&request, ChangeOrigin::default()).unwrap();
        for (gateway, stack) in GATEWAYS.into_iter().zip(stacks) {
            if self.stack(gateway) != stack {
                self.merge_layers(gateway);
            }
        }
    }

    fn is_target(&self, gateway: &str, target: Target) -> bool {
        match target {
            Target::All => true,
            Target::Group(group) => self.profile(gateway).groups.iter().any(|name| name == group),
            Target::Gateway(name) => name == gateway,
        }
    }

    /// Returns whether a document for `target` surely has this local rule below it, and so may remove it.
    fn has_rule_below(&self, target: Target, name: &str) -> bool {
        match target {
            Target::Gateway(gateway) if !self.documents.contains_key(&target) => {
                self.inputs.gateways[gateway].local.iter().flat_map(|local| &local.rules).any(|rule| rule.name == name)
            }
            Target::All => self.documents.is_empty() && LOCAL_FILE.contains(name),
            _ => false,
        }
    }

    /// Computes the local rules of `gateway` as the gateway does.
    fn merge_layers(&mut self, gateway: &str) {
        let texts = self.documents.iter().filter(|(target, _)| self.is_target(gateway, **target));
        let documents: Vec<_> = texts.map(|(_, text)| LayerDocument::parse("layer", text).unwrap()).collect();
        let text = merge(&Vec::from_iter(&documents), gateway, &self.profile(gateway).labels).unwrap();
        let file = format!("[gateway]\nid = {gateway:?}\ndata_dir = \"/nonexistent\"\n{LOCAL_FILE}");
        let local = LocalConfig::of(Document::new("edge.toml", file), Env::empty()).unwrap();
        let config = local.with(PushedDocument { name: "layers", text: &text }).unwrap().config;
        self.inputs.gateways.get_mut(gateway).unwrap().local = Some(Arc::new(local_rules(&config)));
    }
}

impl Sequence {
    pub fn new(seed: u64) -> Self {
        Self { dice: blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof(), length: 0 }
    }

    /// Returns a change that is valid for `fleet`, or `None` at the end.
    pub fn next_change(&mut self, fleet: &Fleet) -> Option<Change> {
        self.length += 1;
        match self.length {
            1 => Some(self.layer(Target::All, fleet)),
            2..=4 => Some(Change::SetRule(self.rule())),
            5..=7 => Some(Change::SetReceiver(self.receiver())),
            8..=CHANGES => std::iter::repeat_with(|| self.try_change(fleet)).flatten().next(),
            _ => None,
        }
    }

    /// Returns `None` if the dice choose something that `fleet` lacks.
    fn try_change(&mut self, fleet: &Fleet) -> Option<Change> {
        let descriptions = &fleet.inputs.descriptions;
        let (gateway, device) = self.pick(&DEVICES);
        let (name, value) = self.pick(&LABELS);
        let value = self.pick(&[value, value, value, ""]);
        let group = self.pick(&GROUPS);
        let target = self.pick(&[Target::All, Target::Group(group), Target::Group(group), Target::Gateway(gateway)]);
        Some(match self.below(20) {
            0 | 1 => {
                let groups = GROUPS.into_iter().filter(|_| self.below(2) == 0).map(str::to_owned).collect();
                Change::Groups { gateway, groups }
            }
            2 | 3 => Change::GatewayLabel { gateway, name, value },
            4 => Change::GatewayLabel { gateway, name: "watch", value: device },
            5 | 6 => Change::DeviceLabel { gateway, device, name, value },
            7 | 8 if GATEWAYS.iter().all(|gateway| !fleet.is_target(gateway, target)) => return None,
            7 | 8 => self.layer(target, fleet),
            9 => {
                let mut targets: Vec<Target> = fleet.documents.keys().copied().collect();
                targets.retain(|target| *target != Target::All && fleet.is_target(gateway, *target));
                Change::RemoveLayer(self.pick_if_any(&targets)?)
            }
            10 | 11 => Change::SetTable(SeriesTable { gateway: self.pick(&["*", gateway]).to_owned(), ..self.table() }),
            12 => Change::RemoveTable(self.pick_if_any(&descriptions.tables.0)?),
            13..=15 => Change::SetRule(self.rule()),
            16 => Change::RemoveRule(self.pick_if_any(descriptions.rules.as_slice())?.name),
            17 | 18 => Change::SetReceiver(self.receiver()),
            _ => Change::RemoveReceiver(self.pick_if_any(descriptions.receivers.as_slice())?.name),
        })
    }

    /// Returns a rule with only those keys that a local rule can have too. Some have a slip, and can never fire.
    fn condition(&mut self) -> Rule {
        let device = self.pick(&DEVICE_PATTERNS).to_owned();
        let series = Some(self.pick(&["temp", "temp", "t*", "*", "door", "tmep"]).to_owned());
        let rule = Rule { device, series, severity: self.pick(&SEVERITIES), ..Rule::default() };
        match self.below(7) {
            0 | 1 => Rule { above: Some(50.0), ..rule },
            2 => Rule { below: Some(-50.0), ..rule },
            3 | 4 => Rule { series: Some("door".to_owned()), equals: Some("open".to_owned()), ..rule },
            5 => Rule { when: When::Silent, ..rule },
            _ => Rule { when: When::Silent, series: None, ..rule },
        }
    }

    fn rule(&mut self) -> Rule {
        let mut rule = self.condition();
        if self.below(8) == 0 {
            rule = Rule { when: When::Offline, severity: rule.severity, ..Rule::default() };
        }
        Rule {
            name: self.pick(&FLEET_RULES).to_owned(),
            gateway: self.pick(&["*", "*", "*", "store", "d*"]).to_owned(),
            group: self.pick_at_times(&["cold", "north", "*", "colds"]).map(str::to_owned),
            labels: labels_of(self.pick_at_times(&[("kind", "fish"), ("kind", "*"), ("place", "B*")])),
            enabled: self.below(10) > 0,
            ..rule
        }
    }

    fn receiver(&mut self) -> Receiver {
        let labels = [self.pick_at_times(&RECEIVER_LABELS), self.pick_at_times(&RECEIVER_LABELS)];
        let labels = labels_of(labels.into_iter().flatten());
        let is_heartbeat = labels.is_empty() && self.below(6) == 0;
        Receiver {
            name: self.pick(&RECEIVERS).to_owned(),
            url: "https://receiver.example/hook".to_owned(),
            format: if is_heartbeat { NotifyFormat::Heartbeat } else { NotifyFormat::Webhook },
            labels,
            severity: self.pick_at_times(&SEVERITIES).unwrap_or(Severity::Info),
            ..Receiver::default()
        }
    }

    fn table(&mut self) -> SeriesTable {
        let device = self.pick(&DEVICE_PATTERNS).to_owned();
        let series = self.pick(&["*", "temp", "door"]).to_owned();
        let table = SeriesTable { device, series, ..SeriesTable::default() };
        if self.below(3) == 0 {
            return SeriesTable { scale: Some(self.pick(&[0.1, -1.0, 10.0])), ..table };
        }
        SeriesTable { no_value: Some(vec![series::marker(self.pick(&["open", "open", "-127"]))]), ..table }
    }

    fn layer(&mut self, target: Target, fleet: &Fleet) -> Change {
        let mut text = "[document]\n".to_owned();
        // By default, a gateway's layer needs those of its groups, and the gateway could not leave them.
        match target {
            Target::All => {}
            Target::Group(group) => text += &format!("group = {group:?}\nneeds = [\"fleet\"]\n"),
            Target::Gateway(gateway) => text += &format!("gateways = [{gateway:?}]\nneeds = [\"fleet\"]\n"),
        }
        let name = self.pick(&LOCAL_RULES);
        if let Some(removed) = self.pick_at_times(&LOCAL_RULES)
            && removed != name
            && fleet.has_rule_below(target, removed)
        {
            text += &format!("remove = [\"alert.{removed}\"]\n");
        }
        let mut tables = self.local_rule(name);
        if self.below(3) == 0 {
            tables += &format!("[[series]]\n{}\n", series::assignments(&self.table()).join("\n"));
        }
        for (name, _) in VARIABLES.iter().filter(|(name, _)| tables.contains(&format!("${{{name}}}"))) {
            text += &format!("variables.{name} = \".+\"\n");
        }
        Change::PushLayer(target, text + &tables)
    }

    fn local_rule(&mut self, name: &str) -> String {
        let rule = self.condition();
        let keys = json!({
            "name": name,
            "when": rule.when,
            "device": if self.below(4) == 0 { "${watch}" } else { rule.device.as_str() },
            "series": rule.series,
            "above": rule.above,
            "below": rule.below,
            "equals": rule.equals,
            "severity": rule.severity,
            "for": (rule.when == When::Silent).then_some("${patience}"),
        });
        let mut text = "[[alert]]\n".to_owned();
        for (key, value) in keys.as_object().unwrap().iter().filter(|(_, value)| !value.is_null()) {
            text += &format!("{key} = {value}\n");
        }
        text
    }

    fn below(&mut self, bound: usize) -> usize {
        let mut bytes = [0; 2];
        self.dice.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    fn pick_if_any<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        if choices.is_empty() { None } else { Some(self.pick(choices)) }
    }

    /// Returns a random choice a third of the time, and otherwise `None`.
    fn pick_at_times<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        if self.below(3) == 0 { Some(self.pick(choices)) } else { None }
    }
}

fn known_device((gateway, name): (&str, &str)) -> KnownDevice {
    let mut series = Vec::new();
    for (name, value) in HEALTHY.data(name).as_object().unwrap() {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        series.push(KnownSeries { name: name.clone(), text, number: value.as_f64(), ..Default::default() });
    }
    KnownDevice { gateway: gateway.to_owned(), name: name.to_owned(), series, ..Default::default() }
}

fn labels_of(pairs: impl IntoIterator<Item = (&'static str, &'static str)>) -> Labels {
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn replace_or_add<T>(items: &mut Vec<T>, new: T, is_same: impl Fn(&T, &T) -> bool) {
    match items.iter_mut().find(|old| is_same(old, &new)) {
        Some(old) => *old = new,
        None => items.push(new),
    }
}
