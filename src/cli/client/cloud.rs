//! Client for the cloud's HTTP API.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use ureq::config::ConfigBuilder;
use ureq::http::request::Builder;
use ureq::http::{Request, Response};
use ureq::tls::{ClientCert, PemItem, TlsConfig, TlsConfigBuilder, parse_pem};
use ureq::typestate::AgentScope;
use ureq::{Agent, SendBody};

use super::http_agent;
use super::login::Login;
use crate::credentials::{key_file, server_files};
use crate::installation::endpoint;
use crate::installation::endpoint::TokenError;
use crate::installation::standalone_files;
use crate::installation::target::Target;
use crate::terminal::args::http_url;
use crate::terminal::error::{CliError, EXIT_TEMPORARY};
use crate::terminal::files;
use crate::terminal::output::{confirm, print_error};
use tidegate_api::call::Call;
use tidegate_api::gateways::{GatewayView, Names};
use tidegate_api::routes::{CONFIRM, Operation};
use tidegate_api::{Page, ProblemDocument};
use tidegate_common::security::tls;
use tidegate_config::Mode;
use tidegate_fleet::artifact::{Envelope, SecretKey};

/// Timeout for a response from the cloud's API. It is long because the cloud writes each change to Pulsar and reads it
/// back before it responds.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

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

/// The status with which the cloud asks before a change that ends a watch.
const UNCONFIRMED: u16 = 428;

/// Marks the options that `--help` names in one line, because nearly every command has them.
pub const CONNECTION_HEADING: &str = "Connection";

/// The option of the commands whose change can end a watch.
#[derive(Args, Clone, Copy, Debug)]
pub struct ConfirmArgs {
    /// Do not ask if the change leaves a series unwatched, or a rule without a receiver
    #[arg(long)]
    pub yes: bool,
}

/// Options that select the cloud's address and the operator's credentials.
#[derive(Args, Clone, Debug)]
pub struct CloudArgs {
    /// URL of the server's API [default: from the configuration, or from `tidegate operators login`]
    #[arg(long, value_name = "URL", env = "TIDEGATE_CLOUD", value_parser = http_url, help_heading = CONNECTION_HEADING)]
    cloud: Option<String>,
    /// Server configuration file that provides the address, the token and the CA [default: the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG", help_heading = CONNECTION_HEADING)]
    config: Option<PathBuf>,
    #[command(flatten)]
    credentials: CloudCredentials,
}

/// The operator's credentials, and the CA certificates that verify the cloud.
#[derive(Args, Clone, Debug, Default)]
pub struct CloudCredentials {
    /// File with your operator token (see control.operators_file); alternatively, set TIDEGATE_CLOUD_TOKEN
    #[arg(long, value_name = "FILE", env = "TIDEGATE_CLOUD_TOKEN_FILE", help_heading = CONNECTION_HEADING)]
    token_file: Option<PathBuf>,
    /// PEM file with your client certificate and its key, instead of a token
    #[arg(long, value_name = "FILE", env = "TIDEGATE_CLOUD_CERTIFICATE_FILE", help_heading = CONNECTION_HEADING)]
    certificate_file: Option<PathBuf>,
    /// PEM file with the CA certificates that verify the server
    #[arg(long, value_name = "FILE", env = "TIDEGATE_CLOUD_CA_FILE", help_heading = CONNECTION_HEADING)]
    cloud_ca_file: Option<PathBuf>,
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
            format!(
                "it seems to use TLS, so run this with sudo, run `tidegate operators login`, or use an https:// URL ({error})"
            )
        }
        _ => error.to_string(),
    }
}

pub fn unreachable_error(cloud: &str, reason: &str) -> CliError {
    CliError::temporary(format!(
        "cannot reach the server at {cloud}: {reason}; check the network, and that `tidegate standalone` or \
         `tidegate cloud` runs there. For another server, run `tidegate operators login`, or pass --cloud or --config"
    ))
}

#[derive(Clone)]
pub struct CloudClient {
    agent: Agent,
    url: String,
    token: Result<Option<String>, TokenError>,
    author: Option<String>,
    /// Whether status 409 counts as a temporary failure.
    do_conflicts_pass: bool,
}

/// The cloud's URL and the credentials to use for it, resolved from the options and the configuration.
pub struct CloudEndpoint {
    pub url: String,
    /// The bearer token for API requests, if any. `Err` explains why the local token file could not be read.
    pub token: Result<Option<String>, TokenError>,
    tls: TlsConfig,
    /// Whether `url` is that of the configured process on this machine.
    is_local: bool,
}

impl CloudEndpoint {
    pub fn agent(&self) -> ConfigBuilder<AgentScope> {
        let agent = http_agent::builder(&self.url).tls_config(self.tls.clone());
        if self.is_local { agent.proxy(None) } else { agent }
    }

    pub fn client(self) -> CloudClient {
        let agent = self.agent().timeout_global(Some(RESPONSE_TIMEOUT)).build();
        let author = std::env::var("USER").ok().filter(|user| user.bytes().all(|b| b.is_ascii_graphic()));
        CloudClient { agent: agent.into(), url: self.url, token: self.token, author, do_conflicts_pass: false }
    }
}

impl CloudArgs {
    /// Builds the connection options from individual flags. The client certificate and CA file paths come from
    /// environment variables.
    pub fn new(cloud: Option<String>, config: Option<PathBuf>, token_file: Option<PathBuf>) -> Self {
        let from_env = CloudCredentials::from_env();
        let credentials = CloudCredentials { token_file: token_file.or(from_env.token_file), ..from_env };
        Self { cloud, config, credentials }
    }

    /// Finds the cloud's URL, and loads the token and certificates. Options take precedence over the configuration and
    /// the saved login.
    pub fn resolve(&self) -> Result<CloudEndpoint, CliError> {
        if let Some(login) = self.login()? {
            return self.credentials.endpoint_of(login.refreshed());
        }
        let config = self.config.as_deref();
        let url = endpoint::url(self.cloud.as_deref(), config, Mode::Cloud)?;
        let local = self.cloud.is_none().then(|| endpoint::local_cloud(config)).flatten();
        let token = self.credentials.token_or(|| match &local {
            Some(cloud) if cloud.control.operators_file.is_some() => server_files::admin_token(cloud),
            _ => endpoint::token(&url, config, Mode::Cloud),
        })?;
        let tls = self.credentials.tls(local.as_ref().map(server_files::local_trust))?;
        Ok(CloudEndpoint { url, token, tls, is_local: local.is_some() })
    }

    pub fn client(&self) -> Result<CloudClient, CliError> {
        Ok(self.resolve()?.client())
    }

    /// Returns the login's signing key `name`, or without a login the one that `tidegate init` or a standalone has left
    /// on this machine.
    fn default_key(&self, name: &str) -> Result<Option<PathBuf>, CliError> {
        if let Some(login) = self.login()? {
            return match login.key_file(name) {
                Some(file) if !file.exists() => Err(CliError::usage(format!(
                    "the login's signing key {} is missing; name another with `tidegate operators login --sign FILE`",
                    file.display()
                ))),
                file => Ok(file),
            };
        }
        if self.cloud.is_some() && self.config.is_none() {
            return Ok(None);
        }
        let config = Target::resolve(self.config.as_deref(), Some(Mode::Cloud)).file;
        Ok(config.and_then(|config| server_files::offline_key(&config, name)))
    }

    /// Reads the signing key in the `given` file, or else [`Self::default_key`].
    pub fn signing_key(&self, given: Option<&Path>, name: &str) -> Result<SecretKey, CliError> {
        let missing = || {
            CliError::usage(format!(
                "no signing key; pass one with --sign FILE, such as the {name} of `tidegate init`, or see `tidegate \
                 operators login --help` to name it once for all commands without --config or --cloud"
            ))
        };
        match given {
            Some(file) => key_file::secret_key(file),
            None => key_file::secret_key(&self.default_key(name)?.ok_or_else(missing)?),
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
    /// For requests to gateways: URL of the server's API [default: from the configuration, or from `tidegate operators
    /// login`]
    #[arg(long, value_name = "URL", env = "TIDEGATE_CLOUD", value_parser = http_url, help_heading = CONNECTION_HEADING)]
    cloud: Option<String>,
    #[command(flatten)]
    credentials: CloudCredentials,
}

impl CloudAddressArgs {
    pub fn has_url(&self) -> bool {
        self.cloud.is_some()
    }

    pub fn with(&self, config: Option<&Path>) -> CloudArgs {
        CloudArgs {
            cloud: self.cloud.clone(),
            config: config.map(Path::to_owned),
            credentials: self.credentials.clone(),
        }
    }
}

impl CloudCredentials {
    /// Takes the paths from the environment, for commands that do not have these options.
    pub fn from_env() -> Self {
        let file = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        Self {
            token_file: file("TIDEGATE_CLOUD_TOKEN_FILE"),
            certificate_file: file("TIDEGATE_CLOUD_CERTIFICATE_FILE"),
            cloud_ca_file: file("TIDEGATE_CLOUD_CA_FILE"),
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
        default: impl FnOnce() -> Result<Option<String>, TokenError>,
    ) -> Result<Result<Option<String>, TokenError>, CliError> {
        Ok(match self.token()? {
            None if self.certificate_file.is_none() => default(),
            given => Ok(given),
        })
    }

    fn endpoint_of(&self, login: Login) -> Result<CloudEndpoint, CliError> {
        let tls = self.tls(login.trust())?;
        let token = self.token_or(|| Ok(Some(login.token)))?;
        Ok(CloudEndpoint { url: login.url, token, tls, is_local: false })
    }

    /// Verifies the cloud with `--cloud-ca-file`, or else as `default` says, or else with the system's CAs.
    fn tls(&self, default: Option<TlsConfigBuilder>) -> Result<TlsConfig, CliError> {
        let mut config = match default.filter(|_| self.cloud_ca_file.is_none()) {
            Some(default) => default,
            None => {
                TlsConfig::builder().root_certs(tls::web_roots(self.cloud_ca_file.as_deref()).map_err(CliError::usage)?)
            }
        };
        if let Some(path) = &self.certificate_file {
            config = config.client_cert(Some(read_client_certificate(path)?));
        }
        Ok(config.build())
    }
}

fn read_client_certificate(path: &Path) -> Result<ClientCert, CliError> {
    let invalid = |reason: &str| CliError::usage(format!("{}: {reason}", path.display()));
    let mut chain = Vec::new();
    let mut key = None;
    for item in parse_pem(&files::read(path, PEM_BYTES_MAX)?) {
        match item.map_err(|e| invalid(&e.to_string()))? {
            PemItem::Certificate(certificate) => chain.push(certificate),
            PemItem::PrivateKey(found) => key = Some(found),
            _ => {}
        }
    }
    match key {
        Some(key) if !chain.is_empty() => Ok(ClientCert::new_with_certs(&chain, key)),
        _ => Err(invalid("the file must contain both a certificate and its private key in PEM format")),
    }
}

/// A response that has been read to its end.
struct Reply {
    status: u16,
    body: Vec<u8>,
}

impl CloudClient {
    /// Returns a client for a request that conflicts only with what the server is doing now.
    pub fn with_passing_conflicts(&self) -> Self {
        Self { do_conflicts_pass: true, ..self.clone() }
    }

    /// Creates a client that uses nothing but `login`.
    pub fn of_login(login: Login) -> Result<Self, CliError> {
        let tls = CloudCredentials::default().tls(login.trust())?;
        Ok(CloudEndpoint { url: login.url, token: Ok(Some(login.token)), tls, is_local: false }.client())
    }

    /// Fetches a type of `tidegate_api`, or a [`serde_json::Value`] to print it unchanged.
    pub fn get<T: DeserializeOwned>(&self, call: impl Into<Call>) -> Result<T, CliError> {
        decode(&self.call(&call.into(), "")?)
    }

    /// Like [`get`](Self::get), but returns `None` if the cloud responds with 404.
    pub fn find<T: DeserializeOwned>(&self, call: impl Into<Call>) -> Result<Option<T>, CliError> {
        match self.call_if_found(&call.into())? {
            Some(body) => Ok(Some(decode(&body)?)),
            None => Ok(None),
        }
    }

    /// Sends `request` and retries after temporary failures. The operation must be idempotent.
    pub fn post<T: DeserializeOwned>(&self, call: impl Into<Call>, request: &impl Serialize) -> Result<T, CliError> {
        decode(&self.call_retrying(&call.into(), &to_json(request)?)?)
    }

    /// Like [`post`](Self::post), for a change that can end watches. Lists these, and asks first unless `yes` is set.
    pub fn post_asking<T: DeserializeOwned>(
        &self,
        call: impl Into<Call>,
        request: &impl Serialize,
        yes: bool,
    ) -> Result<T, CliError> {
        let call = call.into();
        let body = to_json(request)?;
        decode(&self.with_retries(&|| self.call_asking(&call, &body, yes))?)
    }

    /// Like [`post`](Self::post), for an operation that takes no body.
    pub fn post_empty<T: DeserializeOwned>(&self, call: impl Into<Call>) -> Result<T, CliError> {
        decode(&self.call_retrying(&call.into(), "")?)
    }

    /// Like [`post`](Self::post), for a signed document or device list.
    pub fn post_envelope<T: DeserializeOwned>(&self, operation: Operation, envelope: &Envelope) -> Result<T, CliError> {
        decode(&self.call_retrying(&operation.into(), &envelope.encode())?)
    }

    /// Sends `request` without retries, for operations that are not idempotent.
    pub fn post_once<T: DeserializeOwned>(
        &self,
        call: impl Into<Call>,
        request: &impl Serialize,
    ) -> Result<T, CliError> {
        decode(&self.call(&call.into(), &to_json(request)?)?)
    }

    /// Requests a change that takes no body, such as a removal, without retries.
    pub fn change<T: DeserializeOwned>(&self, call: impl Into<Call>) -> Result<T, CliError> {
        decode(&self.call(&call.into(), "")?)
    }

    /// Like [`change`](Self::change), but asks like [`post_asking`](Self::post_asking).
    pub fn change_asking<T: DeserializeOwned>(&self, call: Call, yes: bool) -> Result<T, CliError> {
        decode(&self.call_asking(&call, "", yes)?)
    }

    /// Fetches a signed document or device list, without verifying it.
    pub fn envelope(&self, call: Call) -> Result<Envelope, CliError> {
        Envelope::decode(&self.call(&call, "")?).map_err(CliError::usage)
    }

    /// Like [`envelope`](Self::envelope), but returns `None` if the cloud responds with 404.
    pub fn find_envelope(&self, call: Call) -> Result<Option<Envelope>, CliError> {
        let Some(json) = self.find::<Box<RawValue>>(call)? else { return Ok(None) };
        Envelope::decode(json.get().as_bytes()).map(Some).map_err(CliError::usage)
    }

    /// Sends a request and streams the response without a size or time limit.
    ///
    /// Returns the `Location` header, where the operation's status can be queried, and the body.
    pub fn download(&self, call: Call, body: &str) -> Result<(Call, impl Read + use<>), CliError> {
        let request = self.request(&call).header("content-type", "application/json").body(body.to_owned());
        let request = request.map_err(|e| CliError::usage(format!("invalid --cloud URL {}: {e}", self.url)))?;
        let limits = self.agent.configure_request(request).timeout_global(None);
        let request = limits.timeout_recv_response(Some(RESPONSE_TIMEOUT)).build();
        let mut answer = self.agent.run(request).map_err(|e| self.unreachable(&e))?;
        if answer.status().as_u16() == 200 {
            let location =
                answer.headers().get("location").and_then(|place| place.to_str().ok()).map_or(call, Call::of_location);
            return Ok((location, answer.into_body().into_reader()));
        }
        let status = answer.status().as_u16();
        let body = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().unwrap_or_default();
        Err(self.status_error(&Reply { status, body }))
    }

    /// Streams an upload, and retries after temporary failures, so the request must be idempotent. Each
    /// attempt calls `open` to get the body and its length.
    pub fn upload<T: DeserializeOwned, R: Read + 'static>(
        &self,
        call: Call,
        open: impl Fn() -> Result<(R, u64), CliError>,
    ) -> Result<T, CliError> {
        let body = self.with_retries(&|| {
            let (body, bytes) = open()?;
            let request = self.request(&call).header("content-type", "application/octet-stream");
            let request = request.header("content-length", bytes).body(SendBody::from_owned_reader(body));
            let run = |request| {
                let limits = self.agent.configure_request(request).timeout_global(None);
                self.agent.run(limits.timeout_recv_response(Some(PUBLISH_TIMEOUT)).build())
            };
            self.check_status(self.send(request, run)?)
        })?;
        decode(&body)
    }

    fn with_retries(&self, attempt: &dyn Fn() -> Result<Vec<u8>, CliError>) -> Result<Vec<u8>, CliError> {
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
    pub fn get_all<T: DeserializeOwned>(&self, call: impl Into<Call>) -> Result<Vec<T>, CliError> {
        let mut items = Vec::new();
        let first = call.into().with("limit", "1000");
        let mut call = first.clone();
        loop {
            let page: Page<T> = self.get(call)?;
            items.extend(page.items);
            match page.next {
                Some(next) => call = first.with("after", &next),
                None => return Ok(items),
            }
        }
    }

    /// Returns all gateways, ordered by ID.
    pub fn all_gateways(&self) -> Result<Vec<GatewayView>, CliError> {
        self.get_all(Operation::ListGateways)
    }

    /// Returns the gateway with this name or ID.
    pub fn gateway(&self, name: &str) -> Result<GatewayView, CliError> {
        self.get(Operation::GetGateway.at(&[name]))
    }

    pub fn names(&self) -> Result<Names, CliError> {
        self.get(Operation::GetNames)
    }

    pub fn gateways_in_group(&self, group: &str) -> Result<Vec<GatewayView>, CliError> {
        self.get_all(Operation::ListGateways.with("group", group))
    }

    /// Returns the gateways that are named, or in one of `groups`. A name or group without a gateway is an error.
    pub fn gateways(&self, names: &[String], groups: &[String]) -> Result<Vec<GatewayView>, CliError> {
        let mut found = Vec::new();
        for name in names {
            found.push(self.gateway(name)?);
        }
        for group in groups {
            let members = self.gateways_in_group(group)?;
            if members.is_empty() {
                return Err(CliError::usage(format!(
                    "the group {group} has no gateways; `tidegate gateways list` shows the groups"
                )));
            }
            found.extend(members);
        }
        found.sort_by(|a, b| a.gateway.cmp(&b.gateway));
        found.dedup_by(|a, b| a.gateway == b.gateway);
        Ok(found)
    }

    /// Sends one request, and returns the body of a successful response.
    fn call(&self, call: &Call, body: &str) -> Result<Vec<u8>, CliError> {
        self.check_status(self.exchange(call, body)?)
    }

    fn call_retrying(&self, call: &Call, body: &str) -> Result<Vec<u8>, CliError> {
        self.with_retries(&|| self.call(call, body))
    }

    fn call_if_found(&self, call: &Call) -> Result<Option<Vec<u8>>, CliError> {
        let reply = self.exchange(call, "")?;
        if reply.status == 404 && problem_detail(&reply.body).is_some() {
            return Ok(None);
        }
        self.check_status(reply).map(Some)
    }

    fn call_asking(&self, call: &Call, body: &str, yes: bool) -> Result<Vec<u8>, CliError> {
        let reply = self.exchange(call, body)?;
        if reply.status != UNCONFIRMED {
            return self.check_status(reply);
        }
        let losses = problem_detail(&reply.body).ok_or_else(|| self.status_error(&reply))?;
        print_error(&format!("{losses}\n"));
        if !yes && !confirm("Make the change?")? {
            return Err(CliError::usage("this change was not made; confirm it, or pass --yes"));
        }
        self.call(&call.with(CONFIRM, "true"), body)
    }

    fn exchange(&self, call: &Call, body: &str) -> Result<Reply, CliError> {
        let request = self.request(call);
        if call.method == "GET" {
            self.send(request.body(()), |request| self.agent.run(request))
        } else {
            let request = request.header("content-type", "application/json").body(body.to_owned());
            self.send(request, |request| self.agent.run(request))
        }
    }

    fn request(&self, call: &Call) -> Builder {
        let mut request = Request::builder().method(call.method).uri(format!("{}{}", self.url, call.target));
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
    ) -> Result<Reply, CliError> {
        let unreachable = |e: ureq::Error| self.unreachable(&e);
        let request = request.map_err(|e| CliError::usage(format!("invalid --cloud URL {}: {e}", self.url)))?;
        let mut answer = run(request).map_err(unreachable)?;
        let status = answer.status().as_u16();
        let body = answer.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().map_err(unreachable)?;
        Ok(Reply { status, body })
    }

    fn unreachable(&self, error: &ureq::Error) -> CliError {
        unreachable_error(&self.url, &error_text(error, &self.url))
    }

    fn check_status(&self, reply: Reply) -> Result<Vec<u8>, CliError> {
        if matches!(reply.status, 200 | 201) { Ok(reply.body) } else { Err(self.status_error(&reply)) }
    }

    fn status_error(&self, reply: &Reply) -> CliError {
        let status = reply.status;
        let detail = problem_detail(&reply.body).unwrap_or_else(|| "this is not a Tidegate server".to_owned());
        let message = match (status, &self.token) {
            (401, Err(error)) => format!("the server requires a token (401): {error}"),
            (401, Ok(_)) => {
                format!(
                    "the server responded with 401: {detail}; pass your token with --token-file or `tidegate operators \
                     login`"
                )
            }
            _ => format!("the server responded with {status}: {detail}"),
        };
        match status {
            // 202 means that the change is stored but not yet known to have taken effect. Repeating the request finds
            // out.
            202 | 408 | 429 | 500.. => CliError::temporary(message),
            409 if self.do_conflicts_pass => CliError::temporary(message),
            _ => CliError::usage(message),
        }
    }
}

pub fn to_json(request: &impl Serialize) -> Result<String, CliError> {
    serde_json::to_string(request).map_err(CliError::internal)
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, CliError> {
    serde_json::from_slice(body).map_err(unexpected_response)
}

fn unexpected_response(error: serde_json::Error) -> CliError {
    CliError::internal(format!("unexpected response: this is not a Tidegate server, or runs another version ({error})"))
}

/// Returns the cause and the remedy in an error response, or `None` if `body` is not a problem document.
pub fn problem_detail(body: &[u8]) -> Option<String> {
    serde_json::from_slice::<ProblemDocument>(body).ok().map(|problem| problem.detail)
}

/// Prints the `warnings` of a response.
pub fn print_cloud_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("tidegate: warning: {warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            CloudArgs::new(Some(url), None, None).client().unwrap().all_gateways().unwrap_err()
        });
        assert!(error.message.contains("use an https:// URL"), "{}", error.message);
    }
}
