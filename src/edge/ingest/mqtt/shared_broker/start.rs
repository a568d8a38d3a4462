//! Restores the broker from its journal at startup.

use std::sync::Arc;

use crate::mqtt::session_store::SessionStore;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Durability;
use tidegate_identity::Authenticator;
use tidegate_mqtt::broker::Broker;
use tidegate_mqtt::limits::limits;
use tidegate_storage::journal::{JournalMetricsFamily, OpenError, Settings};

/// Name of the session journal's directory within `gateway.data_dir`.
const DIR: &str = "mqtt";

/// Opens or creates the journal, and replays it into a new broker. Blocks on disk I/O.
pub(super) fn restore(
    config: &EdgeConfig,
    clock: &Clock,
    metrics: &JournalMetricsFamily,
    authenticator: &Authenticator,
) -> Result<(Broker, SessionStore), OpenError> {
    let settings = Settings {
        durable: config.outbox.durability == Durability::Disk,
        total_bytes_max: config.mqtt.disk_bytes_max(),
        commit_wait: config.outbox.commit_wait,
        ..Settings::default()
    };
    let mut broker = Broker::new(limits(config), random::bits(), Arc::new(authenticator.clone()));
    let dir = config.gateway.data_dir.join(DIR);
    let session_store = SessionStore::open(&dir, settings, metrics.of(DIR), clock, |record| broker.restore(record))?;
    Ok((broker, session_store))
}
