//! Status and Prometheus metrics of the bridges.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use serde::Serialize;

use super::error::BridgeError;
use crate::losses::{self, LossKind};
use tidegate_common::sys::clock::Clock;

/// Status of one bridge, as shown on the status page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BridgeStatus {
    pub connected: bool,
    /// Time at which `connected` last changed, in Unix milliseconds by the local clock.
    pub since_ms: i64,
    /// Most recent error message. It goes a minute after the bridge has recovered.
    pub last_error: Option<String>,
    /// Time of the most recent error, in Unix milliseconds.
    pub last_error_ms: Option<i64>,
    /// Number of messages received since startup, excluding recognized redeliveries.
    pub messages: u64,
    /// Number of received messages not yet acknowledged to the remote broker.
    pub unacknowledged: u64,
    /// Number of messages that were permanently rejected.
    pub refused: u64,
    /// Reason why received messages currently cannot be stored, if any.
    pub waiting: Option<String>,
    /// A non-fatal problem that needs the operator's attention.
    pub warning: Option<String>,
    /// Whether the last attempt to connect has failed because of the login, or of a certificate.
    #[serde(skip)]
    pub refuses_table: bool,
    /// The topics and the broker, for people. `None` while the bridge has no topics.
    #[serde(skip)]
    pub subscription: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct BridgeStatuses(Arc<Mutex<BTreeMap<String, BridgeStatus>>>);

impl BridgeStatuses {
    /// Applies `change` to the status of `bridge`, creating the entry if necessary.
    pub fn update<T>(&self, bridge: &str, change: impl FnOnce(&mut BridgeStatus) -> T) -> T {
        let mut all = self.0.lock();
        change(all.entry(bridge.to_owned()).or_default())
    }

    pub fn remove(&self, bridge: &str) {
        self.0.lock().remove(bridge);
    }

    pub fn snapshot(&self) -> BTreeMap<String, BridgeStatus> {
        self.0.lock().clone()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct BridgeLabels {
    bridge: String,
}

impl From<&str> for BridgeLabels {
    fn from(bridge: &str) -> Self {
        Self { bridge: bridge.to_owned() }
    }
}

tidegate_common::metrics! {
    pub struct BridgeMetrics of BridgeLabels in AllBridgeMetrics {
        pub repeated: Counter = "bridge_repeated", "Redelivered messages that were recognized as duplicates";
        pub looped: Counter = "bridge_looped", "Messages dropped because they looped back to this gateway";
        refused: Counter = "bridge_refused", "Messages permanently rejected by the bridge";
        dropped: Counter = "bridge_dropped", "QoS 0 messages dropped while the outbox could not store events";
        remote_dropped: Counter = "bridge_remote_dropped",
            "Messages that the remote broker dropped or deferred to the next connection";
        pub connects: Counter = "bridge_connects", "Successful connections to the remote broker";
        sessions_lost: Counter = "bridge_sessions_lost",
            "Reconnects at which the remote broker had lost the bridge's session";
        connected: Gauge = "bridge_connected", "Whether the bridge is connected";
    }
}

impl AllBridgeMetrics {
    /// Removes the gauge of a deleted bridge, so that it does not trigger alerts as disconnected.
    pub fn remove(&self, bridge: &str) {
        self.connected.remove(&bridge.into());
    }
}

/// Updates the status, metrics and log for one bridge.
#[derive(Clone)]
pub struct BridgeReporter {
    name: String,
    bridges: BridgeStatuses,
    clock: Clock,
    pub metrics: BridgeMetrics,
}

impl BridgeReporter {
    pub fn new(name: &str, bridges: BridgeStatuses, clock: Clock, metrics: &AllBridgeMetrics) -> Self {
        let now = clock.unix_ms();
        bridges.update(name, |b| b.since_ms = now);
        Self { name: name.to_owned(), bridges, clock, metrics: metrics.of(name) }
    }

    pub fn connected(&self, connected: bool) {
        self.metrics.connected.set(i64::from(connected));
        let now = self.clock.unix_ms();
        self.bridges.update(&self.name, |b| {
            if b.connected != connected {
                b.connected = connected;
                b.since_ms = now;
            }
        });
    }

    /// Records a connection error. Consecutive identical errors are logged as a warning only once.
    pub fn failed(&self, error: &BridgeError) {
        let text = error.to_string();
        self.bridges.update(&self.name, |b| b.refuses_table = error.is_refusal());
        if self.error(&text) {
            tracing::warn!(
                bridge = self.name,
                class = error.class(),
                "bridge connection failed and will be retried: \
                 {text}"
            );
        } else {
            tracing::debug!(bridge = self.name, class = error.class(), "{text}");
        }
    }

    fn error(&self, text: &str) -> bool {
        let now = self.clock.unix_ms();
        self.bridges.update(&self.name, |b| {
            b.last_error_ms = Some(now);
            let new = b.last_error.as_deref() != Some(text);
            if new {
                b.last_error = Some(text.to_owned());
            }
            new
        })
    }

    pub fn received(&self) {
        self.bridges.update(&self.name, |b| b.messages += 1);
    }

    /// Warns that an identical message keeps arriving on `topic`.
    pub fn warn_loop(&self, topic: &str) {
        tracing::warn!(
            bridge = self.name,
            topic,
            "an identical message arrives more than ten times per second and might be looping between brokers; check \
             bridge.local and bridge.version"
        );
    }

    pub fn unacknowledged(&self, n: usize) {
        self.bridges.update(&self.name, |b| b.unacknowledged = n as u64);
    }

    /// Records that a message on `topic` was permanently rejected. The message is acknowledged and dropped.
    pub fn rejected(&self, topic: &str, why: &str) {
        self.metrics.refused.inc();
        losses::record(LossKind::BridgeRefused, &self.name, 1);
        self.bridges.update(&self.name, |b| b.refused += 1);
        if self.error(&format!("rejected a bridged message: {why}")) {
            tracing::warn!(bridge = self.name, topic, "rejected a bridged message: {why}");
        }
    }

    /// Counts QoS 0 messages that the outbox could not store.
    pub fn dropped(&self, messages: u64) {
        self.metrics.dropped.inc_by(messages);
        losses::record(LossKind::BridgeDropped, &self.name, messages);
    }

    pub fn session_lost(&self, url: &str) {
        self.metrics.sessions_lost.inc();
        losses::record(LossKind::BridgeSessionsLost, &self.name, 1);
        tracing::warn!(
            bridge = self.name,
            "the MQTT broker {url} lost the bridge's session, so messages published in the meantime were missed; \
             enable persistence on that broker and keep the client ID unchanged"
        );
    }

    /// Counts and logs messages that the remote broker dropped because its queue overflowed.
    pub fn remote_dropped(&self, messages: u32) {
        self.metrics.remote_dropped.inc_by(u64::from(messages));
        losses::record(LossKind::BridgeRemoteDropped, &self.name, u64::from(messages));
        let text = "the remote broker dropped messages because a slow or interrupted network overflowed its queue \
             (mosquitto: max_queued_messages); see tidegate_bridge_remote_dropped_total";
        if self.error(text) {
            tracing::warn!(bridge = self.name, messages, "{text}");
        }
    }

    /// Records why messages currently cannot be stored, or `None` once they can be stored again.
    pub fn waiting(&self, why: Option<&str>) {
        let changed = self.bridges.update(&self.name, |b| {
            let changed = b.waiting.is_some() != why.is_some();
            b.waiting = why.map(str::to_owned);
            changed
        });
        match why {
            Some(why) if changed => {
                tracing::warn!(
                    bridge = self.name,
                    "cannot store bridged messages, so the remote broker has to queue them: {why}"
                );
            }
            None if changed => tracing::info!(bridge = self.name, "the bridge can store messages again"),
            _ => {}
        }
    }

    /// Returns whether the last attempt to store messages failed.
    pub fn is_waiting(&self) -> bool {
        self.bridges.update(&self.name, |b| b.waiting.is_some())
    }

    /// Sets or clears the warning in the bridge's status, and logs it.
    pub fn warning(&self, warning: Option<String>) {
        if let Some(warning) = &warning {
            tracing::warn!(bridge = self.name, "{warning}");
        }
        self.bridges.update(&self.name, |b| b.warning = warning);
    }
}
