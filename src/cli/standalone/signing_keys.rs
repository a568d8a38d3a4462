//! Gives a standalone its own signing keys, so that pushes, models and commands work without any setup.

use std::fs;
use std::path::Path;

use crate::shared::error::CliError;
use crate::shared::files::{create_secret_key, replace, secret_key};
use crate::shared::server_files::{ARTIFACT_KEY, OFFLINE_DIR, ROOT_KEYS};
use crate::shared::standalone_files;
use tidegate_common::sys::files;
use tidegate_config::{CONFIG_DIR, CloudConfig, EdgeConfig, Mode};

const CONTROLLER_KEY: &str = "controller.key";

/// Creates the keys and adds them to both files, unless the operator has set up keys or another broker. Returns whether
/// `cloud_file` has changed. It is written last, so an interrupted run is repeated.
pub fn add_if_missing(
    (edge, edge_file): (&EdgeConfig, &Path),
    (cloud, cloud_file): (&CloudConfig, &Path),
) -> Result<bool, CliError> {
    let (downlink, control) = (&edge.downlink, &cloud.control);
    let (controller, offline) = (cloud_file.with_file_name(CONTROLLER_KEY), cloud_file.with_file_name(OFFLINE_DIR));
    let is_own = standalone_files::sibling(edge_file, Mode::Cloud).as_deref() == Some(cloud_file);
    let is_alone = cloud.is_embedded && edge.uplink.pulsar.is_empty();
    let cloud_has_keys = control.controller_key.is_some() || control.artifact_keys.len() + control.root_keys.len() > 0;
    let edge_has_keys = downlink.controller_keys.len() + downlink.artifact_keys.len() + downlink.root_keys.len() > 0;
    if !is_own || !is_alone || cloud_has_keys || edge_has_keys && !offline.exists() {
        return Ok(false);
    }
    files::create_data_dir(&offline).map_err(|e| CliError::cannot_write(&offline, &e))?;
    let public = |file: &Path| {
        let key = if file.exists() { secret_key(file) } else { create_secret_key(file) };
        key.map(|key| format!("\"{}\"", key.public()))
    };
    let [root, spare, artifact] = [ROOT_KEYS[0], ROOT_KEYS[1], ARTIFACT_KEY].map(|name| public(&offline.join(name)));
    let common = format!("root_keys = [\n  {},\n  {},\n]\nartifact_keys = [{}]\n", root?, spare?, artifact?);
    let of_edge = format!("{common}controller_keys = [{}]\n", public(&controller)?);
    if !edge_has_keys {
        add_keys(edge_file, "downlink", &of_edge)?;
    }
    add_keys(cloud_file, "control", &format!("{common}controller_key = \"{CONFIG_DIR}/{CONTROLLER_KEY}\"\n"))?;
    Ok(true)
}

fn add_keys(file: &Path, section: &str, keys: &str) -> Result<(), CliError> {
    let text = fs::read_to_string(file).map_err(|e| CliError::cannot_read(file, &e))?;
    let header = format!("[{section}]\n");
    let new = match format!("\n{text}").split_once(&format!("\n{header}")) {
        Some((before, after)) => format!("{before}\n{header}{keys}{after}")[1..].to_owned(),
        None => format!("{text}\n{header}{keys}"),
    };
    if new.parse::<toml::Table>().is_err() {
        return Err(CliError::usage(format!("cannot edit [{section}] in {}; add these keys:\n{keys}", file.display())));
    }
    replace(file, new.as_bytes(), 0o640)
}
