//! The gateway's local configuration, on which pushed documents can be overlaid.

use std::path::{Path, PathBuf};

use super::document::Document;
use super::edge::EdgeConfig;
use super::env::Env;
use super::joined::{Joined, LocalNames};
use super::overlay::{self, OverlaidConfig, PushedDocument};
use super::problem::{ConfigErrors, Warning};
use super::reader::FileChecks;
use super::table::variable;

/// An in-memory snapshot of the local configuration file and the environment variables.
///
/// Pushed configuration is merged with this snapshot, because the file may be in the middle of an edit. Reverting to
/// the snapshot needs no file access.
#[derive(Clone)]
pub struct LocalConfig {
    document: Document,
    env: Env,
    config: EdgeConfig,
    warnings: Vec<Warning>,
}

impl LocalConfig {
    /// Loads `path`, or the defaults if there is no path, and applies the overrides in `env`. The result must be valid
    /// without any pushed document.
    pub fn load(path: Option<&Path>, env: Env) -> Result<Self, ConfigErrors> {
        Self::of(Document::load(path)?, env)
    }

    pub(super) fn of(document: Document, env: Env) -> Result<Self, ConfigErrors> {
        let document = document.read_joined(&env);
        let (config, warnings) = EdgeConfig::read(&document, &env)?;
        Ok(Self { document, env, config, warnings })
    }

    /// Returns the same file and variables with the current settings from joining. Blocks on disk I/O.
    pub fn refreshed(&self) -> Result<Self, ConfigErrors> {
        Self::of(self.document.clone(), self.env.clone())
    }

    /// Returns `gateway.data_dir`, even if other keys of the file are invalid or belong to a newer release.
    pub fn data_dir(path: Option<&Path>, env: &Env) -> Option<PathBuf> {
        Document::load(path).ok()?.gateway(env).map(|(gateway, _)| gateway.data_dir)
    }

    /// Returns where the local value of `key`, such as `uplink.window`, is from: "variable", "local file", "joining" or
    /// "default".
    pub fn source_of(&self, key: &str) -> &'static str {
        let (section, name) = key.split_once(['.', ' ']).unwrap_or((key, ""));
        let root = self.document.parse().unwrap_or_default();
        let is_in_file = root.get(section).is_some_and(|value| match value.get_ref().as_table() {
            Some(table) => table.contains_key(name),
            None => true,
        });
        let is_joined =
            |(joined, dir): &(Joined, PathBuf)| key == "gateway.id" || joined.value(dir, (section, name)).is_some();
        match () {
            () if self.env.get(&variable(section, name)).is_some() => "variable",
            () if is_in_file => "local file",
            () if self.document.joined.as_ref().is_some_and(is_joined) => "joining",
            () => "default",
        }
    }

    pub fn names(&self) -> LocalNames {
        self.document.local_names(&self.env)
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
        overlay::read(self.document.clone(), document, &self.env, FileChecks::Local)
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
        let own = LocalConfig::load(Some(&path), Env::empty()).unwrap();
        std::fs::write(&path, "half of a li").unwrap();
        assert_eq!(own.config().uplink.batch_events, 7);
        let text = "[uplink]\nretry_max = \"1s\"\n";
        let config = own.with(PushedDocument { name: "document", text }).unwrap().config;
        assert_eq!((config.uplink.batch_events, config.uplink.retry_max.as_secs()), (7, 1));
        let refused =
            own.with(PushedDocument { name: "document", text: "[uplink]\ntenant = \"other\"\n" }).unwrap_err();
        assert!(refused.to_string().contains("document:2:1: uplink.tenant"), "{refused}");
        assert!(LocalConfig::load(Some(&path), Env::empty()).is_err());
    }
}
