//! Writes the keys of gateways that were set up by hand to the keys topic, so that they survive restarts and apply to
//! every process.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::membership::record::Change;
use super::{AppendError, Control, KEYS, REPORTS};

/// Interval at which the leader writes the public keys of new gateways to Pulsar.
const TICK: Duration = Duration::from_secs(1);

/// Delay before retrying a failed write of gateway keys to the keys topic.
const PAUSE: Duration = Duration::from_secs(5);

/// Pins the first public key that each gateway uses (trust on first use) while this process is the leader, until `stop`
/// is canceled.
pub async fn run(control: Control, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let pinned = stop.run_until_cancelled(control.pin()).await;
        let wait = match pinned {
            Some(Err(reason)) => {
                tracing::warn!(%reason, "cannot store the public keys used to verify gateway reports; retrying");
                PAUSE
            }
            _ => TICK,
        };
        stop.run_until_cancelled(tokio::time::sleep(wait)).await;
    }
}

impl Control {
    /// Writes the next batch of newly seen gateway keys to the keys topic. Writing a key twice is harmless, because a
    /// gateway's first entry wins.
    async fn pin(&self) -> Result<(), AppendError> {
        let nodes = {
            let shared = self.lock();
            // Until the reports are read, a key may be from before a mark.
            if !(shared.is_leader && shared.topics[KEYS].is_read && shared.progress(REPORTS).is_read) {
                return Ok(());
            }
            shared.state.keys.to_pin(&shared.state.members)
        };
        if nodes.is_empty() { Ok(()) } else { self.record("", Change::Pinned(nodes)).await.map(drop) }
    }
}
