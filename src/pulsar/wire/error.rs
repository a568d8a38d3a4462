//! Errors of Pulsar connections and requests, with remedies for the operator and a class for metrics. Callers retry all
//! of them indefinitely, so the next attempt picks up any fix.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pulsar::message::proto::ServerError;

use super::address::Address;
use super::frame::WireError;
use crate::credentials::CredentialsError;
use tidegate_common::net::{Failure, ProxyError};
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_common::security::tls::TlsError;

#[derive(Clone, Debug, thiserror::Error)]
pub enum LinkError {
    Url {
        url: String,
        reason: &'static str,
    },
    Dns {
        host: String,
        reason: String,
    },
    Connect {
        broker: String,
        reason: String,
    },
    /// The HTTP proxy opened no tunnel to `broker`.
    Proxy {
        broker: String,
        error: ProxyError,
    },
    /// The broker that a topic lookup returned is unreachable.
    OwnerUnreachable {
        /// The broker's host, with the port unless the DNS lookup failed.
        broker: String,
        reason: String,
    },
    Tls {
        broker: String,
        reason: String,
        fault: TlsFault,
        is_rejection: bool,
    },
    /// A CA certificate, client certificate or key cannot be loaded.
    Trust(Arc<TlsError>),
    Credentials(Arc<CredentialsError>),
    Timeout {
        broker: String,
        /// The operation that timed out, such as "connecting".
        step: &'static str,
        limit: Duration,
    },
    /// The peer or the operating system closed the connection.
    Lost {
        broker: String,
        reason: String,
    },
    Silent {
        broker: String,
        silence: Duration,
    },
    /// The received bytes do not follow Pulsar's binary protocol.
    Protocol {
        broker: String,
        reason: String,
    },
    Refused {
        broker: String,
        /// The subject of the request, such as "the connection".
        what: String,
        code: ServerError,
        /// The first line of the broker's error message.
        message: String,
    },
    /// The broker closed our producer or consumer because the topic is moving, or was deleted or terminated.
    Closed {
        broker: String,
        /// Either "producer" or "consumer".
        what: &'static str,
        topic: String,
    },
    /// The operator has moved the topic to the cluster at `to` (blue/green migration).
    Migrated {
        broker: String,
        to: Address,
    },
    MigratedWithoutAddress {
        broker: String,
    },
    NoAssignment {
        broker: String,
    },
    Redirects {
        topic: String,
        limit: usize,
    },
}

/// The reason why a TLS handshake has failed.
#[derive(Clone, Copy, Debug)]
pub enum TlsFault {
    UnknownCa,
    OtherHost,
    Expired,
    NotValidYet,
    InvalidCertificate,
    Other,
}

/// The names under which the operator sets a connection's settings, for use in remedies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettingNames {
    pub service: &'static str,
    pub ca_file: &'static str,
    /// The section that has the credentials.
    pub section: &'static str,
}

impl SettingNames {
    pub const EDGE: Self = Self { service: "uplink.pulsar", ca_file: "uplink.ca_file", section: "uplink" };
    pub const CLOUD: Self = Self { service: "pulsar.service", ca_file: "pulsar.ca_file", section: "pulsar" };
}

impl TlsFault {
    fn remedy(self, SettingNames { service, ca_file, .. }: SettingNames) -> String {
        match self {
            Self::UnknownCa => format!(
                "the broker's CA is not trusted: add its certificate to {ca_file} (not on a joined gateway, which \
                 fetches it), or log in first if the network has a captive portal. A proxy that inspects TLS also \
                 causes this"
            ),
            Self::OtherHost => format!("the broker's certificate is for another host name: use that name in {service}"),
            Self::Expired => "renew the broker's certificate, or check this machine's clock".to_owned(),
            Self::NotValidYet => "check this machine's clock".to_owned(),
            Self::InvalidCertificate => "check the broker's certificate".to_owned(),
            Self::Other => {
                "check that this port uses TLS (usually 6651) and that no captive portal intercepts the connection"
                    .to_owned()
            }
        }
    }
}

impl fmt::Display for LinkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.diagnosis())
    }
}

impl From<TlsError> for LinkError {
    fn from(error: TlsError) -> Self {
        Self::Trust(Arc::new(error))
    }
}

impl From<CredentialsError> for LinkError {
    fn from(error: CredentialsError) -> Self {
        Self::Credentials(Arc::new(error))
    }
}

/// Returns whether a broker's error message reports an exceeded limit.
///
/// The error code is ambiguous: brokers also use it for a name that is already in use (Pulsar 4.0.7, `AbstractTopic`).
pub fn is_limit(words: &str) -> bool {
    words.contains("reached max")
}

/// Returns whether a broker's error message reports that a client holds the topic as its exclusive producer.
///
/// The code is again that of a name in use. The message ends with a name that this client has chosen (Pulsar 4.0.7).
pub fn is_exclusive(words: &str) -> bool {
    words.contains("has an existing exclusive producer")
}

/// Returns the remedy for a broker error. At its own limits, the embedded broker sends the remedy itself.
fn advice(code: ServerError, words: &str, section: &str) -> Option<String> {
    use ServerError as E;
    let remedy = match code {
        E::ProducerBusy if is_exclusive(words) => {
            "another client has locked this topic, perhaps a stolen gateway: run `tidegate doctor` on the server"
        }
        E::ProducerBusy | E::ConsumerBusy if is_limit(words) => {
            "raise maxProducersPerTopic or maxConsumersPerTopic (broker.conf, or the topic and namespace \
             policies), or, if gateways share an address, maxSameAddressProducersPerTopic or \
             maxSameAddressConsumersPerTopic"
        }
        E::NotAllowedError if words.contains("number of connections") => {
            "raise brokerMaxConnections in broker.conf, or brokerMaxConnectionsPerIp if gateways share an address"
        }
        E::MetadataError if words.contains("ncryption is required") || words.contains("must be encrypted") => {
            "gateways do not encrypt messages, so run `pulsar-admin namespaces set-encryption-required --disable`"
        }
        E::IncompatibleSchema => {
            "events have no schema, so run `pulsar-admin namespaces set-schema-validation-enforce --disable`"
        }
        E::TopicNotFound | E::MetadataError => "if the topic does not exist, run `tidegate broker provision`",
        E::AuthenticationError => {
            return Some(format!(
                "a joined gateway renews its token by itself. Otherwise check {section}.token, {section}.token_file or \
                 {section}.certificate_file: the credentials are missing, expired or for another cluster"
            ));
        }
        // Brokers check permissions first, so a client without one cannot learn whether the topic exists.
        E::AuthorizationError => {
            "a joined gateway gets its permissions by itself, unless it is revoked. Otherwise grant the missing \
             permission to the token's role (docs/reference/security.md). If the topic was deleted, so were its \
             permissions: run `tidegate broker provision` and `tidegate broker access grant`"
        }
        E::ProducerBusy => {
            "another process uses this gateway's identity (a copied disk?), or the broker has not dropped our \
             previous connection yet, which takes up to a minute. The gateway takes a new producer name after \
             uplink.busy_timeout"
        }
        E::ConsumerBusy => {
            "another process consumes with this gateway's identity (a copied disk?), or the broker has not dropped \
             our previous connection yet, which takes seconds, or up to a minute on older brokers"
        }
        E::ProducerBlockedQuotaExceededError | E::ProducerBlockedQuotaExceededException if words.contains("quota") => {
            "the topic's backlog quota is exceeded: check for a subscription that is not consuming"
        }
        E::ServiceNotReady | E::PersistenceError | E::UnknownError => {
            "the broker is not ready, which is usually temporary"
        }
        E::NotAllowedError => "see the policies of the topic and its namespace (maxMessageSize)",
        E::TopicTerminatedError => {
            "the topic was terminated: once the server has read it to its end, delete it and run `tidegate broker \
             provision`. Pulsar 5 also terminates a topic that it turns into a scalable topic, which Tidegate cannot \
             use"
        }
        E::TooManyRequests if words.contains("lookup") => "the broker is overloaded, which is usually temporary",
        _ => return None,
    };
    Some(remedy.to_owned())
}

impl LinkError {
    /// Returns the diagnosis for a gateway.
    pub fn diagnosis(&self) -> Diagnosis {
        self.diagnosis_with(SettingNames::EDGE)
    }

    pub fn diagnosis_with(&self, names: SettingNames) -> Diagnosis {
        let SettingNames { service, ca_file, section } = names;
        match self {
            Self::Url { url, reason } => Diagnosis::new(
                format!("{url:?} is not a service URL ({reason})"),
                format!("set {service} to pulsar://host:6650 or pulsar+ssl://host:6651"),
            ),
            Self::Dns { host, reason } => Diagnosis::new(
                format!("cannot find the address of {host}: {reason}"),
                format!("check {service} and this machine's DNS"),
            ),
            Self::Connect { broker, reason } => Diagnosis::new(
                format!("cannot connect to {broker}: {reason}"),
                "check that the broker is running there and that no firewall blocks the connection",
            ),
            Self::Proxy { error, .. } => Diagnosis::new(&error.problem, &error.remedy),
            Self::OwnerUnreachable { broker, reason } => Diagnosis::new(
                format!("the topic's broker {broker} is unreachable: {reason}"),
                format!(
                    "if it is running, set advertisedAddress in its broker.conf to an address that gateways can \
                     reach, or set {service} to Pulsar's proxy"
                ),
            ),
            Self::Tls { broker, reason, fault, .. } => {
                Diagnosis::new(format!("TLS handshake with {broker} failed: {reason}"), fault.remedy(names))
            }
            Self::Trust(error) => Diagnosis::new(error.to_string(), format!("check {ca_file}")),
            Self::Credentials(error) => Diagnosis::new(error.to_string(), format!("check {section}.{}", error.key())),
            Self::Timeout { broker, step, limit } => Diagnosis::without_remedy(format!(
                "timeout at broker {broker}: {step} took longer than {} ms",
                limit.as_millis()
            )),
            Self::Lost { broker, reason } => {
                Diagnosis::without_remedy(format!("connection to {broker} lost: {reason}"))
            }
            Self::Silent { broker, silence } => Diagnosis::without_remedy(format!(
                "received nothing from {broker} for {} s; closing the connection",
                silence.as_secs()
            )),
            Self::Protocol { broker, reason } => Diagnosis::new(
                format!("invalid response from {broker}: {reason}"),
                "check that this is the broker's binary port (usually 6650, TLS 6651) and that no captive portal \
                 or proxy that inspects TLS intercepts the connection",
            ),
            Self::Refused { broker, what, code, message } => Diagnosis {
                cause: format!("broker {broker} refused {what}: {message} ({code:?})"),
                remedy: advice(*code, message, section),
            },
            Self::Closed { broker, what, topic } => Diagnosis::without_remedy(format!(
                "{broker} closed the {what} of {topic}: the topic is moving to another broker, or was unloaded or \
                 deleted"
            )),
            Self::Migrated { broker, to } => Diagnosis::new(
                format!("the cluster of {broker} has migrated to {to}"),
                format!("set {service} to the new cluster (docs/reference/pulsar.md)"),
            ),
            Self::MigratedWithoutAddress { broker } => Diagnosis::new(
                format!("the cluster of {broker} has migrated, but did not provide a usable new address"),
                format!("set {service} to the new cluster, or repeat the migration with a service URL for TLS"),
            ),
            Self::NoAssignment { broker } => Diagnosis::new(
                format!("found no configuration for this gateway on {broker}, so this may be the wrong cluster"),
                format!("correct {service}, or assign the configuration again if the cluster lost it"),
            ),
            Self::Redirects { topic, limit } => Diagnosis::new(
                format!("lookup of {topic} was redirected more than {limit} times"),
                "check the brokers' advertised addresses",
            ),
        }
    }

    /// Returns the error's class, for use as a metric label.
    pub fn class(&self) -> &'static str {
        use ServerError as E;
        match self {
            Self::Url { .. } | Self::Trust(_) | Self::Credentials(_) => "configuration",
            Self::Dns { .. } => "dns",
            Self::Connect { .. } | Self::OwnerUnreachable { .. } => "connect",
            Self::Proxy { .. } => "proxy",
            Self::Tls { .. } => "tls",
            Self::Timeout { .. } | Self::Silent { .. } => "timeout",
            Self::Lost { .. } => "lost",
            Self::Protocol { .. } | Self::Redirects { .. } => "protocol",
            Self::Closed { .. } | Self::Migrated { .. } | Self::MigratedWithoutAddress { .. } => "moved",
            Self::NoAssignment { .. } => "not-ours",
            Self::Refused { code, message, .. } => match code {
                E::ProducerBusy if is_exclusive(message) => "refused",
                E::AuthenticationError | E::AuthorizationError => "not-allowed",
                E::ProducerBusy | E::ConsumerBusy => "busy",
                E::TopicNotFound => "no-topic",
                _ => "refused",
            },
        }
    }

    /// Returns whether a token, a permission or a certificate is missing or was not accepted.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Tls { is_rejection: true, .. }) || matches!(self.class(), "not-allowed" | "configuration")
    }

    /// Converts DNS, connect and timeout errors into [`Self::OwnerUnreachable`], for a broker whose address came from a
    /// topic lookup rather than the configuration.
    pub fn for_owner(self) -> Self {
        match self {
            Self::Dns { host, reason } => Self::OwnerUnreachable { broker: host, reason },
            Self::Connect { broker, reason } => Self::OwnerUnreachable { broker, reason },
            Self::Proxy { broker, error } if error.is_about_server => {
                Self::OwnerUnreachable { broker, reason: error.problem }
            }
            Self::Timeout { broker, step, limit } => {
                Self::OwnerUnreachable { broker, reason: format!("{step} took longer than {} ms", limit.as_millis()) }
            }
            other => other,
        }
    }

    /// Describes a failed read or write. A shared connection passes its own error to all its channels this way.
    pub fn from_io(broker: &str, error: &std::io::Error) -> Self {
        let shared = error.get_ref().and_then(|inner| inner.downcast_ref::<Self>()).cloned();
        shared.unwrap_or_else(|| Self::Lost { broker: broker.to_owned(), reason: error.to_string() })
    }

    pub fn closed_by_peer(broker: &str) -> Self {
        Self::Lost { broker: broker.to_owned(), reason: "closed by the other end".to_owned() }
    }

    /// Classifies the error for the backoff. A redirect to an unusable broker counts as a refusal.
    pub fn failure(&self) -> Failure {
        match self {
            Self::Refused { .. }
            | Self::OwnerUnreachable { .. }
            | Self::Migrated { .. }
            | Self::MigratedWithoutAddress { .. }
            | Self::NoAssignment { .. } => Failure::Refused,
            _ => Failure::Unreachable,
        }
    }

    pub fn protocol(broker: &str, error: WireError) -> Self {
        Self::Protocol { broker: broker.to_owned(), reason: error.to_string() }
    }
}

/// Builds the error for a request that `broker` rejected. Keeps only the first line of the message, which may contain a
/// stack trace.
pub fn refused(broker: &str, what: impl Into<String>, code: i32, message: String) -> LinkError {
    let code = ServerError::try_from(code).unwrap_or(ServerError::UnknownError);
    let message: String = message.lines().next().unwrap_or_default().chars().take(300).collect();
    // Some brokers report a missing topic as an authorization error (`ServerCnx.handlePartitionMetadataRequest`).
    let is_missing = ["not exist", "not found", "NotFound", "DoesNotExist"].iter().any(|words| message.contains(words));
    let code = if code == ServerError::AuthorizationError && is_missing { ServerError::TopicNotFound } else { code };
    LinkError::Refused { broker: broker.to_owned(), what: what.into(), code, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error texts come from a Pulsar 4.0.7 broker.
    #[test]
    fn pulsar_limit_and_policy_error_messages_suggest_the_matching_fix() {
        use ServerError as E;
        let twin = "another process uses this gateway's identity";
        for (code, message, way_out) in [
            (E::ProducerBusy, "Producer with name 'edge.1' is already connected to topic 't'", twin),
            (E::ProducerBusy, "Topic 't' reached max producers limit", "maxProducersPerTopic"),
            (E::ProducerBusy, "Topic 't' reached max same address producers limit", "share an address"),
            (E::ProducerBusy, "Topic has an existing exclusive producer: reached max", "has locked this topic"),
            (E::ConsumerBusy, "Topic reached max consumers limit", "maxConsumersPerTopic"),
            (E::NotAllowedError, "Reached the maximum number of connections", "brokerMaxConnections"),
            (E::NotAllowedError, "Exceed maximum message size", "maxMessageSize"),
            (E::MetadataError, "Encryption is required in persistent://t/n/l", "set-encryption-required"),
            (E::MetadataError, "Failed to get partition metadata", "tidegate broker provision"),
            (E::TopicTerminatedError, "Topic was already terminated", "once the server has read it to its end"),
        ] {
            let (broker, what) = ("b:6650".to_owned(), "a producer".to_owned());
            let said = LinkError::Refused { broker, what, code, message: message.to_owned() }.to_string();
            assert!(said.contains(way_out), "{said}");
            assert_eq!(said.contains(twin), way_out == twin, "{said}");
        }
    }
}
