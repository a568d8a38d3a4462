//! The keys of `edge.toml` and the rules between them. Each section has a file or a folder.

mod alert;
mod bridge;
mod commands;
mod downlink;
mod gateway;
mod http;
mod identity;
pub mod inference;
pub mod joined;
mod lane;
pub(crate) mod listeners;
pub(crate) mod mapping;
pub mod modbus;
mod models;
mod mqtt;
mod outbox;
mod state;
mod summary;
mod uplink;

use std::net::SocketAddr;

pub use self::alert::{Alert, local_rules};
pub use self::bridge::{Bridge, BridgeVersion};
pub use self::commands::Commands;
pub use self::downlink::Downlink;
pub use self::gateway::Gateway;
pub use self::http::Http;
pub use self::identity::{CertificateName, Identity, IdentityMode};
pub use self::inference::Inference;
use self::joined::Joined;
pub(crate) use self::lane::MATCHES_NOTHING;
pub use self::lane::{Lane, OnFull};
pub use self::listeners::{Listener, Protocol};
pub use self::mapping::{Mapping, Payload, Precision, RetainedPolicy};
pub use self::modbus::Modbus;
pub use self::models::{Model, Models};
pub use self::mqtt::{CONNECTION_BYTES, Mqtt, SESSION_BYTES, UnmappedPolicy};
pub use self::outbox::{Durability, Outbox};
pub use self::state::State;
pub use self::summary::Summary;
pub use self::uplink::{Cluster, Compression, Hours, Profile, RETRY_MIN_MAX, Standby, Uplink};
pub use crate::shared::log::{Log, LogFormat};
use crate::shared::series;
pub use crate::shared::series::Series;
pub use crate::shared::tls::{ClientCertificates, Tls, TlsVersion};
use crate::syntax::env::Env;
use crate::syntax::problem::Diagnostic;
use crate::syntax::reader::ConfigReader;
pub use crate::syntax::secret::Secret;
use crate::syntax::table::{Section, changes, variables_of};

pub const SECTIONS: [&str; 21] = [
    "gateway",
    "http",
    "mqtt",
    "tls",
    "identity",
    "mapping",
    "bridge",
    "modbus",
    "inference",
    "series",
    "alert",
    "summary",
    "commands",
    "state",
    "outbox",
    "lane",
    "uplink",
    "downlink",
    "models",
    "model",
    "log",
];

/// The complete configuration of a gateway (`edge.toml`).
#[derive(Clone, Debug, PartialEq)]
pub struct EdgeConfig {
    pub gateway: Gateway,
    pub http: Http,
    pub mqtt: Mqtt,
    pub tls: Tls,
    pub identity: Identity,
    /// The `[[mapping]]` tables in file order, which is the order in which they are matched. Presets are expanded.
    pub mappings: Vec<Mapping>,
    pub bridges: Vec<Bridge>,
    pub modbus: Vec<Modbus>,
    /// The `[[inference]]` tables in file order, which is the order in which they are matched.
    pub inferences: Vec<Inference>,
    /// The `[[series]]` tables for `alerts` and `summaries`. They do not apply to the fleet's rules.
    pub series: Vec<Series>,
    pub alerts: Vec<Alert>,
    /// The `[[summary]]` tables in file order, which is the order in which they are matched.
    pub summaries: Vec<Summary>,
    pub commands: Commands,
    pub state: State,
    pub outbox: Outbox,
    /// The `[[lane]]` tables in file order. The last lane receives the events that no other lane matches.
    pub lanes: Vec<Lane>,
    pub uplink: Uplink,
    pub downlink: Downlink,
    /// The `[models]` section, with the limits for all models.
    pub models: Models,
    /// The `[[model]]` tables, with the hooks of single models.
    pub model: Vec<Model>,
    pub log: Log,
    /// `None` unless the gateway has joined a fleet, or is about to.
    pub joined: Option<Joined>,
    /// The loopback addresses of the local configuration that stay open beside those of a pushed document.
    pub kept_listeners: Vec<Listener>,
    /// The `document.lock_out` of a pushed document, for its trial.
    pub lock_out: Vec<String>,
    /// Each key of a pushed document that is not in effect, followed by the reason and the remedy.
    pub overridden: Vec<String>,
}

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            gateway: Gateway::default(),
            http: Http::default(),
            mqtt: Mqtt::default(),
            tls: Tls::default(),
            identity: Identity::default(),
            mappings: Vec::new(),
            bridges: Vec::new(),
            modbus: Vec::new(),
            inferences: Vec::new(),
            series: Vec::new(),
            alerts: Vec::new(),
            summaries: Vec::new(),
            commands: Commands::default(),
            state: State::default(),
            outbox: Outbox::default(),
            lanes: vec![Lane::default()],
            uplink: Uplink::default(),
            downlink: Downlink::default(),
            models: Models::default(),
            model: Vec::new(),
            log: Log::default(),
            joined: None,
            kept_listeners: Vec::new(),
            lock_out: Vec::new(),
            overridden: Vec::new(),
        }
    }
}

impl EdgeConfig {
    /// Parses each key on its own. Opens no file.
    pub(crate) fn read_keys(reader: &mut ConfigReader<'_>, joined: Option<&Joined>) -> Self {
        Self {
            gateway: reader.section(),
            http: reader.section(),
            mqtt: reader.section(),
            tls: reader.section(),
            identity: reader.section(),
            mappings: reader.tables(),
            bridges: reader.tables(),
            modbus: reader.tables(),
            inferences: reader.tables(),
            series: reader.tables(),
            alerts: reader.tables(),
            summaries: reader.tables(),
            commands: reader.section(),
            state: reader.section(),
            outbox: reader.section(),
            lanes: lane::read_all(reader),
            uplink: reader.section(),
            downlink: reader.section(),
            models: reader.section(),
            model: reader.tables(),
            log: reader.section(),
            joined: joined.cloned(),
            kept_listeners: Vec::new(),
            lock_out: Vec::new(),
            overridden: Vec::new(),
        }
    }

    /// Fills in what the result of [`Self::read_keys`] implies, and checks the files and the rules between keys.
    pub(crate) fn complete(&mut self, reader: &mut ConfigReader<'_>, env: &Env) {
        match &self.joined {
            Some(joined) => {
                self.gateway.id.clone_from(&joined.gateway);
                self.uplink.retry_min_ms = joined.retry_min_ms;
                joined.add_keys_to(&mut self.downlink);
            }
            None => gateway::default_to_host_name(&mut self.gateway, reader, env),
        }
        uplink::proxy::apply_variables(&mut self.uplink, reader, env);
        uplink::profile::apply(&mut self.uplink, reader);

        // The problems so far concern single keys. Those from here on concern the rules between keys.
        let first_rule_problem = reader.problem_count();
        self.check(reader);

        // These two steps follow the check, because it must see the addresses and the `[[mapping]]` tables as written.
        let awaits_admission = self.joined.as_ref().is_some_and(|joined| !joined.is_admitted);
        if awaits_admission {
            // Without addresses, the gateway only buffers its events.
            self.uplink.pulsar.clear();
            self.uplink.standby.clear();
        }
        self.mappings = mapping::presets::expand_all(&self.mappings, reader);

        // A pushed document can be checked without its gateway, whose local configuration may satisfy a broken rule.
        if !reader.checks_files() {
            reader.downgrade_to_warnings(first_rule_problem, depends_on_local_configuration);
        }
    }

    fn check(&self, reader: &mut ConfigReader<'_>) {
        listeners::check(self, reader);
        mapping::rules::check(self, reader);
        bridge::check(&self.bridges, &self.listeners(), reader);
        modbus::check(&self.modbus, reader);
        commands::check(&self.commands, reader);
        lane::check(&self.lanes, &self.mappings, reader);
        http::check(&self.http, reader);
        mqtt::check(&self.mqtt, &self.outbox, reader);
        uplink::rules::check(&self.uplink, reader);
        uplink::proxy::check(self, reader);
        downlink::check(&self.downlink, reader);
        models::check(&self.model, reader);
        inference::check(&self.inferences, reader);
        series::check(&self.series, reader);
        alert::check(&self.alerts, reader);
        summary::check(&self.summaries, reader);
    }

    /// Returns all listeners that the gateway opens.
    pub fn listeners(&self) -> Vec<Listener> {
        [self.kept_listeners.clone(), listeners::listeners(self)].concat()
    }

    /// Returns the protocol of the listener that accepts connections to `address`.
    pub fn protocol_at(&self, address: SocketAddr) -> Option<Protocol> {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let accepts = |listener: &Listener| listener.includes(&Listener { address, ..*listener });
        self.listeners().into_iter().find(accepts).map(|listener| listener.protocol)
    }

    /// Returns the topic filters whose messages no subscriber receives.
    ///
    /// These are `identity.deny_subscribe` and the two-way topics of presets. All devices both publish and subscribe to
    /// a two-way topic, so they would mistake each other's messages for messages from their server.
    pub fn hidden_topics(&self) -> Vec<String> {
        let mut filters = self.identity.deny_subscribe.clone();
        filters.extend(mapping::presets::two_way_topics(&self.mappings));
        filters
    }

    /// Returns one line for each setting that differs from its default. Secrets are hidden.
    pub fn effective(&self) -> Vec<String> {
        let default = Self::default();
        let mut lines = changes(&self.gateway, &default.gateway);
        lines.extend(changes(&self.http, &default.http));
        lines.extend(changes(&self.mqtt, &default.mqtt));
        lines.extend(changes(&self.tls, &default.tls));
        lines.extend(changes(&self.identity, &default.identity));
        let only_lane = match self.lanes.as_slice() {
            [lane] => Some(lane.name.as_str()),
            _ => None,
        };
        lines.extend(self.mappings.iter().map(|mapping| mapping::presets::describe(mapping, only_lane)));
        lines.extend(self.bridges.iter().map(Bridge::describe));
        lines.extend(self.modbus.iter().map(Modbus::describe));
        lines.extend(self.inferences.iter().map(Inference::describe));
        lines.extend(self.series.iter().map(Series::describe));
        lines.extend(self.alerts.iter().map(Alert::describe));
        lines.extend(self.summaries.iter().map(Summary::describe));
        lines.extend(changes(&self.commands, &default.commands));
        lines.extend(changes(&self.state, &default.state));
        lines.extend(changes(&self.outbox, &default.outbox));
        lines.extend(self.lanes.iter().map(|lane| lane.describe(self.uplink.linger_of(lane))));
        lines.extend(changes(&self.uplink, &default.uplink));
        lines.extend(changes(&self.downlink, &default.downlink));
        lines.extend(changes(&self.models, &default.models));
        lines.extend(self.model.iter().map(|model| format!("model {}", model.name)));
        lines.extend(changes(&self.log, &default.log));
        lines
    }
}

/// Returns whether a gateway's local configuration might resolve a `problem` of a document.
///
/// A table of an array takes no key from the local file, which therefore cannot resolve its errors. The exception is
/// the lane that a mapping names: a document without lanes uses the local ones.
fn depends_on_local_configuration(reader: &ConfigReader<'_>, problem: &Diagnostic) -> bool {
    match problem.key.split_once('.') {
        Some((Mapping::NAME, "lane")) => !reader.has_section::<Lane>(),
        Some((Mapping::NAME | Lane::NAME | Bridge::NAME | Modbus::NAME | Inference::NAME, _)) => false,
        Some((Series::NAME | Alert::NAME | Summary::NAME, _)) => false,
        _ => true,
    }
}

/// Returns the names of all environment variables that override keys of `edge.toml`.
pub fn variables() -> Vec<String> {
    [
        variables_of::<Gateway>(),
        variables_of::<Http>(),
        variables_of::<Mqtt>(),
        variables_of::<Tls>(),
        variables_of::<Identity>(),
        variables_of::<Commands>(),
        variables_of::<State>(),
        variables_of::<Outbox>(),
        variables_of::<Uplink>(),
        variables_of::<Downlink>(),
        variables_of::<Models>(),
        variables_of::<Log>(),
    ]
    .concat()
}
