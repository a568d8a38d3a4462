//! The configuration of the server that a rehearsal starts.
//!
//! Architecture invariant: it starts empty, and takes no address, command or directory from the backup. So a key that a
//! later release adds cannot make a rehearsal reach anything real.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::installation::embedded;
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_cloud_config::history::COPY;
use tidegate_cloud_config::{CloudConfig, FilesSink, Sink};
use tidegate_common::sys::random;
use tidegate_config::Env;

/// Other users of this machine can reach both ports, so both need a token.
const BASE: &str = r#"
    cloud = { data_dir = "$CONFIG_DIR/data" }
    pulsar = { service = "embedded" }
    broker = { dir = "$CONFIG_DIR/broker", secret_file = "$CONFIG_DIR/broker.secret" }
    http = { anonymous_view = false }
    history = { dir = "$CONFIG_DIR/history" }
    sink = [{ kind = "files", dir = "$CONFIG_DIR/events" }]
"#;

/// The restored configuration.
pub struct Original<'o> {
    pub keys: Table,
    pub tenant: &'o str,
    /// The directory with its files, and their paths.
    pub dir: &'o Path,
    pub files: &'o [PathBuf],
}

/// Returns a configuration that keeps everything in `dir`.
pub fn config(original: &Original<'_>, dir: &Path) -> Result<CloudConfig, CliError> {
    let mut keys: Table = BASE.parse().map_err(CliError::internal)?;
    if let Some(lanes) = original.keys.get("lane") {
        keys.insert("lane".to_owned(), lanes.clone());
    }
    let file = dir.join("rehearsal.toml");
    replace(&file, keys.to_string().as_bytes(), 0o600)?;
    replace(&dir.join("broker.secret"), &random::bytes::<32>(), 0o600)?;
    let (mut config, _warnings) = CloudConfig::load(Some(&file), &Env::empty()).map_err(CliError::failed)?;

    config.is_rehearsal = true;
    config.http.listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    original.tenant.clone_into(&mut config.pulsar.tenant);
    config.history.enabled = original.get("history", "enabled").and_then(Value::as_bool).unwrap_or(true);
    config.control.controller_key = original.restored_file("control", "controller_key");
    config.join.bundle_file = original.restored_file("join", "bundle_file");
    config.join.secret_file = original.restored_file("join", "secret_file");
    if let Some(Sink::Files(sink)) = config.sinks.first_mut() {
        sink.name = original.sink_of_history();
    }
    embedded::authorize(&mut config)?;
    Ok(config)
}

impl Original<'_> {
    fn get(&self, section: &str, key: &str) -> Option<&Value> {
        self.keys.get(section)?.get(key)
    }

    /// Returns the restored copy of the file that a key names, which may be by its absolute path on the real server.
    fn restored_file(&self, section: &str, key: &str) -> Option<PathBuf> {
        let named = Path::new(self.get(section, key)?.as_str()?);
        let is_copy = |file: &&PathBuf| file.strip_prefix(self.dir).is_ok_and(|name| named.ends_with(name));
        self.files.iter().filter(is_copy).max_by_key(|file| file.components().count()).cloned()
    }

    /// Returns the name of the sink that `CloudConfig::local_files` gives on the real server.
    fn sink_of_history(&self) -> String {
        let default = FilesSink::default().name;
        let Some(sinks) = self.keys.get("sink").and_then(Value::as_array) else { return default };
        let is_local = |sink: &&Value| {
            sink.get("kind").is_none_or(|kind| kind.as_str() == Some("files")) && sink.get("bucket").is_none()
        };
        let Some(sink) = sinks.iter().find(is_local) else { return COPY.to_owned() };
        let is_plain = |name: &&str| !name.contains(['/', '.']);
        sink.get("name").and_then(Value::as_str).filter(is_plain).map_or(default, str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rehearsal_gets_no_real_address_or_path() {
        let keys = r#"
            cloud = { data_dir = "/the-real/data" }
            pulsar = { service = "pulsar://the-real:6650" }
            backup = { dir = "/the-real/backup" }
            control = { controller_key = "/the-real/cloud/controller.key" }
            join = { secret_file = "/the-real/join.secret", token_command = ["/the-real/command"] }
            lane = [{ name = "alarms" }]
            sink = [{ kind = "mqtt", url = "mqtt://the-real" }, { kind = "files", bucket = "https://the-real/b" }]
        "#;
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("cloud/controller.key")];
        let original = Original { keys: keys.parse().unwrap(), tenant: "plant", dir: dir.path(), files: &files };
        let config = config(&original, dir.path()).unwrap();
        assert!(!format!("{config:?}").contains("the-real"), "{config:?}");
        assert_eq!(config.control.controller_key.as_ref(), Some(&files[0]));
        assert_eq!((config.lanes[0].name.as_str(), config.sinks[0].name()), ("alarms", "history"));
    }
}
