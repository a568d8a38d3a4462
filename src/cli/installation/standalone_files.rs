//! Finds the configuration files that `tidegate standalone` keeps in its data directory, so that the other commands
//! work from the same directory without `--config`, and elsewhere with either file.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::embedded;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::files;
use tidegate_config::edge::Gateway;
use tidegate_config::{CONFIG_DIR, ConfigErrors, Env, LocalConfig, LocalSource, Mode};
use tidegate_fleet::artifact::{BundleChain, TrustBundle};

/// How much of `edge.toml` is searched for `gateway.data_dir`. No configuration file may be larger.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the data directory that applies before any file is read.
pub fn default_data_dir() -> PathBuf {
    let given = std::env::var_os("TIDEGATE_GATEWAY_DATA_DIR").filter(|dir| !dir.is_empty());
    given.map_or_else(|| Gateway::default().data_dir, PathBuf::from)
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
    if owner(&file)? == rustix::process::geteuid().as_raw() { Some(file) } else { None }
}

fn owner(file: &Path) -> Option<u32> {
    Some(file.symlink_metadata().ok()?.uid())
}

/// If `file` is one of a standalone's two files, returns the one for `mode`. Both must have the same owner.
pub fn sibling(file: &Path, mode: Mode) -> Option<PathBuf> {
    let dir = file.parent()?;
    let given_mode = [Mode::Edge, Mode::Cloud].into_iter().find(|mode| file == path(dir, *mode))?;
    let is_found_here = find(given_mode).is_some_and(|found| is_same_file(&found, file));
    if !is_found_here && !is_data_dir(dir) {
        return None;
    }
    let wanted = path(dir, mode);
    if owner(&wanted)? == owner(file)? { Some(wanted) } else { None }
}

fn is_same_file(first: &Path, second: &Path) -> bool {
    match (first.canonicalize(), second.canonicalize()) {
        (Ok(first), Ok(second)) => first == second,
        _ => false,
    }
}

/// Returns whether the `edge.toml` in `dir` names that directory as its data directory, as a generated one does.
fn is_data_dir(dir: &Path) -> bool {
    let file = path(dir, Mode::Edge);
    if !file.is_file() {
        return false;
    }
    let bytes = files::read_prefix(&file, FILE_BYTES_MAX).unwrap_or_default();
    let keys = String::from_utf8_lossy(&bytes).parse::<toml::Table>().unwrap_or_default();
    keys.get("gateway").and_then(|gateway| gateway.get("data_dir")?.as_str()) == Some(CONFIG_DIR)
}

/// Returns the file for `mode`: `given` or its sibling, or else that of the standalone in this directory.
pub fn given_or_found(given: Option<&Path>, mode: Mode) -> Option<PathBuf> {
    given.map(|file| sibling(file, mode).unwrap_or_else(|| file.to_owned())).or_else(|| find(mode))
}

/// Loads the cloud configuration of the standalone that `file` belongs to.
pub fn cloud_of(file: &Path, env: &Env) -> Option<CloudConfig> {
    let cloud_file = sibling(file, Mode::Cloud)?;
    let (config, _warnings) = CloudConfig::load(Some(&cloud_file), &env.clone().for_standalone_cloud()).ok()?;
    Some(config)
}

/// Returns the environment with which `tidegate standalone` reads `file`, or `env` itself if the file is not its own.
pub fn env_for(file: &Path, env: Env) -> Env {
    if sibling(file, Mode::Cloud).as_deref() == Some(file) {
        return env.for_standalone_cloud();
    }
    let connected = || {
        let mut cloud = cloud_of(file, &env)?;
        embedded::authorize(&mut cloud).ok()?;
        gateway_env(file, env.clone(), &cloud).ok()
    };
    connected().unwrap_or(env)
}

/// Returns whether the gateway of a standalone names no uplink, and has joined no other cloud.
pub fn delivers_to(local: &LocalConfig, cloud: &CloudConfig) -> bool {
    let roots = &local.config().downlink.root_keys;
    let is_elsewhere = !roots.is_empty() && !past_and_present_roots(cloud).iter().any(|root| roots.contains(root));
    !is_elsewhere && !is_set(local, "uplink.pulsar")
}

/// Includes all revoked keys, because the gateway may lack the bundles that have replaced its roots.
fn past_and_present_roots(cloud: &CloudConfig) -> Vec<String> {
    let read = || {
        let text = std::fs::read_to_string(cloud.join.bundle_file.as_ref()?).ok()?;
        let bundle = TrustBundle::unverified(BundleChain::decode(&text).ok()?.envelopes().last()?).ok()?;
        Some(bundle.root_keys.iter().chain(&bundle.revoked).map(ToString::to_string).collect())
    };
    read().unwrap_or_default()
}

fn is_set(local: &LocalConfig, key: &str) -> bool {
    matches!(local.source_of(key), LocalSource::Variable | LocalSource::File)
}

/// Adds the variables that make the gateway deliver to the broker of `cloud`, unless `file` or `env` names an uplink.
pub fn gateway_env(file: &Path, mut env: Env, cloud: &CloudConfig) -> Result<Env, ConfigErrors> {
    let local = LocalConfig::load(Some(file), env.clone())?;
    let uplink = &local.config().uplink;
    let pulsar = &cloud.pulsar;
    if !delivers_to(&local, cloud) {
        return Ok(env);
    }
    env.set_default("TIDEGATE_UPLINK_PULSAR", &pulsar.service);
    env.set_default("TIDEGATE_UPLINK_TENANT", &pulsar.tenant);
    if let (None, Some(file)) = (&uplink.ca_file, &pulsar.ca_file) {
        env.set_default("TIDEGATE_UPLINK_CA_FILE", file);
    }
    if !is_set(&local, "uplink.token") && !is_set(&local, "uplink.token_file") {
        match (&pulsar.token_file, &pulsar.token) {
            (Some(file), _) => env.set_default("TIDEGATE_UPLINK_TOKEN_FILE", file),
            (None, Some(token)) => env.set_default("TIDEGATE_UPLINK_TOKEN", token.reveal()),
            (None, None) => {}
        }
    }
    Ok(env)
}
