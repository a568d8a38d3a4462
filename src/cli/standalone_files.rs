//! Finds the configuration files that `tidegate standalone` keeps in its data directory, so that the other commands
//! work from the same directory without `--config`.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::embedded;
use tidegate_config::edge::Node;
use tidegate_config::{CloudConfig, ConfigErrors, Env, LocalConfig, Mode};

/// Returns the data directory that applies before any file is read.
pub fn default_data_dir() -> PathBuf {
    let given = std::env::var_os("TIDEGATE_NODE_DATA_DIR").filter(|dir| !dir.is_empty());
    given.map_or_else(|| Node::default().data_dir, PathBuf::from)
}

pub fn path(data_dir: &Path, mode: Mode) -> PathBuf {
    data_dir.join(match mode {
        Mode::Edge => "edge.toml",
        Mode::Cloud => "cloud.toml",
    })
}

/// Returns the standalone's file for `mode`. Another user's file is ignored, because it decides where tokens are sent.
pub fn find(mode: Mode) -> Option<PathBuf> {
    let file = path(&default_data_dir(), mode);
    let owner = file.symlink_metadata().ok()?.uid();
    (owner == rustix::process::geteuid().as_raw()).then_some(file)
}

/// Returns `given`, or else the standalone's file for `mode`.
pub fn given_or_found(given: Option<&Path>, mode: Mode) -> Option<PathBuf> {
    given.map(Path::to_owned).or_else(|| find(mode))
}

/// Returns the environment with which `tidegate standalone` reads `file`, or `env` itself if the file is not its own.
pub fn env_for(file: &Path, env: Env) -> Env {
    let file = file.canonicalize().ok();
    let is_of = |mode| file.is_some() && find(mode).and_then(|own| own.canonicalize().ok()) == file;
    if is_of(Mode::Cloud) {
        return env.for_standalone_cloud();
    }
    let connected = || {
        let (mut cloud, _) = CloudConfig::load(Some(&find(Mode::Cloud)?), &env.clone().for_standalone_cloud()).ok()?;
        embedded::authorize_command(&mut cloud).ok()?;
        gateway_env(file.as_deref()?, env.clone(), &cloud).ok()
    };
    is_of(Mode::Edge).then(connected).flatten().unwrap_or(env)
}

/// Adds the variables that make the gateway deliver to the broker of `cloud`, unless `file` or `env` names an uplink.
pub fn gateway_env(file: &Path, mut env: Env, cloud: &CloudConfig) -> Result<Env, ConfigErrors> {
    let local = LocalConfig::load(Some(file), env.clone())?;
    let (uplink, pulsar) = (&local.config().uplink, &cloud.pulsar);
    if !uplink.pulsar.is_empty() {
        return Ok(env);
    }
    env.set_default("TIDEGATE_UPLINK_PULSAR", &pulsar.service);
    env.set_default("TIDEGATE_UPLINK_TENANT", &pulsar.tenant);
    if let (None, Some(file)) = (&uplink.ca_file, &pulsar.ca_file) {
        env.set_default("TIDEGATE_UPLINK_CA_FILE", file);
    }
    if uplink.token.is_none() && uplink.token_file.is_none() {
        match (&pulsar.token_file, &pulsar.token) {
            (Some(file), _) => env.set_default("TIDEGATE_UPLINK_TOKEN_FILE", file),
            (None, Some(token)) => env.set_default("TIDEGATE_UPLINK_TOKEN", token.reveal()),
            (None, None) => {}
        }
    }
    Ok(env)
}
