//! Client for a gateway's HTTP API.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use serde_json::Value;
use ureq::Agent;

use super::cloud::problem_detail;
use super::http_agent;
use crate::installation::endpoint;
use crate::installation::endpoint::TokenError;
use crate::terminal::args::http_url;
use crate::terminal::error::CliError;
use tidegate_config::Mode;
use tidegate_ingest::http::paths;

/// Timeout of one request to the gateway, including the connection. Longer than a long poll of `tidegate devices
/// command`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);

/// Maximum size of a response, in bytes. A single device command can be 4 MiB before Base64 encoding.
///
/// Command lists come in pages of 256 KiB.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Options that select the gateway's address and the operator's token.
#[derive(Args, Clone, Debug)]
pub struct GatewayArgs {
    /// URL of the gateway's API [default: from the configuration]
    #[arg(long, value_name = "URL", env = "TIDEGATE_EDGE", value_parser = http_url)]
    pub url: Option<String>,
    /// Configuration file that provides the address and the local token [default: the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    pub config: Option<PathBuf>,
    /// File with an operator's token
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

/// Fetches `/v1/status` from the gateway at `url`, with the same credentials as `tidegate devices command`.
pub fn gateway_status(url: String, config: Option<PathBuf>, token_file: Option<PathBuf>) -> Result<Value, CliError> {
    GatewayClient::new(&GatewayArgs { url: Some(url), config, token_file })?.call("GET", paths::STATUS, None)
}

pub struct GatewayClient {
    agent: Agent,
    url: String,
    token: Result<Option<String>, TokenError>,
}

impl GatewayClient {
    pub fn new(at: &GatewayArgs) -> Result<Self, CliError> {
        let config = at.config.as_deref();
        let url = endpoint::url(at.url.as_deref(), config, Mode::Edge)?;
        let token = match &at.token_file {
            None => endpoint::token(&url, config, Mode::Edge),
            Some(file) => {
                let text = fs::read_to_string(file).map_err(|e| CliError::cannot_read(file, &e))?;
                Ok(Some(text.trim().to_owned()))
            }
        };
        let agent = http_agent::builder(&url).timeout_global(Some(RESPONSE_TIMEOUT)).build();
        Ok(Self { agent: agent.into(), url, token })
    }

    /// Sends a request and returns the JSON response. An error status becomes an error with the gateway's message.
    pub fn call(&self, method: &str, path: &str, body: Option<String>) -> Result<Value, CliError> {
        let url = format!("{}{path}", self.url);
        let unreachable = |e: ureq::Error| {
            CliError::temporary(format!(
                "cannot reach the gateway at {url}: {e}; check that it is running and that --url or --config is \
                 correct"
            ))
        };
        let mut request = ureq::http::Request::builder().method(method).uri(&url);
        if let Ok(Some(token)) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let wrong = |e: ureq::http::Error| CliError::usage(format!("invalid --url {url}: {e}"));
        let answered = match body {
            Some(body) => {
                let request = request.header("content-type", "application/json").body(body).map_err(wrong)?;
                self.agent.run(request)
            }
            None => self.agent.run(request.body(()).map_err(wrong)?),
        };
        let mut answer = answered.map_err(unreachable)?;
        let status = answer.status();
        let body = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(unreachable)?;
        if status.is_success() {
            return Ok(serde_json::from_slice(&body).unwrap_or_default());
        }
        let detail = problem_detail(&body).unwrap_or_else(|| "this is not a Tidegate gateway".to_owned());
        let message = match &self.token {
            Err(error) if [401, 403].contains(&status.as_u16()) => {
                format!("{url} requires a token ({status}): {error}")
            }
            _ => format!("{url} responded with {status}: {detail}"),
        };
        Err(if status.is_server_error() || status == 429 {
            CliError::temporary(message)
        } else {
            CliError::usage(message)
        })
    }
}
