//! Loads `edge.toml` and `cloud.toml`: reads the keys, applies the rules, and reports keys of the other file.

use std::path::Path;

use super::cloud::{self, CloudConfig};
use super::document::Document;
use super::edge::{self, Bridge, EdgeConfig, Inference, Lane, Mapping};
use super::env::{Env, with_cloud_prefix};
use super::overlay::{self, OverlaidConfig, PushedDocument};
use super::problem::{ConfigErrors, Warning};
use super::reader::{ConfigReader, FileChecks, OtherMode};
use super::table::Section;
use super::{cloud_rules, edge_rules, presets, profile, proxy};

impl EdgeConfig {
    /// Loads the configuration from `path`, or the defaults if there is no path, and applies the overrides in `env`.
    pub fn load(path: Option<&Path>, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        Self::read(&Document::load(path)?, env)
    }

    /// Loads `path` and overlays the pushed `document`. The result is validated like a local file, and the document may
    /// not set local-only keys.
    pub fn load_with(
        path: Option<&Path>,
        document: PushedDocument<'_>,
        env: &Env,
    ) -> Result<OverlaidConfig, ConfigErrors> {
        overlay::read(Document::load(path)?, document, env, FileChecks::Local)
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
        edge_rules::default_node_id(&mut config.node, reader, env);
        proxy::apply_variables(&mut config.uplink, reader, env);
        profile::apply(&mut config.uplink, reader);
        let first = reader.problem_count();
        edge_rules::check(&config, reader);
        let tables = config.mappings.iter().enumerate();
        let expanded = tables.flat_map(|(index, table)| presets::expand(table, index, reader)).collect();
        config.mappings = presets::in_matching_order(expanded);
        if !reader.checks_files() {
            // A document replaces arrays of tables as a whole, so their errors do not depend on the local file.
            reader.downgrade_to_warnings(first, |reader, problem| match problem.key.split_once('.') {
                Some((Lane::NAME | Bridge::NAME | Inference::NAME, _)) => false,
                Some((Mapping::NAME, "lane")) => !reader.has_section::<Lane>(),
                Some((Mapping::NAME, _)) => false,
                _ => true,
            });
        }
        config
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
