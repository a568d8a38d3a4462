//! Hands one message to a receiver, and classifies its answer. `email` does that for SMTP, and this file for HTTP.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::{StatusCode, Uri};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::Value;
use tokio::task::JoinError;
use ureq::Agent;
use ureq::http::Response;
use ureq::tls::{Certificate, TlsConfig};

use super::audience::Audience;
use super::destination::{Outcome, Outcomes, destinations_of, error_of};
use super::email::{self, Attempt, EmailError};
use super::engine::Notice;
use super::message::{Message, SAMPLE_RULE};
use tidegate_api::alerts::{Alert, Facts, Key, ReceiverView};
use tidegate_common::net::proxy::{ProxyRule, ProxySettingError};
use tidegate_common::security::tls::{self, TlsError};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::text::{escape, shorten};
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_readings::rules::Severity;

pub const TIMEOUT: Duration = Duration::from_secs(8);
/// The recipients of one receiver share this many connections. Mail servers allow a client only a few.
pub const CONNECTIONS_MAX: usize = 2;
/// A longer body of a successful response is not searched for a refusal.
const BODY_BYTES_MAX: u64 = 64 << 10;
const QUOTE_BYTES_MAX: usize = 300;
const REDIRECTS_MAX: usize = 3;
/// A receiver that asks for a longer pause is tried again after this time.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// A failure to send. Each text is shown after the receiver's name, so its "it" is the receiver.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("its ca is not a list of certificates; give them as PEM")]
    Ca,
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Proxy(#[from] ProxySettingError),
    /// `reason` is the HTTP client's error without the URL, whose path may be a secret.
    #[error("cannot reach it: {reason}")]
    Unreachable { reason: String },
    #[error("it answered with HTTP {}; {}", status.as_u16(), remedy(*status))]
    Rejected { status: StatusCode, retry_after: Option<Duration> },
    #[error("it refused the message: {reason}; check its url, format and token")]
    Refused { reason: String },
    #[error(transparent)]
    Email(#[from] EmailError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// The meaning of a [`SendError`] for the notifications in the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The content does not matter. The receiver may have said how long to wait.
    Unavailable(Option<Duration>),
    TooLarge,
    BadContent,
    /// The receiver or its settings are probably at fault, but one notification may also be.
    Unclear,
    /// The mail server works, but takes nothing for this recipient now.
    Mailbox,
    /// The mail server was sent the e-mail, and has not said whether it took it.
    Unconfirmed,
}

pub struct SampleResults {
    pub receivers: Vec<ReceiverView>,
    pub(super) outcomes: Outcomes,
}

impl SendError {
    pub fn failure(&self) -> Failure {
        match self {
            Self::Rejected { status, retry_after } => match status.as_u16() {
                413 if retry_after.is_none() => Failure::TooLarge,
                400 | 422 => Failure::BadContent,
                300..400 | 401 | 404 | 405 | 408 | 410 | 413 | 429 | 502..=504 => Failure::Unavailable(*retry_after),
                _ => Failure::Unclear,
            },
            Self::Refused { .. } => Failure::Unclear,
            Self::Email(error) => error.failure(),
            _ => Failure::Unavailable(None),
        }
    }
}

/// Sends `notices` to one destination in one message. Only an e-mail uses `attempt`.
pub async fn send(receiver: &Receiver, notices: &[Notice], attempt: Attempt, now_ms: i64) -> Result<(), SendError> {
    let message = Message::new(receiver, notices, now_ms);
    let receiver = receiver.clone();
    let sending = move || match receiver.format {
        NotifyFormat::Email => Ok(email::send(&receiver, message, &attempt)?),
        _ => post(&receiver, &message, now_ms),
    };
    spawn_blocking(sending).await?
}

/// Sends a sample alert in the name of `operator` to each receiver, and returns the results.
pub async fn send_samples(receivers: &[Receiver], audience: &Audience, operator: &str, now_ms: i64) -> SampleResults {
    let key = Key { rule: SAMPLE_RULE.into(), ..Key::default() };
    let text = format!("Tidegate's alerts arrive here; {operator} has sent this sample");
    let mut notice = Notice::sample(Alert::firing(key, Severity::Info, Facts::Note { text }, now_ms));
    notice.audience = audience.clone();
    let sample = [notice];
    let results = join_all(receivers.iter().map(|receiver| send_sample(receiver, &sample, now_ms))).await;
    let outcomes: Outcomes = results.into_iter().flatten().collect();
    let view = |receiver: &Receiver| ReceiverView {
        name: receiver.name.clone(),
        waiting: 0,
        dropped: 0,
        error: error_of(&receiver.name, &outcomes),
    };
    SampleResults { receivers: receivers.iter().map(view).collect(), outcomes }
}

/// Tries no further recipient once the server itself has failed, because an operator waits.
async fn send_sample(receiver: &Receiver, sample: &[Notice], now_ms: i64) -> Outcomes {
    let mut outcomes = Outcomes::new();
    for destination in destinations_of(receiver) {
        let Err(error) = send(&destination, sample, Attempt::interactive(), now_ms).await else {
            outcomes.insert(destination.name, Outcome::Accepted);
            continue;
        };
        outcomes.insert(destination.name, Outcome::Failed(error.to_string()));
        if matches!(error.failure(), Failure::Unavailable(_) | Failure::Unconfirmed) {
            break;
        }
    }
    outcomes
}

/// Makes a server's words fit for one line of an error.
pub fn quote(text: &str) -> String {
    shorten(&escape(text), QUOTE_BYTES_MAX).into_owned()
}

/// Blocks until the receiver has answered.
fn post(receiver: &Receiver, message: &Message, now_ms: i64) -> Result<(), SendError> {
    let agent = agent(receiver)?;
    let mut url = receiver.url.clone();
    let mut redirects = 0;
    loop {
        let mut request = agent.post(&url).header("content-type", message.content_type);
        for (name, value) in &message.headers {
            request = request.header(*name, value.as_str());
        }
        if let Some(token) = receiver.token.as_deref().map(str::trim) {
            let scheme = if token.contains(' ') { "" } else { "Bearer " };
            request = request.header("authorization", format!("{scheme}{token}"));
        }
        let mut response = request
            .send(&message.body)
            .map_err(|error| SendError::Unreachable { reason: error.to_string().replace(&url, "its URL") })?;
        let status = response.status();
        if status.is_success() {
            // The status stands if the body cannot be read.
            let body = response.body_mut().with_config().limit(BODY_BYTES_MAX).read_to_string().unwrap_or_default();
            return match refusal_in(&body) {
                Some(reason) => Err(SendError::Refused { reason: quote(&hide_secrets(reason, receiver)) }),
                None => Ok(()),
            };
        }
        match redirect(&url, &response).filter(|_| redirects < REDIRECTS_MAX) {
            Some(next) => url = next,
            None => {
                let retry_after = header(&response, "retry-after").and_then(|value| retry_after(value, now_ms));
                return Err(SendError::Rejected { status, retry_after });
            }
        }
        redirects += 1;
    }
}

/// Returns the reason if the body of a successful response says that the message was not taken.
///
/// Slack's API says `"ok":false`, others `"success":false`, and DingTalk and WeCom give an `errcode`. The connectors of
/// Microsoft Teams answer with a sentence. A bare `code` is not judged, because services differ on which one is good.
fn refusal_in(body: &str) -> Option<String> {
    if body.starts_with("Webhook message delivery failed") {
        return Some(body.to_owned());
    }
    let body: Value = serde_json::from_str(body).ok()?;
    let is_denied = ["ok", "success"].into_iter().any(|key| body[key].as_bool() == Some(false));
    let has_error_code = body["errcode"].as_i64().is_some_and(|code| code != 0);
    if !is_denied && !has_error_code {
        return None;
    }
    let reason = ["error", "errmsg", "description", "message"].into_iter().find_map(|key| body[key].as_str());
    Some(reason.unwrap_or("it gave no reason").to_owned())
}

/// Hides the token and the longer parts of the URL's path and query, which a server may repeat in its answer.
fn hide_secrets(text: String, receiver: &Receiver) -> String {
    const SECRET_BYTES_MIN: usize = 8;
    let path = receiver.url.splitn(4, ['/', '?']).nth(3).unwrap_or_default();
    let parts = path.split(['/', '?', '&', '=']).filter(|part| part.len() >= SECRET_BYTES_MIN);
    let token = receiver.token.as_deref().and_then(|token| token.split_whitespace().next_back());
    token.into_iter().chain(parts).fold(text, |text, secret| text.replace(secret, "…"))
}

fn agent(receiver: &Receiver) -> Result<Agent, SendError> {
    let tls = match &receiver.ca {
        None => tls::web(None)?,
        Some(pem) => {
            let mut roots = Vec::new();
            for der in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                roots.push(Certificate::from_der(&der.map_err(|_| SendError::Ca)?).to_owned());
            }
            let provider = Arc::new(tls::crypto_provider());
            TlsConfig::builder().root_certs(roots.into()).unversioned_rustls_crypto_provider(provider).build()
        }
    };
    let config = Agent::config_builder()
        .tls_config(tls)
        .proxy(ProxyRule::of_process().for_ureq(&receiver.url)?)
        .http_status_as_error(false)
        // The client would turn the request into a GET without the body.
        .max_redirects(0)
        .timeout_global(Some(TIMEOUT))
        .build();
    Ok(config.into())
}

/// Returns where to repeat the request. Only 307 and 308 keep the body, and no other server may get the token.
fn redirect<B>(url: &str, response: &Response<B>) -> Option<String> {
    if !matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
        return None;
    }
    let url: Uri = url.parse().ok()?;
    let origin = format!("{}://{}", url.scheme()?, url.authority()?);
    let location = header(response, "location")?;
    let path = location.strip_prefix(&origin).unwrap_or(location);
    (path.starts_with('/') && !path.starts_with("//")).then(|| origin + path)
}

fn header<'r, B>(response: &'r Response<B>, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

/// Parses seconds or a date (RFC 9110, 10.2.3).
fn retry_after(value: &str, now_ms: i64) -> Option<Duration> {
    let wait = match value.trim().parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value).ok()?;
            Duration::from_millis((date.as_millisecond() - now_ms).try_into().ok()?)
        }
    };
    Some(wait.min(RETRY_AFTER_MAX))
}

fn remedy(status: StatusCode) -> &'static str {
    match status.as_u16() {
        300..400 => "set its url to the address to which it redirects",
        413 => "raise its limit for the size of a request",
        429 => "route fewer alerts to it, or raise its rate limit",
        500.. => "check its log",
        _ => "check its url, format and token",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_store::sinks::http::testing::server;

    fn post_to(url: String) -> Result<(), SendError> {
        let receiver = Receiver { url, token: Some("secret".into()), ..Receiver::default() };
        post(&receiver, &Message::new(&receiver, &[], 0), 0)
    }

    #[test]
    fn only_a_redirect_that_keeps_body_and_server_is_followed() {
        let address = server(|request| match request.split(' ').nth(1).unwrap() {
            "/moved" => ("308 Moved\r\nlocation: /new", ""),
            "/new" if request.contains("Bearer secret") && request.contains("alerts") => ("200 OK", ""),
            "/found" => ("302 Found\r\nlocation: /new", ""),
            "/away" => ("307 Away\r\nlocation: http://localhost:1/new", ""),
            _ => ("307 Again\r\nlocation: /loop", ""),
        });
        post_to(format!("http://{address}/moved")).unwrap();
        for path in ["found", "away", "loop"] {
            let error = post_to(format!("http://{address}/{path}")).unwrap_err();
            assert!(error.to_string().contains("redirects"), "{path}: {error}");
        }
    }

    #[test]
    fn refusal_with_status_200_is_a_failure_and_shows_no_secret() {
        let post_for =
            |body: &'static str| post_to(format!("http://{}/hooks/T0123456789", server(move |_| ("200 OK", body))));
        for body in ["", "ok", "1", "[]", r#"{"ok":true}"#, r#"{"errcode":0}"#, r#"{"code":200,"data":{"ok":false}}"#] {
            post_for(body).unwrap();
        }
        for (body, reason) in [
            (r#"{"ok":false,"error":"channel_not_found"}"#, "channel_not_found"),
            (r#"{"success":false}"#, "no reason"),
            (r#"{"errcode":93000,"errmsg":"secret does not open T0123456789"}"#, ": … does not open …;"),
            ("Webhook message delivery failed with error: 429", "429"),
        ] {
            let error = post_for(body).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date_and_has_a_limit() {
        assert_eq!(retry_after("7", 0), Some(Duration::from_secs(7)));
        assert_eq!(retry_after("Thu, 01 Jan 1970 00:02:00 GMT", 60_000), Some(Duration::from_secs(60)));
        assert_eq!(retry_after("99999999", 0), Some(RETRY_AFTER_MAX));
        assert_eq!(retry_after("soon", 0), None);
    }
}
