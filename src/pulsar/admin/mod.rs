//! A blocking client for the admin REST API of one Pulsar cluster.
//!
//! Provisioning, the command line and the control plane use it. No event depends on it.

use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use ureq::{Agent, Body};

use super::admin_error::{AdminError, status_error, transport};
use super::credentials::{Credentials, CredentialsError, TokenTextError};
use tidegate_common::security::tls;

/// Timeout for connecting, including TLS. Even a broker on another continent responds within a second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a whole request. Creating 100 partitions takes seconds on a slow cluster. The Java client waits five
/// minutes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a response body. The largest responses are a topic's internal statistics, with about 100 bytes for
/// each of possibly thousands of ledgers.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of redirects to follow. Brokers redirect to the owner of a namespace, which usually takes two hops.
const REDIRECTS_MAX: usize = 5;
/// Maximum token length in bytes. Pulsar's web server accepts headers of up to 8 KiB.
const TOKEN_BYTES_MAX: usize = 7 << 10;
/// Maximum number of characters of the broker's version that are kept for messages.
const VERSION_CHARS_MAX: usize = 40;

/// A Pulsar admin API request that creates or updates a resource. Provisioning builds a list of these and then sends
/// each with [`Admin::change`].
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    pub verb: Verb,
    /// The percent-encoded path, relative to `/admin/v2`.
    pub path: String,
    pub body: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Creates a resource, or fails with 409 if it exists.
    Put,
    /// Updates a resource or setting.
    Post,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Changed {
    Done,
    /// The resource already exists (HTTP 409). Its settings may still differ from the requested ones, so the caller
    /// must read them back.
    AlreadyExists,
}

#[derive(Debug)]
pub struct Admin {
    base: String,
    agent: Agent,
    authorization: Option<HeaderValue>,
}

impl Admin {
    /// Creates a client for an `http://` or `https://` URL without connecting. Trusts only the CA certificates in
    /// `ca_file`, or the system's if there is no file.
    pub fn new(url: &str, credentials: &Credentials, ca_file: Option<&Path>) -> Result<Self, AdminError> {
        let base = base(url)?;
        let tls = tls::web(ca_file.filter(|_| base.starts_with("https:")))?;
        let agent = Agent::config_builder()
            .tls_config(tls)
            .http_status_as_error(false)
            // Follow redirects manually: Pulsar redirects PUT and POST and needs body and token again, and ureq resends
            // neither.
            .max_redirects(0)
            // Admin APIs are internal, and a proxy set in the environment must not see the token.
            .proxy(None)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(Some(REQUEST_TIMEOUT))
            .user_agent(concat!("tidegate/", env!("CARGO_PKG_VERSION")))
            .build()
            .new_agent();
        Ok(Self { base, agent, authorization: authorization(credentials)? })
    }

    /// Returns the base URL without a trailing slash.
    pub fn url(&self) -> &str {
        &self.base
    }

    /// Fetches `path`, relative to `/admin/v2`. Returns `None` if Pulsar reports that it does not exist.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, AdminError> {
        let response = self.send(&Method::GET, path, None)?;
        if response.status == StatusCode::NOT_FOUND && response.reason().is_some() {
            return Ok(None);
        }
        if !response.status.is_success() {
            return Err(self.response_error(response));
        }
        // Pulsar returns an empty body for a setting that was never set.
        let text: &[u8] = if response.body.is_empty() { b"null" } else { &response.body };
        serde_json::from_slice(text)
            .map(Some)
            .map_err(|e| AdminError::UnexpectedResponse { url: response.url.clone(), reason: e.to_string() })
    }

    pub fn change(&self, change: &Change) -> Result<Changed, AdminError> {
        let method = match change.verb {
            Verb::Put => Method::PUT,
            Verb::Post => Method::POST,
        };
        let response = self.send(&method, &change.path, change.body.as_ref())?;
        match response.status {
            s if s.is_success() => Ok(Changed::Done),
            StatusCode::CONFLICT => Ok(Changed::AlreadyExists),
            _ => Err(self.response_error(response)),
        }
    }

    /// Deletes the resource at `path`, relative to `/admin/v2`. Used to clean up after a benchmark and to revoke
    /// permissions, never for provisioning.
    pub fn delete(&self, path: &str) -> Result<(), AdminError> {
        let response = self.send(&Method::DELETE, path, None)?;
        if response.status.is_success() { Ok(()) } else { Err(self.response_error(response)) }
    }

    /// Returns the namespace's own deduplication setting, or `None` if the namespace does not exist or uses the broker
    /// default.
    pub fn namespace_deduplication(&self, tenant: &str, namespace: &str) -> Result<Option<bool>, AdminError> {
        self.get::<Option<bool>>(&format!("namespaces/{}/{}/deduplication", encode(tenant), encode(namespace)))
            .map(Option::flatten)
    }

    /// Returns the broker's version, such as "4.0.7", or `None` if the broker rejects the request.
    pub fn version(&self) -> Result<Option<String>, AdminError> {
        // The body is plain text, although its content type is JSON.
        let response = self.send(&Method::GET, "brokers/version", None)?;
        let text = String::from_utf8_lossy(&response.body);
        let is_version = |c: &char| c.is_ascii_alphanumeric() || ['.', '-'].contains(c);
        let version = text.trim_start_matches('"').chars().take_while(is_version).take(VERSION_CHARS_MAX).collect();
        Ok(response.status.is_success().then_some(version))
    }

    /// Returns the `Date` header of the broker's response to a request for the list of clusters.
    pub fn date(&self) -> Result<Option<String>, AdminError> {
        Ok(self.send(&Method::GET, "clusters", None)?.date)
    }

    fn send(&self, method: &Method, path: &str, body: Option<&Value>) -> Result<AdminResponse, AdminError> {
        let mut url = format!("{}/admin/v2/{path}", self.base);
        let bytes = body.map(|b| b.to_string().into_bytes()).unwrap_or_default();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send_once(method, &url, &bytes)?;
            match response.location {
                Some(next) => url = follow(&url, &next)?,
                None => return Ok(response),
            }
        }
        Err(AdminError::Redirect { url, reason: format!("more than {REDIRECTS_MAX} times") })
    }

    fn send_once(&self, method: &Method, url: &str, body: &[u8]) -> Result<AdminResponse, AdminError> {
        let mut request = Request::builder().method(method).uri(url).header(header::ACCEPT, "application/json");
        if let Some(value) = &self.authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        let sent = if method == Method::GET || method == Method::DELETE {
            request.body(()).map_err(ureq::Error::from).and_then(|r| self.agent.run(r))
        } else {
            let request = request.header(header::CONTENT_TYPE, "application/json");
            request.body(body).map_err(ureq::Error::from).and_then(|r| self.agent.run(r))
        };
        sent.and_then(|response| AdminResponse::read(url, response)).map_err(|e| transport(url, &e))
    }

    fn response_error(&self, response: AdminResponse) -> AdminError {
        status_error(&response.url, response.status.as_u16(), response.reason(), self.authorization.is_some())
    }
}

struct AdminResponse {
    url: String,
    status: StatusCode,
    location: Option<String>,
    date: Option<String>,
    body: Vec<u8>,
}

impl AdminResponse {
    fn read(url: &str, response: Response<Body>) -> Result<Self, ureq::Error> {
        let status = response.status();
        let text = |name| response.headers().get(name).and_then(|v: &HeaderValue| v.to_str().ok()).map(str::to_owned);
        let location = text(header::LOCATION);
        let date = text(header::DATE);
        let body = response.into_body().into_with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(Self { url: url.to_owned(), status, location: location.filter(|_| status.is_redirection()), date, body })
    }

    /// Returns the `reason` field, which every error of Pulsar's REST layer has. A 404 without it is not from the admin
    /// API (4.0.7 serves an HTML page for unknown paths).
    fn reason(&self) -> Option<String> {
        let value: Value = serde_json::from_slice(&self.body).ok()?;
        Some(value.get("reason")?.as_str()?.to_owned())
    }
}

/// Percent-encodes one path segment.
pub fn encode(segment: &str) -> String {
    const KEEP: &percent_encoding::AsciiSet =
        &percent_encoding::NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    percent_encoding::utf8_percent_encode(segment, KEEP).to_string()
}

fn base(url: &str) -> Result<String, AdminError> {
    let bad = |reason: &str| AdminError::Url { url: url.to_owned(), reason: reason.to_owned() };
    let uri: Uri = url.parse().map_err(|e| bad(&format!("{e}")))?;
    match uri.scheme_str() {
        Some("http" | "https") => {}
        Some("pulsar" | "pulsar+ssl") => {
            return Err(bad("this is a service URL; the admin URL is the web port's, such as http://127.0.0.1:8080"));
        }
        _ => return Err(bad("it must begin with http:// or https://")),
    }
    if uri.authority().is_some_and(|a| a.as_str().contains('@')) {
        return Err(bad("it contains a user name; use token_file instead"));
    }
    if uri.query().is_some() {
        return Err(bad("it must end with the port or a path, without ?…"));
    }
    let trimmed = url.trim_end_matches('/');
    Ok(trimmed.strip_suffix("/admin/v2").unwrap_or(trimmed).to_owned())
}

fn follow(from: &str, to: &str) -> Result<String, AdminError> {
    let bad = |reason: String| AdminError::Redirect { url: from.to_owned(), reason };
    let uri: Uri = to.parse().map_err(|e| bad(format!("to {to:?}: {e}")))?;
    match uri.scheme_str() {
        Some("https") => Ok(to.to_owned()),
        Some("http") if from.starts_with("http:") => Ok(to.to_owned()),
        Some("http") => Err(bad(format!("from https to {to}, which would send the token unencrypted"))),
        _ => Err(bad(format!("to {to:?}, which is not an absolute http or https URL"))),
    }
}

fn authorization(credentials: &Credentials) -> Result<Option<HeaderValue>, CredentialsError> {
    let Some(token) = credentials.token_blocking()? else { return Ok(None) };
    if token.reveal().len() > TOKEN_BYTES_MAX {
        return Err(credentials.invalid_token(TokenTextError::TooLargeForHttp));
    }
    let mut value = HeaderValue::from_str(&format!("Bearer {}", token.reveal()))
        .map_err(|_| credentials.invalid_token(TokenTextError::InvalidCharacter))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

#[cfg(test)]
mod tests;
