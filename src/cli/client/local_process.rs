//! Fetches status pages from the gateway or cloud process that runs on this machine.

use std::net::SocketAddr;
use std::time::Duration;

use ureq::Agent;

use super::cloud::{CloudCredentials, CloudEndpoint};
use super::gateway_status::GatewayStatus;
use super::http_agent;
use crate::credentials::server_files;
use crate::installation::endpoint;
use tidegate_api::call::Call;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::security::local_token;
use tidegate_config::local_url;
use tidegate_ingest::http::paths;
use tidegate_storage::service_user;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of a response. The metrics of thousands of devices take several MiB.
const PAGE_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
#[error("{url} does not respond ({error})")]
pub struct NoResponseError {
    url: String,
    error: ureq::Error,
}

/// Returns the body of `path` at the gateway's `listen`, regardless of the status code.
pub fn get(listen: SocketAddr, path: &str) -> Result<String, NoResponseError> {
    read(&http_agent::direct(RESPONSE_TIMEOUT).build().new_agent(), &format!("http://{listen}{path}"), None)
}

/// Returns the status of the gateway at `listen`, or `None` if no JSON object comes from there.
pub fn gateway_status(listen: SocketAddr) -> Option<GatewayStatus> {
    serde_json::from_str(&get(listen, paths::STATUS).ok()?).ok()
}

/// Returns whether a process listens at `http.listen`.
#[cfg(feature = "cloud")]
pub fn is_cloud_running(config: &CloudConfig) -> bool {
    const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
    std::net::TcpStream::connect_timeout(&config.http.listen, CONNECT_TIMEOUT).is_ok()
}

/// The API of the cloud process on this machine, or of the one that takes its place after a login.
#[derive(Clone)]
pub struct LocalCloud {
    url: String,
    agent: Agent,
    pub token: Option<String>,
}

impl LocalCloud {
    /// Has no token unless `http.listen` is an address of this machine.
    pub fn of(config: &CloudConfig) -> Self {
        let tls = server_files::local_trust(config).build();
        Self {
            url: local_url(endpoint::cloud_scheme(config), config.http.listen),
            agent: http_agent::direct(RESPONSE_TIMEOUT).tls_config(tls).build().new_agent(),
            token: cloud_token(config).filter(|_| endpoint::is_own_address(config.http.listen)),
        }
    }

    pub fn at(endpoint: &CloudEndpoint) -> Self {
        Self {
            url: endpoint.url.clone(),
            agent: endpoint.agent().timeout_global(Some(RESPONSE_TIMEOUT)).build().new_agent(),
            token: endpoint.token.clone().ok().flatten(),
        }
    }

    /// Returns the same process at the embedded broker's TLS port, where gateways join.
    #[cfg(feature = "cloud")]
    pub fn at_broker_port(config: &CloudConfig) -> Option<Self> {
        let listen = config.broker.tls_listen.filter(|_| config.is_embedded)?;
        Some(Self { url: local_url("https", listen), token: None, ..Self::of(config) })
    }

    /// Like [`get`].
    pub fn get(&self, call: impl Into<Call>) -> Result<String, NoResponseError> {
        read(&self.agent, &format!("{}{}", self.url, call.into().target), self.token.as_deref())
    }
}

/// Returns the local token if there is no operators file. Otherwise returns the token that `TIDEGATE_CLOUD_TOKEN_FILE`
/// or `TIDEGATE_CLOUD_TOKEN` gives, or else that of the first administrator.
fn cloud_token(config: &CloudConfig) -> Option<String> {
    if config.control.operators_file.is_none() {
        let _service = service_user::act_as_owner(&config.cloud.data_dir).ok()?;
        return local_token::read(&config.cloud.data_dir).ok()?;
    }
    // The service's user may be unable to read these files.
    let _root = service_user::act_as_root();
    let given = CloudCredentials::from_env().token().inspect_err(|e| eprintln!("tidegate: {}", e.message)).ok()?;
    given.or_else(|| server_files::admin_token(config).ok()?)
}

fn read(agent: &Agent, url: &str, token: Option<&str>) -> Result<String, NoResponseError> {
    let mut request = agent.get(url);
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    let body = request.call().map(|response| response.into_body().into_with_config());
    let text = body.and_then(|body| body.limit(PAGE_BYTES_MAX).lossy_utf8(true).read_to_string());
    text.map_err(|error| NoResponseError { url: url.to_owned(), error })
}
