//! The keys of `cloud.toml` and the rules between them.
//!
//! Architecture invariant: no crate of the gateway depends on this one, so a change to a key rebuilds none of them.

mod backup;
mod broker;
mod data_dir;
pub mod generate;
pub mod history;
mod mqtt_sink;
mod names;
mod postgres_url;
mod rules;
mod sections;
mod sinks;
pub mod time_zone;
mod urls;

use std::path::{Path, PathBuf};

pub use self::backup::Backup;
pub use self::broker::{Broker, Cluster, ControlPlane, Pulsar};
pub use self::data_dir::{Cloud, Role};
use self::history::History;
pub use self::mqtt_sink::MqttSink;
pub use self::sections::{Control, Http, Join, Lane, Models};
pub use self::sinks::{ClickHouseSink, FilesSink, PostgresSink, Sink};
pub use crate::urls::ClickHouseAddress;
use crate::urls::EMBEDDED;
use tidegate_config::shared::EPISODES_LANE;
use tidegate_config::shared::log::Log;
use tidegate_config::shared::tls::Tls;
use tidegate_config::syntax::document::Document;
use tidegate_config::syntax::env::Env;
use tidegate_config::syntax::reader::{ConfigReader, OtherMode};
use tidegate_config::syntax::secret::Secret;
use tidegate_config::syntax::table::{Section, changes, variables_of};
use tidegate_config::{ConfigErrors, Warning, edge};

/// The complete configuration of a cloud process (`cloud.toml`).
#[derive(Clone, Debug)]
pub struct CloudConfig {
    /// The file from which it was loaded.
    pub file: Option<PathBuf>,
    /// The content of that file at the time, for the backup.
    pub text: Option<Secret>,
    pub cloud: Cloud,
    pub pulsar: Pulsar,
    /// Whether `pulsar.service` was `"embedded"`. The URLs in `pulsar` are then those of `broker.listen`.
    pub is_embedded: bool,
    pub broker: Broker,
    /// The addresses of all clusters that replicate the topics. Empty if there is only one cluster.
    pub clusters: Vec<Cluster>,
    /// No key sets this.
    pub control_plane: ControlPlane,
    /// Whether this is the copy of `tidegate backup rehearse`, which notifies nobody. No key sets this.
    pub is_rehearsal: bool,
    pub http: Http,
    /// TLS settings of the operator API. If a certificate is set, the API serves only HTTPS.
    pub tls: Tls,
    /// The `[[lane]]` tables. See [`CloudConfig::all_lanes`].
    pub lanes: Vec<Lane>,
    pub sinks: Vec<Sink>,
    pub history: History,
    pub backup: Backup,
    pub control: Control,
    pub join: Join,
    pub models: Models,
    pub log: Log,
}

impl Default for CloudConfig {
    fn default() -> Self {
        Self {
            file: None,
            text: None,
            cloud: Cloud::default(),
            pulsar: Pulsar::default(),
            is_embedded: false,
            broker: Broker::default(),
            clusters: Vec::new(),
            control_plane: ControlPlane::default(),
            is_rehearsal: false,
            http: Http::default(),
            tls: Tls::default(),
            lanes: vec![Lane::default()],
            sinks: vec![Sink::Files(FilesSink::default())],
            history: History::default(),
            backup: Backup::default(),
            control: Control::default(),
            join: Join::default(),
            models: Models::default(),
            log: Log::default(),
        }
    }
}

impl CloudConfig {
    /// Loads the configuration from `path`, or the defaults if there is no path, and applies the overrides in `env`.
    pub fn load(path: Option<&Path>, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        let (config, warnings) = Self::read(&Document::load(path)?, env)?;
        // A pipe cannot be read twice.
        let text = path.filter(|path| path.is_file()).and_then(|path| std::fs::read_to_string(path).ok());
        Ok((Self { file: path.map(Path::to_owned), text: text.map(Secret::new), ..config }, warnings))
    }

    pub fn read(document: &Document, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        let root = document.parse().map_err(ConfigErrors::new)?;
        let mut reader = ConfigReader::new(document, &root, env);
        let mut config = Self::read_keys(&mut reader);
        config.complete(&mut reader, env);
        let other = OtherMode { file: "edge.toml", sections: &edge::SECTIONS, variables: edge::variables() };
        reader.finish(config, &other)
    }

    /// Parses each key on its own. Opens no file.
    fn read_keys(reader: &mut ConfigReader<'_>) -> Self {
        let default = Self::default();
        Self {
            file: None,
            text: None,
            cloud: reader.section(),
            pulsar: reader.section(),
            is_embedded: false,
            broker: reader.section(),
            clusters: reader.tables(),
            control_plane: ControlPlane::default(),
            is_rehearsal: false,
            http: reader.section(),
            tls: reader.section(),
            lanes: or_default(reader.tables(), default.lanes),
            sinks: or_default(reader.tables_with(FilesSink::NAME, sinks::read), default.sinks),
            history: reader.section(),
            backup: reader.section(),
            control: reader.section(),
            join: reader.section(),
            models: reader.section(),
            log: reader.section(),
        }
    }

    /// Fills in what the result of [`Self::read_keys`] implies, and checks the files and the rules between keys.
    fn complete(&mut self, reader: &mut ConfigReader<'_>, env: &Env) {
        data_dir::resolve(self, reader);
        broker::resolve_embedded(self, reader, env);
        rules::check(self, reader);
        // This may add a sink for history. It comes last, because the rules are about the sinks in the file.
        history::add_copy(self, reader);
    }

    /// Returns the configured lanes, and after them the built-in lane for episodes.
    pub fn all_lanes(&self) -> Vec<Lane> {
        let episodes = Lane { name: EPISODES_LANE.to_owned(), partitions: 1 };
        self.lanes.iter().cloned().chain([episodes]).collect()
    }

    /// Returns the names of [`Self::all_lanes`].
    pub fn lane_names(&self) -> Vec<String> {
        self.all_lanes().into_iter().map(|lane| lane.name).collect()
    }

    /// Returns the name of the Pulsar subscription for `sink`. Each sink has its own, with an independent position and
    /// backlog.
    pub fn subscription(&self, sink: &Sink) -> String {
        match sink.name() {
            sinks::FILES => self.pulsar.subscription.clone(),
            name => format!("{}-{name}", self.pulsar.subscription),
        }
    }

    /// Returns one line for each setting that differs from its default. Secrets are hidden.
    pub fn effective(&self) -> Vec<String> {
        let default = Self::default();
        // `complete` has replaced "embedded" with the broker's URLs. Show the section as it was written.
        let embedded = Pulsar { service: EMBEDDED.into(), admin: default.pulsar.admin.clone(), ..self.pulsar.clone() };
        let mut lines = changes(&self.cloud, &default.cloud);
        lines.extend(changes(if self.is_embedded { &embedded } else { &self.pulsar }, &default.pulsar));
        lines.extend(changes(&self.broker, &Broker { dir: self.cloud.broker_dir(), ..default.broker }));
        lines.extend(self.clusters.iter().map(Cluster::describe));
        lines.extend(changes(&self.http, &default.http));
        lines.extend(changes(&self.tls, &default.tls));
        lines.extend(self.lanes.iter().map(|lane| format!("lane {}: {} partitions", lane.name, lane.partitions)));
        lines.extend(self.sinks.iter().flat_map(Sink::describe));
        lines.extend(changes(&self.history, &default.history));
        lines.extend(changes(&self.backup, &default.backup));
        lines.extend(changes(&self.control, &default.control));
        lines.extend(changes(&self.join, &default.join));
        lines.extend(changes(&self.models, &default.models));
        lines.extend(changes(&self.log, &default.log));
        lines
    }
}

fn or_default<T>(tables: Vec<T>, default: Vec<T>) -> Vec<T> {
    if tables.is_empty() { default } else { tables }
}

/// Returns the names of all environment variables that override keys of `cloud.toml`.
pub fn variables() -> Vec<String> {
    [
        variables_of::<Cloud>(),
        variables_of::<Pulsar>(),
        variables_of::<Broker>(),
        variables_of::<Http>(),
        variables_of::<Tls>(),
        variables_of::<History>(),
        variables_of::<Backup>(),
        variables_of::<Control>(),
        variables_of::<Join>(),
        variables_of::<Models>(),
        variables_of::<Log>(),
    ]
    .concat()
}

#[cfg(test)]
mod tests;
