//! Checks broker settings that can lose or duplicate events and that no namespace policy overrides. They are never
//! changed. `[pure]`

use serde_json::{Map, Value};
use tidegate_common::observe::diagnosis::Diagnosis;

/// Warning threshold for how long a broker's deduplication remembers an inactive producer, in minutes.
///
/// Values up to this one, Pulsar's default, cause a warning. If a gateway is offline for longer than the timeout, its
/// resent events are stored twice.
const INACTIVITY_MINUTES_LOW: i64 = 360;
/// Warning threshold for the number of producers per topic that a broker's deduplication tracks.
///
/// Values up to this one, Pulsar's default, cause a warning. With more gateways than the limit, the broker forgets
/// active ones.
const PRODUCERS_LOW: i64 = 10_000;

/// The broker settings that affect delivery guarantees. `None` means that the broker did not report the setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokerSettings {
    pub cluster: Option<String>,
    /// How long deduplication remembers a disconnected producer, in minutes.
    pub inactivity_minutes: Option<i64>,
    /// Maximum number of producers that deduplication tracks per topic.
    pub producers_max: Option<i64>,
    /// Seconds after which the broker drops unacknowledged messages.
    pub ttl_seconds: Option<i64>,
    /// Minutes after which the broker deletes an unused subscription.
    pub subscription_minutes: Option<i64>,
    /// Whether the broker drops the oldest messages when a backlog exceeds its quota.
    pub evicts_backlog: bool,
    /// Whether a wildcard in a permission matches roles, or `None` if the broker checks no permissions.
    pub matches_wildcards: Option<bool>,
    /// Maximum number of connections per broker, if there is a limit.
    pub connections_max: Option<i64>,
    /// Milliseconds between two passes of the cache eviction, which visits every topic.
    pub eviction_ms: Option<i64>,
    /// The file on the broker's machine with the CA certificates for its own connections.
    pub client_ca_file: Option<String>,
}

impl BrokerSettings {
    /// Extracts the settings from the response to `GET brokers/configuration/runtime`, in which every value is a
    /// string.
    pub fn read(settings: &Map<String, Value>) -> Self {
        let text = |key: &str| settings.get(key).and_then(Value::as_str);
        let number = |key: &str| text(key).and_then(|t| t.parse::<f64>().ok()).map(|n| n as i64);
        let limited = |key: &str| number(key).is_some_and(|n| n > 0);
        Self {
            cluster: text("clusterName").map(str::to_owned),
            inactivity_minutes: number("brokerDeduplicationProducerInactivityTimeoutMinutes"),
            producers_max: number("brokerDeduplicationMaxNumberOfProducers"),
            ttl_seconds: number("ttlDurationDefaultInSeconds"),
            subscription_minutes: number("subscriptionExpirationTimeMinutes"),
            matches_wildcards: (text("authorizationEnabled") == Some("true"))
                .then(|| text("authorizationAllowWildcardsMatching") == Some("true")),
            connections_max: number("brokerMaxConnections").filter(|max| *max > 0),
            eviction_ms: number("managedLedgerCacheEvictionIntervalMs"),
            client_ca_file: text("brokerClientTrustCertsFilePath").filter(|path| !path.is_empty()).map(str::to_owned),
            evicts_backlog: text("backlogQuotaDefaultRetentionPolicy") == Some("consumer_backlog_eviction")
                && (limited("backlogQuotaDefaultLimitBytes") || limited("backlogQuotaDefaultLimitSecond")),
        }
    }

    /// Names the settings of [`Self::warnings`], for a token that may not read them.
    pub fn unchecked() -> Diagnosis {
        Diagnosis::new(
            "the broker's settings were not checked, because only a superuser may read them",
            "ask the cluster's administrator whether \"pulsar-admin brokers get-runtime-config\" shows \
             brokerDeduplicationProducerInactivityTimeoutMinutes above your longest outage, \
             brokerDeduplicationMaxNumberOfProducers above your number of gateways, ttlDurationDefaultInSeconds=0, \
             subscriptionExpirationTimeMinutes=0 and backlogQuotaDefaultRetentionPolicy=producer_request_hold",
        )
    }

    /// Returns a warning with a remedy for each setting that can lose or duplicate events.
    pub fn warnings(&self) -> Vec<Diagnosis> {
        let mut all = Vec::new();
        if let Some(minutes) = self.inactivity_minutes.filter(|&n| n <= INACTIVITY_MINUTES_LOW) {
            all.push(Diagnosis::new(
                format!(
                    "the broker forgets a gateway that is offline for {minutes} minutes, and then stores its resent \
                     events twice"
                ),
                "set brokerDeduplicationProducerInactivityTimeoutMinutes=43200 (30 days) in broker.conf",
            ));
        }
        if let Some(producers) = self.producers_max.filter(|&n| n <= PRODUCERS_LOW) {
            all.push(Diagnosis::new(
                format!(
                    "the broker remembers {producers} producers per topic; with more gateways than that it stores \
                     repeated events twice"
                ),
                "set brokerDeduplicationMaxNumberOfProducers=30000 in broker.conf",
            ));
        }
        if let Some(seconds) = self.ttl_seconds.filter(|&n| n > 0) {
            all.push(Diagnosis::new(
                format!("the broker drops unconsumed events after {seconds} s"),
                "set ttlDurationDefaultInSeconds=0",
            ));
        }
        if let Some(minutes) = self.subscription_minutes.filter(|&n| n > 0) {
            all.push(Diagnosis::new(
                format!(
                    "the broker deletes the server's subscription and its backlog if no server process runs for \
                     {minutes} minutes"
                ),
                "set subscriptionExpirationTimeMinutes=0",
            ));
        }
        if self.evicts_backlog {
            all.push(Diagnosis::new(
                "the broker drops the oldest events of a backlog over its limit",
                "set backlogQuotaDefaultRetentionPolicy=producer_request_hold",
            ));
        }
        all
    }
}
