//! The gateway's local configuration, on which pushed documents can be overlaid.

use std::path::{Path, PathBuf};

use super::overlay;

use super::overlay::{OverlaidConfig, PushedDocument};
use crate::edge::EdgeConfig;
use crate::edge::joined::LocalNames;
use crate::load::EdgeSource;
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::problem::{ConfigErrors, Warning};
use crate::syntax::reader::FileChecks;
use crate::syntax::table::variable;

/// An in-memory snapshot of the local configuration file and the environment variables.
///
/// Pushed configuration is merged with this snapshot, because the file may be in the middle of an edit. Reverting to
/// the snapshot needs no file access.
#[derive(Clone)]
pub struct LocalConfig {
    source: EdgeSource,
    env: Env,
    config: EdgeConfig,
    warnings: Vec<Warning>,
}

/// The origin of a value in the local configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalSource {
    Variable,
    File,
    Joining,
    Default,
}

impl LocalSource {
    /// Returns the name in a gateway's list of its settings. Commands of other releases read it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Variable => "variable",
            Self::File => "local file",
            Self::Joining => "joining",
            Self::Default => "default",
        }
    }
}

impl LocalConfig {
    /// Loads `path`, or the defaults if there is no path, and applies the overrides in `env`. The result must be valid
    /// without any pushed document.
    pub fn load(path: Option<&Path>, env: Env) -> Result<Self, ConfigErrors> {
        Self::of(Document::load(path)?, env)
    }

    pub fn of(document: Document, env: Env) -> Result<Self, ConfigErrors> {
        Self::read(EdgeSource::new(document), env)
    }

    fn read(source: EdgeSource, env: Env) -> Result<Self, ConfigErrors> {
        let source = source.with_membership(&env);
        let (config, warnings) = source.read(&env)?;
        Ok(Self { source, env, config, warnings })
    }

    /// Rereads the settings from joining, and combines them with the same file and variables. Blocks on disk I/O.
    pub fn refreshed(&self) -> Result<Self, ConfigErrors> {
        Self::read(self.source.clone(), self.env.clone())
    }

    /// Returns `gateway.data_dir`, even if other keys of the file are invalid or belong to a newer release.
    pub fn data_dir(path: Option<&Path>, env: &Env) -> Option<PathBuf> {
        EdgeSource::new(Document::load(path).ok()?).data_dir(env)
    }

    /// Returns the settings that this release understands, even if others are invalid or belong to a newer release.
    /// No gateway may run with the result.
    pub fn known_settings(path: Option<&Path>, env: &Env) -> Result<EdgeConfig, ConfigErrors> {
        EdgeSource::new(Document::load(path)?).with_membership(env).read_known_keys(env)
    }

    /// Returns where the local value of `key`, such as `uplink.linger`, is from.
    pub fn source_of(&self, key: &str) -> LocalSource {
        // A key in an array of tables has the form `lane alarms.types`.
        let (section, name) = key.split_once(['.', ' ']).unwrap_or((key, ""));
        let root = self.source.document.parse().unwrap_or_default();
        let is_in_file = root.get(section).is_some_and(|value| match value.get_ref().as_table() {
            Some(table) => table.contains_key(name),
            // No variable sets a key in an array of tables.
            None => true,
        });
        let is_joined_name = key == "gateway.id" && self.source.joined().is_some();
        let is_joined_value =
            self.source.fallbacks().values.keys().any(|path| path.section == section && path.key == name);
        if self.env.get(&variable(section, name)).is_some() {
            LocalSource::Variable
        } else if is_in_file {
            LocalSource::File
        } else if is_joined_name || is_joined_value {
            LocalSource::Joining
        } else {
            LocalSource::Default
        }
    }

    /// Returns the names that the gateway could ask for when it joins.
    pub fn names(&self) -> LocalNames {
        self.source.local_names(&self.env)
    }

    /// Returns the local configuration without any pushed document.
    pub fn config(&self) -> &EdgeConfig {
        &self.config
    }

    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// Merges a configuration pushed from the cloud into the local one and validates the result, including the files
    /// that it refers to.
    pub fn with(&self, document: PushedDocument<'_>) -> Result<OverlaidConfig, ConfigErrors> {
        overlay::read(self.source.clone(), document, &self.env, FileChecks::Local)
    }
}

/// Omits the file's text, which may contain a token.
impl std::fmt::Debug for LocalConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalConfig").field("gateway", &self.config.gateway.id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_configuration_is_unaffected_by_later_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("edge.toml");
        std::fs::write(&path, "[gateway]\nid = \"press-7\"\n[uplink]\nbatch_events = 7\n").unwrap();
        let local = LocalConfig::load(Some(&path), Env::empty()).unwrap();
        std::fs::write(&path, "half of a li").unwrap();
        assert_eq!(local.config().uplink.batch_events, 7);
        let text = "[uplink]\nretry_max = \"1s\"\n";
        let config = local.with(PushedDocument { name: "document", text }).unwrap().config;
        assert_eq!((config.uplink.batch_events, config.uplink.retry_max.as_secs()), (7, 1));
        let refused =
            local.with(PushedDocument { name: "document", text: "[uplink]\ntenant = \"other\"\n" }).unwrap_err();
        assert!(refused.to_string().contains("document:2:1: uplink.tenant"), "{refused}");
        assert!(LocalConfig::load(Some(&path), Env::empty()).is_err());
    }

    #[test]
    fn known_settings_are_read_beside_keys_of_a_later_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("edge.toml");
        for upgrades in [true, false] {
            let text =
                format!("[later]\nkey = 1\n[downlink]\nlater = 1\nupgrades = {upgrades}\nupgrade_trial = \"7s\"\n");
            std::fs::write(&path, text).unwrap();
            assert!(LocalConfig::load(Some(&path), Env::empty()).is_err());
            let downlink = LocalConfig::known_settings(Some(&path), &Env::empty()).unwrap().downlink;
            assert_eq!((downlink.upgrades, downlink.upgrade_trial.as_secs()), (upgrades, 7));
        }
    }
}
