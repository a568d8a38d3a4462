//! Loads `edge.toml`: reads the keys, applies the rules, and reports sections of `cloud.toml`.

use std::path::{Path, PathBuf};

use toml::de::DeTable;

use crate::edge;
use crate::edge::joined::FILES;
use crate::edge::joined::{Joined, LocalNames};
use crate::edge::{EdgeConfig, Gateway};
use crate::shared::CLOUD_SECTIONS;
use crate::syntax::document::Document;
use crate::syntax::env::{Env, with_cloud_prefix};
use crate::syntax::problem::{ConfigErrors, Diagnostic, SourceLocation, Warning};
use crate::syntax::reader::{ConfigReader, Fallbacks, KeyPath, OtherMode};

/// All that a gateway's local configuration is read from, except for the variables.
#[derive(Clone)]
pub(crate) struct EdgeSource {
    /// The text of the local file. This is not a pushed document, although one can be laid over it.
    pub(crate) document: Document,
    membership: Option<Membership>,
}

/// The settings from joining a fleet, and the directory that has the files they refer to.
#[derive(Clone)]
struct Membership {
    settings: Joined,
    data_dir: PathBuf,
}

/// Why a gateway cannot use the settings that it got by joining.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinedError {
    #[error("{}: {}", .0.key, .0.text)]
    InvalidValue(Diagnostic),
    #[error(transparent)]
    BrokenRule(#[from] ConfigErrors),
}

impl EdgeSource {
    /// Creates a source without settings from joining.
    pub(crate) fn new(document: Document) -> Self {
        Self { document, membership: None }
    }

    /// Adds the settings in the data directory that the document and `env` name. Keeps the previous ones if none can
    /// be read.
    pub(crate) fn with_membership(mut self, env: &Env) -> Self {
        if let Some(data_dir) = self.data_dir(env)
            && let Some(settings) = Joined::read(&data_dir)
        {
            self.membership = Some(Membership { settings, data_dir });
        }
        self
    }

    pub(crate) fn joined(&self) -> Option<&Joined> {
        self.membership.as_ref().map(|membership| &membership.settings)
    }

    /// Returns the values of the keys that joining fills.
    pub(crate) fn fallbacks(&self) -> Fallbacks {
        match &self.membership {
            Some(Membership { settings, data_dir }) => settings.fallbacks(data_dir),
            None => Fallbacks::default(),
        }
    }

    /// Returns a reader for `root`, whose positions refer to this source's document.
    pub(crate) fn reader<'d>(&'d self, root: &'d DeTable<'d>, env: &'d Env) -> ConfigReader<'d> {
        ConfigReader::new(&self.document, root, env).with_fallbacks(self.fallbacks())
    }

    pub(crate) fn read(&self, env: &Env) -> Result<(EdgeConfig, Vec<Warning>), ConfigErrors> {
        let root = self.document.parse().map_err(ConfigErrors::new)?;
        let mut reader = self.reader(&root, env);
        EdgeConfig::read_keys(&mut reader, self.joined()).validate(reader, env)
    }

    /// Like [`Self::read`], but fails only for a syntax error. A key that is invalid counts as unset.
    pub(crate) fn read_known_keys(&self, env: &Env) -> Result<EdgeConfig, ConfigErrors> {
        let root = self.document.parse().map_err(ConfigErrors::new)?;
        let mut reader = self.reader(&root, env);
        let mut config = EdgeConfig::read_keys(&mut reader, self.joined());
        config.complete(&mut reader, env);
        Ok(config)
    }

    /// Returns `gateway.data_dir`, even if other keys are invalid.
    pub(crate) fn data_dir(&self, env: &Env) -> Option<PathBuf> {
        let root = self.document.parse().ok()?;
        let gateway: Gateway = ConfigReader::new(&self.document, &root, env).section();
        Some(gateway.data_dir)
    }

    /// Returns `gateway.id` if the file or a variable sets it, even if other keys are invalid.
    fn configured_name(&self, env: &Env) -> Option<String> {
        let root = self.document.parse().ok()?;
        let mut reader = ConfigReader::new(&self.document, &root, env);
        let gateway: Gateway = reader.section();
        if reader.is_set(KeyPath::of::<Gateway>("id")) { Some(gateway.id) } else { None }
    }

    pub(crate) fn local_names(&self, env: &Env) -> LocalNames {
        let host = env.gateway_name();
        let is_host_common = host.as_deref().is_some_and(crate::syntax::names::is_common_host_name);
        LocalNames { configured: self.configured_name(env), host, is_host_common }
    }
}

impl EdgeConfig {
    /// Loads the configuration from `path`, or the defaults if there is no path, and applies the overrides in `env`.
    pub fn load(path: Option<&Path>, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        EdgeSource::new(Document::load(path)?).with_membership(env).read(env)
    }

    /// Reads a configuration from memory, for a gateway that has not joined.
    #[cfg(test)]
    pub(crate) fn read(document: &Document, env: &Env) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        EdgeSource::new(document.clone()).read(env)
    }

    /// Completes and checks the result of [`Self::read_keys`], and returns all problems that `reader` has collected.
    pub(crate) fn validate(
        mut self,
        mut reader: ConfigReader<'_>,
        env: &Env,
    ) -> Result<(Self, Vec<Warning>), ConfigErrors> {
        self.complete(&mut reader, env);
        // The cloud's variables are not reported as unknown. In `tidegate standalone`, they may also start with
        // `TIDEGATE_CLOUD_`.
        let variables =
            env.program().cloud_variables.iter().flat_map(|name| [with_cloud_prefix(name), name.clone()]).collect();
        reader.finish(self, &OtherMode { file: "cloud.toml", sections: &CLOUD_SECTIONS, variables })
    }
}

impl Joined {
    /// Checks that a gateway can start with these settings.
    pub fn check(&self) -> Result<(), JoinedError> {
        // Read an empty local file, so that every problem comes from these settings. Errors name the membership file.
        let source = EdgeSource {
            document: Document::new(FILES[0], String::new()),
            membership: Some(Membership { settings: self.clone(), data_dir: PathBuf::from(".") }),
        };
        let (_, warnings) = source.read(&Env::empty())?;
        // The reader only warns of an invalid value from joining. No other warning has the location `Default` here.
        match warnings.into_iter().find(|Warning(problem)| problem.location == SourceLocation::Default) {
            Some(Warning(problem)) => Err(JoinedError::InvalidValue(problem)),
            None => Ok(()),
        }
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
