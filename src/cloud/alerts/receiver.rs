//! Posts notifications to a receiver over HTTP.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::{JoinError, spawn_blocking};

use super::message::Message;
use crate::store::sinks::http;
use tidegate_api::alerts::{Alert, Key, ReceiverView, State};
use tidegate_common::net::proxy::{ProxyRule, ProxySettingError};
use tidegate_common::security::tls::TlsError;
use tidegate_common::sys::files::{self, SecretError};
use tidegate_config::history::Receiver;

const TIMEOUT: Duration = Duration::from_secs(8);
const CONTENT_TOO_LARGE: u16 = 413;

/// A failure to post. Each text is shown after the receiver's name, so its "it" is the receiver.
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    #[error("{0}; check its ca_file")]
    CaFile(#[from] TlsError),
    #[error(transparent)]
    Proxy(#[from] ProxySettingError),
    #[error("cannot read its token_file: {0}")]
    TokenFile(#[from] SecretError),
    /// `reason` is the HTTP client's error without the URL, whose path may be a secret.
    #[error("cannot reach it: {reason}")]
    Unreachable { reason: String },
    #[error("it answered with HTTP {status}; check its url, format and token_file")]
    Rejected { status: u16 },
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl PostError {
    /// Returns whether the receiver will never accept this message, even after its configuration is corrected.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::Rejected { status: CONTENT_TOO_LARGE })
    }
}

/// Sends `alerts` in one request.
pub async fn post(receiver: &Receiver, alerts: &[Alert], now_ms: i64) -> Result<(), PostError> {
    let receiver = receiver.clone();
    let alerts = alerts.to_vec();
    spawn_blocking(move || send(&receiver, Message::new(&receiver, &alerts, now_ms))).await?
}

/// Sends a sample alert in the name of `operator` to each receiver, and returns the results.
pub async fn send_samples(receivers: &[Receiver], operator: &str, now_ms: i64) -> Vec<ReceiverView> {
    let sample = Alert {
        key: Key { rule: "test".into(), ..Key::default() },
        severity: "info".into(),
        summary: format!("Tidegate's alerts arrive here; {operator} has sent this sample"),
        state: State::Firing,
        since_ms: now_ms,
        last_ms: now_ms,
        is_notified: true,
    };
    join_all(receivers.iter().map(|receiver| send_sample(receiver, sample.clone(), now_ms))).await
}

async fn send_sample(receiver: &Receiver, sample: Alert, now_ms: i64) -> ReceiverView {
    let error = post(receiver, &[sample], now_ms).await.err();
    ReceiverView { name: receiver.name.clone(), waiting: 0, error: error.map(|error| error.to_string()) }
}

/// Blocks until the receiver has answered.
fn send(receiver: &Receiver, message: Message) -> Result<(), PostError> {
    let url = receiver.url.reveal();
    let agent = http::agent(receiver.ca_file.as_deref(), TIMEOUT)?;
    let proxy = ProxyRule::of_process().for_ureq(url)?;
    let mut request = agent.post(url).config().proxy(proxy).build().header("content-type", message.content_type);
    if let Some(token_file) = &receiver.token_file {
        request = request.header("authorization", files::authorization(token_file)?);
    }
    let response = match request.send(message.body) {
        Ok(response) => response,
        Err(error) => return Err(PostError::Unreachable { reason: error.to_string().replace(url, "its URL") }),
    };
    if !response.status().is_success() {
        return Err(PostError::Rejected { status: response.status().as_u16() });
    }
    Ok(())
}
