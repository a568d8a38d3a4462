//! Restores the broker from its journal at startup.

use std::sync::Arc;

use crate::ingest::mqtt::event_forwarder::EventForwarder;
use crate::ingest::mqtt::session_store::SessionStore;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_decode::payload::sparkplug;
use tidegate_identity::Authenticator;
use tidegate_mqtt::broker::{Broker, Source};
use tidegate_mqtt::limits::limits;
use tidegate_storage::journal::{JournalMetricsFamily, OpenError, Settings};
use tidegate_storage::outbox::RecoveredIds;

use super::SharedBroker;

/// Name of the session journal's directory within `gateway.data_dir`.
const DIR: &str = "mqtt";

impl SharedBroker {
    /// Opens or creates the journal under `config.gateway.data_dir` and restores the broker from it, with blocking I/O.
    ///
    /// `authenticator` decides whether the owners of restored wills and retained messages may still publish them.
    pub fn open(
        config: &EdgeConfig,
        clock: &Clock,
        metrics: &JournalMetricsFamily,
        authenticator: &Authenticator,
    ) -> Result<Self, OpenError> {
        let settings = Settings {
            durable: config.outbox.durability == Durability::Disk,
            total_bytes_max: config.mqtt.disk_bytes_max(),
            commit_wait: config.outbox.commit_wait,
            ..Settings::default()
        };
        let mut broker = Broker::new(limits(config), random::bits(), Arc::new(authenticator.clone()));
        let dir = config.gateway.data_dir.join(DIR);
        let session_store =
            SessionStore::open(&dir, settings, metrics.of(DIR), clock, |record| broker.restore(record))?;
        Ok(Self::new(broker, session_store, authenticator.clone()))
    }

    /// Checks which unacknowledged QoS 2 messages from the previous run are already in the outbox. Must be called
    /// before clients can connect.
    pub fn resolve(&self, forwarder: &EventForwarder, outbox: &RecoveredIds) {
        let is_stored = |client: &str, name| {
            let named = forwarder.event_source_and_id(client, name);
            named.is_some_and(|(source, id)| outbox.has(&source, &id))
        };
        self.with_broker(|broker, _| broker.resolve_intents(is_stored));
    }

    /// Applies the limits of `config` that can change while clients are connected. Existing state that exceeds a
    /// lowered limit is kept.
    pub fn set(&self, config: &EdgeConfig) {
        let limits = limits(config);
        self.lock().broker.set_limits(limits);
    }

    /// Publishes the state of the Sparkplug primary host `id`, if there is one.
    pub fn set_sparkplug_host(&self, id: Option<&str>, is_online: bool, clock: &Clock) {
        for message in id.into_iter().flat_map(|id| sparkplug::host_state(id, is_online, clock.unix_ms())) {
            self.publish_nowait(Source::Gateway, message);
        }
    }
}
