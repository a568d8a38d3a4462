//! Restores the broker from its journal at startup.

use std::sync::Arc;

use crate::ingest::identity::Gate;
use crate::ingest::mqtt::shelf::Shelf;
use crate::ingest::mqtt::upstream::Upstream;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_mqtt::broker::Broker;
use tidegate_mqtt::limits::limits;
use tidegate_storage::journal::{Meters, OpenError, Settings};
use tidegate_storage::outbox::Recalled;

use super::Hub;

/// Name of the session journal's directory within `node.data_dir`.
const DIR: &str = "mqtt";

impl Hub {
    /// Opens or creates the journal under `config.node.data_dir` and restores the broker from it, with blocking I/O.
    ///
    /// `gate` decides whether the owners of restored wills and retained messages may still publish them.
    pub fn open(config: &EdgeConfig, clock: &Clock, meters: &Meters, gate: &Gate) -> Result<Self, OpenError> {
        let settings = Settings {
            durable: config.outbox.durability == Durability::Disk,
            total_bytes_max: config.mqtt.disk_bytes_max(),
            ..Settings::default()
        };
        let mut broker = Broker::new(limits(config), random::bits(), Arc::new(gate.clone()));
        let dir = config.node.data_dir.join(DIR);
        let shelf = Shelf::open(&dir, settings, meters.of(DIR), clock, |record| broker.restore(record))?;
        Ok(Self::new(broker, shelf, gate.clone()))
    }

    /// Checks which unacknowledged QoS 2 messages from the previous run are already in the outbox. Must be called
    /// before clients can connect.
    pub fn resolve(&self, upstream: &Upstream, outbox: &Recalled) {
        let is_stored = |client: &str, name| {
            let named = upstream.named(client, name);
            named.is_some_and(|(source, id)| outbox.has(&source, &id))
        };
        self.own(|broker, _| broker.resolve(is_stored));
    }
}

impl Hub {
    /// Applies the limits of `config` that can change while clients are connected. What already exceeds a smaller limit is kept.
    pub fn set(&self, config: &EdgeConfig) {
        self.set_limits(limits(config));
    }
}
