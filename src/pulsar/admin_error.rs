//! Errors of the Pulsar admin API, each with its cause and a remedy for the operator. `[pure]`

use std::{fmt, io};

use super::credentials::CredentialsError;
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_common::security::tls::TlsError;

/// Maximum number of characters of a server's error text quoted in an error message.
const REASON_CHARS_MAX: usize = 400;

const UNKNOWN_HOST: &str = "the host name is not known";
const UNKNOWN_HOST_REMEDY: &str = "check `admin`, and DNS";
const CLOSED_PORT_REMEDY: &str =
    "is the broker running, and is `admin` its web port (8080, with TLS 8443), not the service port (6650)?";

/// Classifies an admin API error by whether a retry can succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The same request may succeed later.
    Retry,
    /// The request fails until the operator changes a setting.
    Refuse,
    /// An unexpected response, which indicates a bug in Tidegate or in the server.
    Fatal,
}

#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    Url {
        url: String,
        reason: String,
    },
    Trust(#[from] TlsError),
    /// The token could not be loaded or is malformed.
    Credentials(#[from] CredentialsError),
    /// The connection could not be established, or broke during the request.
    Unreachable {
        url: String,
        reason: String,
        remedy: &'static str,
        is_port_closed: bool,
    },
    Tls {
        url: String,
        reason: String,
        remedy: &'static str,
    },
    /// The server responded with an HTTP error status.
    Refused {
        url: String,
        status: u16,
        /// The error text from Pulsar's response.
        reason: String,
        remedy: &'static str,
    },
    /// A redirect was unsafe, invalid, or exceeded the hop limit.
    Redirect {
        url: String,
        /// The redirect target, and why it was not followed.
        reason: String,
    },
    UnexpectedResponse {
        url: String,
        reason: String,
    },
}

impl fmt::Display for AdminError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.diagnosis())
    }
}

impl AdminError {
    pub fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Url { url, reason } => Diagnosis::without_remedy(format!("invalid admin URL {url:?}: {reason}")),
            Self::Trust(error) => {
                Diagnosis::new(format!("cannot load the CA certificates: {error}"), "check pulsar.ca_file")
            }
            Self::Credentials(error) => Diagnosis::new(error.to_string(), format!("check pulsar.{}", error.key())),
            Self::Unreachable { url, reason, remedy, .. } => {
                Diagnosis::new(format!("cannot reach the broker's admin API at {url}: {reason}"), *remedy)
            }
            Self::Tls { url, reason, remedy } => {
                Diagnosis::new(format!("TLS handshake with {url} failed: {reason}"), *remedy)
            }
            Self::Refused { url, status, reason, remedy } => {
                Diagnosis::new(format!("the admin request to {url} failed with HTTP {status}: {reason}"), *remedy)
            }
            Self::Redirect { url, reason } => Diagnosis::new(
                format!("the admin request to {url} was redirected {reason}"),
                "check the broker's advertised web addresses",
            ),
            Self::UnexpectedResponse { url, reason } => Diagnosis::new(
                format!("unexpected response from {url}: {reason}"),
                "check that this is the broker's admin API",
            ),
        }
    }

    /// Returns whether the error may come from a broker that is still starting.
    ///
    /// Such a broker can reject a tenant request with HTTP 412 "Clusters do not exist" (seen with Pulsar 4.0.7). The
    /// error clears within seconds unless the cluster name is wrong, so it is worth retrying.
    pub fn may_be_starting(&self) -> bool {
        matches!(self, Self::Refused { status: 412, reason, .. } if reason.contains("Clusters do not exist"))
    }

    /// Returns whether the broker has rejected the token, or its role may not make this request.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Refused { status: 401 | 403, .. })
    }

    /// Returns whether a namespace names a cluster that its tenant may not use.
    pub fn is_cluster_forbidden(&self) -> bool {
        matches!(self, Self::Refused { status: 403, reason, .. } if reason.contains("allowed clusters"))
    }

    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Unreachable { .. } => ErrorClass::Retry,
            Self::Refused { status: 408 | 429 | 500..=599, .. } => ErrorClass::Retry,
            Self::UnexpectedResponse { .. } => ErrorClass::Fatal,
            _ => ErrorClass::Refuse,
        }
    }
}

/// Converts a DNS, connection or TLS failure into an [`AdminError`] with a remedy.
pub(super) fn transport(url: &str, error: &ureq::Error) -> AdminError {
    let url = url.to_owned();
    if let Some(tls) = tls_cause(error) {
        return AdminError::Tls { url, reason: tls.to_string(), remedy: tls_remedy(tls) };
    }
    let is_port_closed = matches!(error, ureq::Error::Io(e) if e.kind() == io::ErrorKind::ConnectionRefused);
    let (reason, remedy) = match error {
        ureq::Error::HostNotFound => (UNKNOWN_HOST.to_owned(), UNKNOWN_HOST_REMEDY),
        // std has no `ErrorKind` for resolver failures, so match on its message.
        ureq::Error::Io(e) if e.to_string().starts_with("failed to lookup address") => {
            (format!("{UNKNOWN_HOST} ({e})"), UNKNOWN_HOST_REMEDY)
        }
        ureq::Error::Timeout(which) => {
            (format!("timed out ({which})"), "check that the broker runs and that a firewall lets its web port through")
        }
        _ if is_port_closed => ("connection refused".to_owned(), CLOSED_PORT_REMEDY),
        ureq::Error::Io(e) => (
            e.to_string(),
            "if this port speaks TLS, write https:// in `admin`; if it is the service port (6650), write the web \
             port (8080)",
        ),
        ureq::Error::Protocol(e) => (
            format!("not an HTTP response ({e})"),
            "if this port speaks TLS, write https:// in `admin`; if it is the service port (6650), write the web \
             port (8080)",
        ),
        e => (e.to_string(), "check `admin`"),
    };
    AdminError::Unreachable { url, reason: clean(&reason), remedy, is_port_closed }
}

/// Extracts the rustls error, even if it is wrapped in an I/O error.
fn tls_cause(error: &ureq::Error) -> Option<&rustls::Error> {
    match error {
        ureq::Error::Rustls(e) => Some(e),
        ureq::Error::Io(e) => {
            let inner = e.get_ref()?;
            inner
                .downcast_ref::<rustls::Error>()
                .or_else(|| inner.source()?.downcast_ref())
                .or_else(|| tls_cause(inner.downcast_ref::<ureq::Error>()?))
        }
        _ => None,
    }
}

fn tls_remedy(error: &rustls::Error) -> &'static str {
    use rustls::CertificateError as Bad;
    match error {
        rustls::Error::InvalidMessage(_) => "if this port does not use TLS, write http:// in `admin`",
        rustls::Error::InvalidCertificate(Bad::UnknownIssuer) => "set ca_file to the CA certificate that signed it",
        rustls::Error::InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. }) => {
            "use a host name in `admin` that the certificate lists"
        }
        rustls::Error::InvalidCertificate(
            Bad::Expired | Bad::ExpiredContext { .. } | Bad::NotValidYet | Bad::NotValidYetContext { .. },
        ) => "renew the broker's certificate, or set this machine's clock",
        _ => "check the broker's certificate and ca_file",
    }
}

/// Converts an HTTP error status into an [`AdminError`] with a remedy. `reason` is Pulsar's error text, if any.
pub fn status_error(url: &str, status: u16, reason: Option<String>, with_token: bool) -> AdminError {
    let is_about_quota = reason.as_ref().is_some_and(|reason| reason.contains("backlog quota"));
    let remedy = match (status, with_token, reason.is_some()) {
        (401, false, _) => "the cluster requires a token: set token_file to a tenant admin's token",
        (401, true, false) => "the token is wrong, expired, or signed with another key: create a new one",
        (403, false, _) => "the cluster denies this to anonymous clients: set token_file to a tenant admin's token",
        // 4.0.7 returns 401 with a reason if the role is authenticated but not authorized.
        (401 | 403, true, _) => {
            "the token's role may not do this: ask the cluster's administrator to add it to the tenant's admins, with \
             \"pulsar-admin tenants update TENANT --admin-roles ROLES\""
        }
        (404, _, false) => "this is not the broker's admin interface: check host, port and path of `admin`",
        (404, ..) => {
            "the resource was removed in the meantime, or `admin` points to another cluster: run the command again"
        }
        (408 | 429 | 500..=599, ..) => {
            "this may be temporary: run the command again, and check the broker's log if it persists"
        }
        (412, ..) if is_about_quota => {
            "ask the cluster's administrator for a backlog quota below the retention, or raise pulsar.retention_bytes \
             and pulsar.retention above the quota"
        }
        (412, ..) => "check the names in the configuration",
        _ => "check the broker's log for details",
    };
    let reason = clean(&reason.unwrap_or_else(|| "no reason given".to_owned()));
    AdminError::Refused { url: url.to_owned(), status, reason, remedy }
}

/// Reduces a server's text to one bounded line without control characters, so that it is safe in terminals and logs.
fn clean(text: &str) -> String {
    let line: String = text.lines().next().unwrap_or_default().chars().filter(|c| !c.is_control()).collect();
    match line.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}
