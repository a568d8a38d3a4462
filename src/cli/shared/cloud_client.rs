//! Client for the cloud's HTTP API.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use ureq::config::ConfigBuilder;
use ureq::http::request::Builder;
use ureq::http::{Request, Response};
use ureq::tls::{ClientCert, PemItem, TlsConfig, TlsConfigBuilder, parse_pem};
use ureq::typestate::AgentScope;
use ureq::{Agent, SendBody};

use super::args::http_url;
use super::error::{CliError, EXIT_TEMPORARY};
use super::login::Login;
use super::target::Target;
use super::{endpoint, files, http_agent, server_files, standalone_files};
use tidegate_common::security::tls;
use tidegate_config::Mode;
use tidegate_fleet::artifact::SecretKey;

/// Timeout for a response from the cloud's API. It is long because the cloud writes each change to Pulsar and reads it
/// back before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// Maximum size of a response, enough for the full state of 1,000 gateways.
const RESPONSE_BYTES_MAX: u64 = 32 << 20;

const TOKEN_BYTES_MAX: usize = 4096;

/// Maximum size of a PEM file that holds a client certificate and its key.
const PEM_BYTES_MAX: usize = 64 << 10;

/// Response timeout after a model upload. The cloud may have to chunk, compress and write 1 GiB first.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(1800);

/// Maximum number of attempts for an idempotent request when the cloud does not respond.
const ATTEMPTS_MAX: u32 = 5;

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Options that select the cloud's address and the operator's credentials.
#[derive(Args, Clone, Debug)]
pub struct CloudArgs {
    /// URL of the cloud's API [default: from the configuration, or from `tidegate operators login`]
    #[arg(long, value_name = "URL", env = "TIDEGATE_CLOUD", value_parser = http_url)]
    cloud: Option<String>,
    /// Cloud configuration file that provides the address, the token and the CA [default: the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    shown: CloudCredentials,
}

/// The operator's credentials, and the CA certificates that verify the cloud.
#[derive(Args, Clone, Debug, Default)]
pub struct CloudCredentials {
    /// File with your operator token (see control.operators_file); alternatively, set TIDEGATE_CLOUD_TOKEN
    #[arg(long, value_name = "FILE", env = "TIDEGATE_CLOUD_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// PEM file with your client certificate and its key, instead of a token
    #[arg(long, value_name = "FILE", env = "TIDEGATE_CLOUD_CERTIFICATE_FILE")]
    certificate_file: Option<PathBuf>,
    /// PEM file with the CA certificates to trust instead of the public ones
    #[arg(long, value_name = "FILE", env = "TIDEGATE_CLOUD_CA_FILE")]
    ca_file: Option<PathBuf>,
}

pub fn read_token(path: &Path) -> Result<String, CliError> {
    let bytes = files::read(path, TOKEN_BYTES_MAX)?;
    let text = std::str::from_utf8(&bytes).unwrap_or_default().trim();
    if text.is_empty() || !text.bytes().all(|b| b.is_ascii_graphic()) {
        let path = path.display();
        return Err(CliError::usage(format!(
            "{path} does not contain a token; a token is one word of printable ASCII characters"
        )));
    }
    Ok(text.to_owned())
}

/// Formats a request error, and suggests `https://` after a protocol error.
///
/// A TLS port answers plain HTTP with a TLS alert, which the HTTP parser reports only as a protocol error.
pub fn error_text(error: &ureq::Error, url: &str) -> String {
    match error {
        ureq::Error::Protocol(_) if url.starts_with("http://") => {
            format!("{error} (if the server uses TLS, use an https:// URL, sudo or `tidegate operators login`)")
        }
        _ => error.to_string(),
    }
}

pub fn unreachable_error(cloud: &str, reason: &str) -> CliError {
    CliError::temporary(format!(
        "cannot reach the cloud at {cloud}: {reason}; check that `tidegate standalone` or `tidegate cloud` is \
         running and that --cloud or --config is correct"
    ))
}

#[derive(Clone)]
pub struct CloudClient {
    agent: Agent,
    url: String,
    token: Result<Option<String>, String>,
    author: Option<String>,
}

/// The cloud's URL and the credentials to use for it, resolved from the options and the configuration.
pub struct CloudEndpoint {
    pub url: String,
    /// The bearer token for API requests, if any. `Err` explains why the local token file could not be read.
    pub token: Result<Option<String>, String>,
    tls: TlsConfig,
    /// Whether `url` is that of the configured process on this machine.
    is_local: bool,
}

impl CloudEndpoint {
    pub fn agent(&self) -> ConfigBuilder<AgentScope> {
        let agent = http_agent::builder(&self.url).tls_config(self.tls.clone());
        if self.is_local { agent.proxy(None) } else { agent }
    }

    fn client(self) -> CloudClient {
        let agent = self.agent().timeout_global(Some(RESPONSE_TIMEOUT)).build();
        let author = std::env::var("USER").ok().filter(|user| user.bytes().all(|b| b.is_ascii_graphic()));
        CloudClient { agent: agent.into(), url: self.url, token: self.token, author }
    }
}

impl CloudArgs {
    /// Builds the connection options from individual flags. The client certificate and CA file paths come from
    /// environment variables.
    pub fn new(cloud: Option<String>, config: Option<PathBuf>, token_file: Option<PathBuf>) -> Self {
        let from_env = CloudCredentials::from_env();
        let shown = CloudCredentials { token_file: token_file.or(from_env.token_file), ..from_env };
        Self { cloud, config, shown }
    }

    /// Finds the cloud's URL, and loads the token and certificates. Options take precedence over the configuration and
    /// the saved login.
    pub fn resolve(&self) -> Result<CloudEndpoint, CliError> {
        if let Some(login) = self.login()? {
            return self.shown.endpoint_of(login.refreshed());
        }
        let config = self.config.as_deref();
        let url = endpoint::url(self.cloud.as_deref(), config, Mode::Cloud)?;
        let local = self.cloud.is_none().then(|| endpoint::local_cloud(config)).flatten();
        let token =
            self.shown.token_or(|| match local.as_ref().filter(|own| own.control.operators_file.is_some()) {
                Some(own) => server_files::admin_token(own),
                None => endpoint::token(&url, config, Mode::Cloud),
            })?;
        let tls = self.shown.tls(local.as_ref().map(server_files::local_trust))?;
        Ok(CloudEndpoint { url, token, tls, is_local: local.is_some() })
    }

    pub fn client(&self) -> Result<CloudClient, CliError> {
        Ok(self.resolve()?.client())
    }

    /// Returns the signing key `name` that `tidegate init` or a standalone created, if it is still on this machine.
    pub fn offline_key(&self, name: &str) -> Result<Option<PathBuf>, CliError> {
        if self.login()?.is_some() || self.cloud.is_some() && self.config.is_none() {
            return Ok(None);
        }
        let config = Target::resolve(self.config.as_deref(), Some(Mode::Cloud)).file;
        Ok(config.and_then(|config| server_files::offline_key(&config, name)))
    }

    /// Reads the signing key in the `given` file, or else [`Self::offline_key`].
    pub fn signing_key(&self, given: Option<&Path>, name: &str) -> Result<SecretKey, CliError> {
        let missing = || {
            CliError::usage(format!("no signing key; pass one with --sign FILE, such as the {name} of `tidegate init`"))
        };
        match given {
            Some(file) => files::secret_key(file),
            None => files::secret_key(&self.offline_key(name)?.ok_or_else(missing)?),
        }
    }

    /// Returns the saved login, unless an option or a standalone in this directory names the cloud.
    fn login(&self) -> Result<Option<Login>, CliError> {
        let is_named = self.cloud.is_some() || self.config.is_some() || standalone_files::find(Mode::Cloud).is_some();
        if is_named { Ok(None) } else { Login::load() }
    }
}

/// [`CloudArgs`] for a command that has a `--config` of its own.
#[derive(Args, Clone, Debug)]
pub struct CloudAddressArgs {
    /// For requests to gateways: URL of the cloud's API [default: from the configuration, or from `tidegate operators
    /// login`]
    #[arg(long, value_name = "URL", env = "TIDEGATE_CLOUD", value_parser = http_url)]
    cloud: Option<String>,
    #[command(flatten)]
    shown: CloudCredentials,
}

impl CloudAddressArgs {
    pub fn with(&self, config: Option<&Path>) -> CloudArgs {
        CloudArgs { cloud: self.cloud.clone(), config: config.map(Path::to_owned), shown: self.shown.clone() }
    }
}

impl CloudCredentials {
    /// Takes the paths from the environment, for commands that do not have these options.
    pub fn from_env() -> Self {
        let file = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        Self {
            token_file: file("TIDEGATE_CLOUD_TOKEN_FILE"),
            certificate_file: file("TIDEGATE_CLOUD_CERTIFICATE_FILE"),
            ca_file: file("TIDEGATE_CLOUD_CA_FILE"),
        }
    }

    /// Returns the token from `--token-file` or `TIDEGATE_CLOUD_TOKEN`, if either is set.
    pub fn token(&self) -> Result<Option<String>, CliError> {
        Ok(match &self.token_file {
            Some(path) => Some(read_token(path)?),
            None => std::env::var("TIDEGATE_CLOUD_TOKEN").ok().filter(|token| !token.is_empty()),
        })
    }

    /// Returns the given token, or else that of `default` unless a certificate takes its place.
    fn token_or(
        &self,
        default: impl FnOnce() -> Result<Option<String>, String>,
    ) -> Result<Result<Option<String>, String>, CliError> {
        Ok(match self.token()? {
            None if self.certificate_file.is_none() => default(),
            given => Ok(given),
        })
    }

    fn endpoint_of(&self, login: Login) -> Result<CloudEndpoint, CliError> {
        let (tls, token) = (self.tls(login.trust())?, self.token_or(|| Ok(Some(login.token)))?);
        Ok(CloudEndpoint { url: login.url, token, tls, is_local: false })
    }

    /// Verifies the cloud with `--ca-file`, or else as `default` says, or else with the system's CAs.
    fn tls(&self, default: Option<TlsConfigBuilder>) -> Result<TlsConfig, CliError> {
        let mut config = match default.filter(|_| self.ca_file.is_none()) {
            Some(default) => default,
            None => TlsConfig::builder().root_certs(tls::web_roots(self.ca_file.as_deref()).map_err(CliError::usage)?),
        };
        if let Some(path) = &self.certificate_file {
            let wrong = |why: &str| CliError::usage(format!("{}: {why}", path.display()));
            let (mut chain, mut key) = (Vec::new(), None);
            for item in parse_pem(&files::read(path, PEM_BYTES_MAX)?) {
                match item.map_err(|e| wrong(&e.to_string()))? {
                    PemItem::Certificate(certificate) => chain.push(certificate),
                    PemItem::PrivateKey(found) => key = Some(found),
                    _ => {}
                }
            }
            let key = key.filter(|_| !chain.is_empty());
            let key =
                key.ok_or_else(|| wrong("the file must contain both a certificate and its private key in PEM format"))?;
            config = config.client_cert(Some(ClientCert::new_with_certs(&chain, key)));
        }
        Ok(config.build())
    }
}

impl CloudClient {
    /// Creates a client that uses nothing but `login`.
    pub fn of_login(login: Login) -> Result<Self, CliError> {
        let tls = CloudCredentials::default().tls(login.trust())?;
        Ok(CloudEndpoint { url: login.url, token: Ok(Some(login.token)), tls, is_local: false }.client())
    }

    pub fn get(&self, path: &str) -> Result<Value, CliError> {
        self.call("GET", path, "")
    }

    pub fn delete(&self, path: &str) -> Result<Value, CliError> {
        self.call("DELETE", path, "")
    }

    /// Like [`get`](Self::get), but returns `None` if the cloud responds with 404.
    pub fn find(&self, path: &str) -> Result<Option<Value>, CliError> {
        match self.send(self.request("GET", path).body(()), |request| self.agent.run(request))? {
            (404, answer) if answer["detail"].is_string() => Ok(None),
            (status, answer) => self.check_status(status, answer).map(Some),
        }
    }

    /// Sends a POST request and retries after temporary failures. The request must be idempotent.
    pub fn post(&self, path: &str, body: &str) -> Result<Value, CliError> {
        self.with_retries(|| self.call("POST", path, body))
    }

    /// Sends a POST request without retries, for requests that are not idempotent.
    pub fn post_once(&self, path: &str, body: &str) -> Result<Value, CliError> {
        self.call("POST", path, body)
    }

    /// Sends a POST request and streams the response without a size or time limit.
    ///
    /// Returns the `Location` header, where the operation's status can be queried, and the body.
    pub fn download(&self, method: &str, path: &str, body: &str) -> Result<(String, impl Read + use<>), CliError> {
        let request = self.request(method, path).header("content-type", "application/json").body(body.to_owned());
        let request = request.map_err(|e| CliError::usage(format!("invalid --cloud URL {}: {e}", self.url)))?;
        let limits = self.agent.configure_request(request).timeout_global(None);
        let request = limits.timeout_recv_response(Some(RESPONSE_TIMEOUT)).build();
        let mut answer = self.agent.run(request).map_err(|e| self.unreachable(&e))?;
        if answer.status().as_u16() == 200 {
            let location =
                answer.headers().get("location").and_then(|place| place.to_str().ok()).unwrap_or(path).to_owned();
            return Ok((location, answer.into_body().into_reader()));
        }
        let status = answer.status().as_u16();
        let bytes = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec();
        let problem = bytes.ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        Err(self.status_error(status, &problem))
    }

    /// Streams an upload to `path`, and retries after temporary failures, so the request must be idempotent. Each
    /// attempt calls `open` to get the body and its length.
    pub fn upload<R: Read + 'static>(
        &self,
        path: &str,
        open: impl Fn() -> Result<(R, u64), CliError>,
    ) -> Result<Value, CliError> {
        self.with_retries(|| {
            let (body, bytes) = open()?;
            let request = self.request("POST", path).header("content-type", "application/octet-stream");
            let request = request.header("content-length", bytes).body(SendBody::from_owned_reader(body));
            let run = |request| {
                let limits = self.agent.configure_request(request).timeout_global(None);
                self.agent.run(limits.timeout_recv_response(Some(PUBLISH_TIMEOUT)).build())
            };
            let (status, answer) = self.send(request, run)?;
            self.check_status(status, answer)
        })
    }

    fn with_retries(&self, attempt: impl Fn() -> Result<Value, CliError>) -> Result<Value, CliError> {
        let mut tries = 1;
        loop {
            match attempt() {
                Err(e) if e.code == EXIT_TEMPORARY && tries < ATTEMPTS_MAX => {
                    // The first failure is usually a cloud that has only just been started.
                    if tries > 1 {
                        eprintln!("tidegate: {}; retrying", e.message);
                    }
                    std::thread::sleep(RETRY_DELAY);
                    tries += 1;
                }
                done => return done,
            }
        }
    }

    /// Fetches all items of a paginated list.
    pub fn get_all(&self, path: &str, query: &str) -> Result<Vec<Value>, CliError> {
        let (mut items, mut after) = (Vec::new(), String::new());
        loop {
            let mut page = self.get(&format!("{path}?limit=1000{query}{after}"))?;
            if let Some(Value::Array(more)) = page.get_mut("items").map(Value::take) {
                items.extend(more);
            }
            match page["next"].as_str() {
                Some(next) => after = format!("&after={}", encode(next)),
                None => return Ok(items),
            }
        }
    }

    /// Returns the gateways that are named, in one of `groups`, or all. A name or group without a gateway is an error.
    pub fn gateways(&self, names: &[String], groups: &[String], all: bool) -> Result<Vec<Value>, CliError> {
        let mut found = if all { self.get_all("/v1/gateways", "")? } else { Vec::new() };
        for name in names {
            let unknown =
                || CliError::usage(format!("there is no gateway {name}; `tidegate gateways list` lists them"));
            found.push(self.find(&format!("/v1/gateways/{}", encode(name)))?.ok_or_else(unknown)?);
        }
        for group in groups {
            let members = self.get_all("/v1/gateways", &format!("&group={}", encode(group)))?;
            if members.is_empty() {
                return Err(CliError::usage(format!(
                    "the group {group} has no gateways; `tidegate gateways list` shows the groups"
                )));
            }
            found.extend(members);
        }
        found.sort_by(|a, b| a["gateway"].as_str().cmp(&b["gateway"].as_str()));
        found.dedup_by(|a, b| a["gateway"] == b["gateway"]);
        Ok(found)
    }

    fn call(&self, method: &str, path: &str, body: &str) -> Result<Value, CliError> {
        let request = self.request(method, path);
        let (status, answer) = match method {
            "GET" => self.send(request.body(()), |request| self.agent.run(request)),
            _ => {
                let request = request.header("content-type", "application/json").body(body.to_owned());
                self.send(request, |request| self.agent.run(request))
            }
        }?;
        self.check_status(status, answer)
    }

    fn request(&self, method: &str, path: &str) -> Builder {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        if let Ok(Some(token)) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if let Some(author) = &self.author {
            request = request.header("x-tidegate-author", author);
        }
        request
    }

    fn send<B>(
        &self,
        request: Result<Request<B>, ureq::http::Error>,
        run: impl FnOnce(Request<B>) -> Result<Response<ureq::Body>, ureq::Error>,
    ) -> Result<(u16, Value), CliError> {
        let unreachable = |e: ureq::Error| self.unreachable(&e);
        let request = request.map_err(|e| CliError::usage(format!("invalid --cloud URL {}: {e}", self.url)))?;
        let mut answer = run(request).map_err(unreachable)?;
        let status = answer.status().as_u16();
        let bytes = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(unreachable)?;
        Ok((status, serde_json::from_slice(&bytes).unwrap_or_default()))
    }

    fn unreachable(&self, error: &ureq::Error) -> CliError {
        unreachable_error(&self.url, &error_text(error, &self.url))
    }

    fn check_status(&self, status: u16, json: Value) -> Result<Value, CliError> {
        if matches!(status, 200 | 201) { Ok(json) } else { Err(self.status_error(status, &json)) }
    }

    fn status_error(&self, status: u16, json: &Value) -> CliError {
        let detail = json["detail"].as_str().unwrap_or("the server is not a Tidegate cloud");
        let message = match (status, &self.token) {
            (401, Err(why)) => format!("the cloud requires a token (401): {why}"),
            (401, Ok(_)) => {
                format!(
                    "the cloud responded with 401: {detail}; pass your token with --token-file or `tidegate operators \
                     login`"
                )
            }
            _ => format!("the cloud responded with {status}: {detail}"),
        };
        match status {
            // 202 means that the change is stored but not yet known to have taken effect. Repeating the request finds
            // out.
            202 | 408 | 429 | 500.. => CliError::temporary(message),
            _ => CliError::usage(message),
        }
    }
}

/// Percent-encodes a path segment or query value.
pub fn encode(text: &str) -> String {
    const KEEP: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, KEEP).to_string()
}

/// Prints the `warnings` of a response.
pub fn print_cloud_warnings(answer: &Value) {
    for warning in answer["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        eprintln!("tidegate: warning: {warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cloud_url_without_scheme_is_rejected_with_hint() {
        for command in [
            "gateways list --cloud",
            "tail --cloud",
            "devices command list press-7 --url",
            "devices command send a b --cloud",
        ] {
            let with = |url| format!("tidegate {command} {url}");
            let parsed = |line: String| crate::help::command().try_get_matches_from(line.split(' '));
            let error = parsed(with("gw.example:8800")).unwrap_err().to_string();
            assert!(error.contains("must start with http://"), "{error}");
            parsed(with("https://gw.example:8800")).unwrap();
        }
    }

    #[test]
    fn plain_http_to_tls_port_suggests_https_url() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let error = std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut client, _) = listener.accept().unwrap();
                assert!(client.read(&mut [0; 4096]).unwrap() > 0);
                // A TLS `protocol_version` alert.
                std::io::Write::write_all(&mut client, &[21, 3, 3, 0, 2, 2, 70]).unwrap();
            });
            CloudArgs::new(Some(url), None, None).client().unwrap().get("/v1/gateways").unwrap_err()
        });
        assert!(error.message.contains("use an https:// URL"), "{}", error.message);
    }
}
