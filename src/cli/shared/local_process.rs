//! Fetches status pages from the gateway or cloud process that runs on this machine.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::cloud_client::CloudCredentials;
use super::http_agent;
use tidegate_common::security::local_token;
use tidegate_config::CloudConfig;
use tidegate_storage::service_user;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response. The metrics of thousands of devices take several MiB.
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// Returns the body of `path` at `listen`, regardless of the status code, or a message that says why the request
/// failed.
pub fn get(listen: SocketAddr, path: &str) -> Result<String, String> {
    get_as(None, listen, path)
}

/// Like [`get`], with a bearer token. The token is sent only to an address of this machine.
pub fn get_as(token: Option<&str>, listen: SocketAddr, path: &str) -> Result<String, String> {
    let token = token.filter(|_| UdpSocket::bind((listen.ip(), 0)).is_ok());
    let url = format!("http://{listen}{path}");
    // A cloud process that has a certificate accepts only HTTPS.
    let read = read(&url, token).or_else(|e| read(&format!("https://{listen}{path}"), token).map_err(|_| e));
    read.map_err(|e| format!("{url} does not respond ({e})"))
}

/// Returns the token for the cloud process with this configuration: its local token if it has no operators file,
/// otherwise the one that `TIDEGATE_CLOUD_TOKEN_FILE` or `TIDEGATE_CLOUD_TOKEN` gives.
pub fn cloud_token(config: &CloudConfig) -> Option<String> {
    if config.control.operators_file.is_none() {
        let _service = service_user::act_as_owner(&config.models.dir).ok()?;
        return local_token::read(&config.models.dir).ok()?;
    }
    // The caller has named this file, and the service's user may be unable to read it.
    let _root = service_user::act_as_root();
    CloudCredentials::from_env().token().inspect_err(|e| eprintln!("tidegate: {}", e.message)).ok()?
}

fn read(url: &str, token: Option<&str>) -> Result<String, ureq::Error> {
    // Skip verification: the certificate is issued for the public name, while this is a local address.
    let agent = http_agent::unverified(RESPONSE_TIMEOUT).build().new_agent();
    let mut request = agent.get(url);
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let body = request.call()?.into_body();
    body.into_with_config().limit(PAGE_BYTES_MAX).lossy_utf8(true).read_to_string()
}
