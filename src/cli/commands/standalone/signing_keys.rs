//! Gives a standalone its own signing keys and trust bundle, so that pushes, models and commands need no setup.
//!
//! A standalone starts unattended, so it has nobody to give a passphrase or a spare root key to. It saves both root
//! keys as they are, and has no release key. `tidegate keys rotate` replaces them by keys like `tidegate init` makes.

use std::fs;
use std::path::Path;

use crate::credentials::bundle::{self, Changes};
use crate::credentials::key_file::{create_secret_key, secret_key};
use crate::credentials::server_files::{ARTIFACT_KEY, OFFLINE_DIR, ROOT_KEYS};
use crate::installation::standalone_files;
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::{files, random};
use tidegate_config::{CONFIG_DIR, EdgeConfig, Mode};

const CONTROLLER_KEY: &str = "controller.key";
const BUNDLE_FILE: &str = "bundle.json";
const JOIN_SECRET: &str = "join.secret";

/// Creates the keys and the first trust bundle, and names them in `cloud_file`, unless the operator has set up keys or
/// another broker. Returns whether that file has changed. It is written last, so an interrupted run is repeated.
pub fn add_if_missing(
    edge: &EdgeConfig,
    edge_file: &Path,
    cloud: &CloudConfig,
    cloud_file: &Path,
) -> Result<bool, CliError> {
    let is_own = standalone_files::sibling(edge_file, Mode::Cloud).as_deref() == Some(cloud_file);
    let is_alone = cloud.is_embedded && edge.uplink.pulsar.is_empty();
    if !is_own || !is_alone || cloud.control.controller_key.is_some() || cloud.join.bundle_file.is_some() {
        return Ok(false);
    }
    // The operator may have replaced the file since an earlier start. The gateway has joined with that start's keys.
    if !cloud_file.with_file_name(BUNDLE_FILE).exists() {
        create(cloud, cloud_file)?;
    }
    let control_keys = format!("controller_key = \"{CONFIG_DIR}/{CONTROLLER_KEY}\"\n");
    let join_keys =
        format!("bundle_file = \"{CONFIG_DIR}/{BUNDLE_FILE}\"\nsecret_file = \"{CONFIG_DIR}/{JOIN_SECRET}\"\n");
    let text = fs::read_to_string(cloud_file).map_err(|e| CliError::cannot_read(cloud_file, &e))?;
    let text = with_keys(&with_keys(&text, "control", &control_keys), "join", &join_keys);
    if text.parse::<toml::Table>().is_err() {
        let file = cloud_file.display();
        return Err(CliError::usage(format!(
            "cannot edit {file}; add these keys:\n[control]\n{control_keys}[join]\n{join_keys}"
        )));
    }
    replace(cloud_file, text.as_bytes(), 0o640)?;
    Ok(true)
}

/// Gives a cloud without `[join]` the keys that an earlier start has left in `data_dir`. A gateway that has joined with
/// them could not renew its credentials otherwise.
pub fn use_earlier(cloud: &mut CloudConfig, data_dir: &Path) {
    let [bundle, secret, controller] = [BUNDLE_FILE, JOIN_SECRET, CONTROLLER_KEY].map(|name| data_dir.join(name));
    if cloud.join.bundle_file.is_none() && bundle.exists() && secret.exists() && controller.exists() {
        cloud.join.bundle_file = Some(bundle);
        cloud.join.secret_file.get_or_insert(secret);
        cloud.control.controller_key.get_or_insert(controller);
    }
}

/// Creates the keys beside `cloud_file`, and the trust bundle last.
fn create(cloud: &CloudConfig, cloud_file: &Path) -> Result<(), CliError> {
    let controller = cloud_file.with_file_name(CONTROLLER_KEY);
    let offline = cloud_file.with_file_name(OFFLINE_DIR);
    files::create_data_dir(&offline).map_err(|e| CliError::cannot_write(&offline, &e))?;
    let key = |file: &Path| if file.exists() { secret_key(file) } else { create_secret_key(file) };
    let [root, spare, artifact] = [ROOT_KEYS[0], ROOT_KEYS[1], ARTIFACT_KEY].map(|name| key(&offline.join(name)));
    let root = root?;
    let spare = spare?.public().clone();
    let artifact = artifact?.public().clone();
    key(&controller)?;
    replace(&cloud_file.with_file_name(JOIN_SECRET), &random::bytes::<32>(), 0o600)?;

    let mut config = cloud.clone();
    config.control.controller_key = Some(controller);
    config.join.bundle_file = Some(cloud_file.with_file_name(BUNDLE_FILE));
    let changes = Changes {
        addresses: vec![format!("127.0.0.1:{}", cloud.http.listen.port())],
        root_keys: vec![root.public().clone(), spare],
        artifact_keys: vec![artifact],
        ..Changes::default()
    };
    bundle::save(&config, &bundle::next(&config, None, &changes)?, &[root])
}

fn with_keys(text: &str, section: &str, keys: &str) -> String {
    let header = format!("[{section}]\n");
    match format!("\n{text}").split_once(&format!("\n{header}")) {
        Some((before, after)) => format!("{before}\n{header}{keys}{after}")[1..].to_owned(),
        None => format!("{text}\n{header}{keys}"),
    }
}
