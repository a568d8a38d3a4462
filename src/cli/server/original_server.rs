//! Keeps a restored server from starting while its original still has the fleet.
//!
//! No gateway would reach the copy. So it would tell the real receivers that all are offline, and its backup would look
//! like that of the last server.

use std::time::Duration;

use crate::client::http_agent;
use crate::credentials::bundle;
use crate::credentials::server_files;
use crate::terminal::error::CliError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::files;
use tidegate_fleet::join::{Greeting, PATH};

/// This empty file is in `cloud.data_dir` from a restore until the first start.
const MARKER: &str = "restored";

const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the fleet's address, if a server with a certificate from the fleet's CA answers there.
pub fn find(config: &CloudConfig) -> Option<String> {
    let bundle = bundle::load(config).ok()??.bundle;
    if bundle.cas.is_empty() {
        return None;
    }
    let tls = server_files::trusting(&bundle.cas).build();
    let agent = http_agent::direct(ANSWER_TIMEOUT).tls_config(tls).build().new_agent();
    let answers = |address: &&String| {
        let response = agent.get(format!("https://{address}{PATH}")).call();
        let page = response.and_then(|mut response| response.body_mut().read_to_string());
        page.is_ok_and(|page| serde_json::from_str::<Greeting>(&page).is_ok())
    };
    bundle.addresses.iter().find(answers).cloned()
}

pub fn mark_as_restored(config: &CloudConfig) -> Result<(), CliError> {
    let marker = config.cloud.data_dir.join(MARKER);
    files::replace(&marker, &[]).map_err(|error| CliError::cannot_write(&marker, &error))
}

/// Fails at the first start after a restore, if the original answers. Call it before this process listens.
pub fn ensure_gone(config: &CloudConfig) -> Result<(), CliError> {
    let marker = config.cloud.data_dir.join(MARKER);
    if config.cloud.is_worker() || !marker.exists() {
        return Ok(());
    }
    // After this exit code, systemd does not retry. A forgotten copy would otherwise start when its original restarts.
    if let Some(address) = find(config) {
        return Err(CliError::usage(format!(
            "this server is a restored copy, and its original still answers at {address}; stop that one, or give its \
             address to this machine. To try a backup, use \"tidegate backup rehearse\". To start anyway, delete {}",
            marker.display()
        )));
    }
    // If the file stays, the next start only asks again.
    let _ = files::remove_if_exists(&marker);
    Ok(())
}
