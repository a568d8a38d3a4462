//! Connection errors of a bridge, worded for the operator.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    #[error("cannot use bridge.password_file {}: {reason}", path.display())]
    Password { path: PathBuf, reason: String },
    /// A certificate or key file cannot be loaded.
    #[error("{0}")]
    Tls(#[from] tidegate_common::security::tls::TlsError),
    #[error("cannot connect to {url}: {reason}; check that the broker is running and that bridge.url is correct")]
    Unreachable { url: String, reason: String },
    #[error("{0}")]
    Proxy(tidegate_common::net::ProxyError),
    /// One side rejected the other's certificate, or the TLS handshake failed for another reason.
    #[error(
        "TLS handshake with {url} failed: {reason}; check bridge.ca_file and bridge.certificate_file, and that the \
         broker's certificate matches the host name"
    )]
    Handshake { url: String, reason: String },
    #[error("the MQTT broker {url} rejected the connection: {reason}; {remedy}")]
    Rejected { url: String, reason: String, remedy: &'static str },
    #[error("the connection to {url} ended: {reason}")]
    Lost { url: String, reason: String },
    /// The keep-alive timeout expired without any data from the broker.
    #[error("received nothing from the MQTT broker {url} for {seconds} s")]
    Timeout { url: String, seconds: u64 },
}

impl BridgeError {
    /// Returns whether the bridge's settings are at fault. A broker that is switched off causes none of these errors.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Password { .. } | Self::Tls(_) | Self::Handshake { .. } | Self::Rejected { .. })
    }

    /// Returns the value of the `class` metric label.
    pub fn class(&self) -> &'static str {
        match self {
            Self::Password { .. } | Self::Tls(_) => "files",
            Self::Unreachable { .. } => "unreachable",
            Self::Proxy(_) => "proxy",
            Self::Handshake { .. } => "tls",
            Self::Rejected { .. } => "refused",
            Self::Lost { .. } => "lost",
            Self::Timeout { .. } => "silent",
        }
    }
}
