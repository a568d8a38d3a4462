//! Loads `edge.toml` and `cloud.toml`: reads the keys, applies the rules, and reports keys of the other file.

use std::path::{Path, PathBuf};

use super::cloud::{self, CloudConfig};
use super::document::Document;
use super::edge::{self, Bridge, EdgeConfig, Gateway, Inference, Lane, Mapping, Modbus};
use super::env::{Env, with_cloud_prefix};
use super::joined::{FILES, Joined, LocalNames};
use super::overlay::{self, OverlaidConfig, PushedDocument};
use super::problem::{ConfigErrors, SourceLocation, Warning};
use super::reader::{ConfigReader, FileChecks, KeyPath, OtherMode};
use super::table::Section;
use super::{cloud_rules, edge_rules, presets, profile, proxy};

impl EdgeConfig {
    /// Loads the configuration from `path`, or the defaults if there is no path, and applies the overrides in `env`.
    pub fn load(path: Option<&Path>, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        Self::read(&Document::load(path)?.read_joined(env), env)
    }

    /// Loads `path` and overlays the pushed `document`. The result is validated like a local file, and the document may
    /// not set local-only keys.
    pub fn load_with(
        path: Option<&Path>,
        document: PushedDocument<'_>,
        env: &Env,
    ) -> Result<OverlaidConfig, ConfigErrors> {
        overlay::read(Document::load(path)?.read_joined(env), document, env, FileChecks::Local)
    }

    pub(super) fn read(document: &Document, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        let root = document.parse().map_err(ConfigErrors::new)?;
        let mut reader = ConfigReader::new(document, &root, env);
        Self::read_keys(&mut reader).validate(reader, env)
    }

    /// Completes the result of [`Self::read_keys`], and checks the files and the rules that involve several keys.
    pub(super) fn validate(
        self,
        mut reader: ConfigReader<'_>,
        env: &Env,
    ) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        let config = Self::apply_rules(self, &mut reader, env);
        let variables = cloud::variables().into_iter().flat_map(|name| [with_cloud_prefix(&name), name]);
        let other = OtherMode { file: "cloud.toml", sections: &cloud::SECTIONS, variables: variables.collect() };
        reader.finish(config, &other)
    }

    fn apply_rules(mut config: Self, reader: &mut ConfigReader<'_>, env: &Env) -> Self {
        edge_rules::default_gateway_name(&mut config.gateway, reader, env);
        proxy::apply_variables(&mut config.uplink, reader, env);
        profile::apply(&mut config.uplink, reader);
        if let Some(joined) = &config.joined {
            joined.add_keys_to(&mut config.downlink);
        }
        let first = reader.problem_count();
        edge_rules::check(&config, reader);
        if config.joined.as_ref().is_some_and(|joined| !joined.is_admitted) {
            (config.uplink.pulsar, config.uplink.standby) = Default::default();
        }
        let tables = config.mappings.iter().enumerate();
        let expanded = tables.flat_map(|(index, table)| presets::expand(table, index, reader)).collect();
        config.mappings = presets::in_matching_order(expanded);
        if !reader.checks_files() {
            // A document replaces arrays of tables as a whole, so their errors do not depend on the local file.
            reader.downgrade_to_warnings(first, |reader, problem| match problem.key.split_once('.') {
                Some((Lane::NAME | Bridge::NAME | Modbus::NAME | Inference::NAME, _)) => false,
                Some((Mapping::NAME, "lane")) => !reader.has_section::<Lane>(),
                Some((Mapping::NAME, _)) => false,
                _ => true,
            });
        }
        config
    }
}

impl Joined {
    /// Checks that a gateway can start with these settings.
    pub fn check(&self) -> Result<(), String> {
        let document = Document::new(FILES[0], String::new()).with_joined((self.clone(), PathBuf::from(".")));
        let (_, warnings) = EdgeConfig::read(&document, &Env::empty()).map_err(|errors| errors.to_string())?;
        let invalid = warnings.iter().find(|warning| warning.0.location == SourceLocation::Default);
        invalid.map_or(Ok(()), |warning| Err(format!("{}: {}", warning.0.key, warning.0.text)))
    }
}

impl Document {
    /// Adds the settings in the data directory that this document and `env` name. Keeps the previous ones if none can
    /// be read.
    pub(super) fn read_joined(self, env: &Env) -> Self {
        let Some((Gateway { data_dir, .. }, _)) = self.gateway(env) else { return self };
        match Joined::read(&data_dir) {
            Some(joined) => self.with_joined((joined, data_dir)),
            None => self,
        }
    }

    pub(super) fn local_names(&self, env: &Env) -> LocalNames {
        let host = env.gateway_name();
        LocalNames {
            configured: self.gateway(env).and_then(|(gateway, has_id)| has_id.then_some(gateway.id)),
            is_host_common: host.as_deref().is_some_and(super::names::is_common_host_name),
            host,
        }
    }

    /// Returns `[gateway]`, and whether it sets `id`. Errors are left to the reading of the whole document.
    pub(super) fn gateway(&self, env: &Env) -> Option<(Gateway, bool)> {
        let root = self.parse().ok()?;
        let mut reader = ConfigReader::new(self, &root, env);
        Some((reader.section(), reader.is_set(KeyPath::of::<Gateway>("id"))))
    }
}

impl CloudConfig {
    /// Loads the configuration from `path`, or the defaults if there is no path, and applies the overrides in `env`.
    pub fn load(path: Option<&Path>, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        Self::read(&Document::load(path)?, env)
    }

    pub(super) fn read(document: &Document, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        let root = document.parse().map_err(ConfigErrors::new)?;
        let mut reader = ConfigReader::new(document, &root, env);
        let mut config = Self::read_keys(&mut reader);
        cloud_rules::resolve_embedded(&mut config, &mut reader, env);
        cloud_rules::check(&config, &mut reader);
        super::history::add_copy(&mut config, &mut reader);
        let other = OtherMode { file: "edge.toml", sections: &edge::SECTIONS, variables: edge::variables() };
        reader.finish(config, &other)
    }
}

impl Env {
    /// Returns the environment for the cloud side of `tidegate standalone`, which shares its variables with a gateway.
    ///
    /// A variable that exists for both, such as `TIDEGATE_HTTP_LISTEN`, belongs to the gateway. The cloud side reads
    /// `TIDEGATE_CLOUD_HTTP_LISTEN` instead. `pulsar.service` defaults to `"embedded"`.
    #[must_use]
    pub fn for_standalone_cloud(self) -> Self {
        self.beside_gateway(edge::variables())
    }
}
