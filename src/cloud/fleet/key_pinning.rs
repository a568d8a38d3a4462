//! Writes each gateway's pinned key to the keys topic, so that pins survive restarts and apply to every process.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::keys::Event;
use super::operator_requests::RequestError;
use super::rollout::NodeId;
use super::{AppendError, BY, Control, KEYS, RELEASE_MARK, REPORTS};
use crate::topics::{OutgoingMessage, WriteError};
use tidegate_common::sys::random;

/// Interval at which the leader writes the public keys of new gateways to Pulsar.
///
/// It is normally long enough to read each write back before the next one starts.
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
    async fn pin(&self) -> Result<(), WriteError> {
        let nodes = {
            let shared = self.lock();
            // Until the reports are read, a key may be from before a release.
            if !(shared.is_leader && shared.topics[KEYS].is_read && shared.topics[REPORTS].is_read) {
                return Ok(());
            }
            shared.state.keys.to_pin()
        };
        if nodes.is_empty() {
            return Ok(());
        }
        self.write_key("pinned", "", &Event::Pinned { at_ms: self.now_ms(), nodes }).await
    }

    /// Removes the pinned public key of `node`, so that the gateway can register a new key.
    ///
    /// Returns once Pulsar has stored the change. It takes effect shortly afterward.
    pub(crate) async fn release(&self, node: &str, by: &str, is_removal: bool) -> Result<(), RequestError> {
        // The mark comes first, because it has no effect without its release.
        let mark = random::hex16();
        let properties = vec![(RELEASE_MARK, mark.clone())];
        let message = OutgoingMessage { key: node.to_owned(), properties, payload: "{}".into() };
        self.0.release_marks.write(message).await.map_err(AppendError::from)?;
        let nodes = vec![NodeId::from(node)];
        let event = Event::Released { at_ms: self.now_ms(), by: by.to_owned(), nodes, mark, is_removal };
        self.write_key("released", by, &event).await.map_err(|e| AppendError::from(e).into())
    }

    async fn write_key(&self, key: &str, by: &str, event: &Event) -> Result<(), WriteError> {
        // Serializing strings, numbers and lists cannot fail.
        let payload = serde_json::to_vec(event).unwrap_or_default().into();
        self.0.keys.write(OutgoingMessage { key: key.to_owned(), properties: vec![(BY, by.to_owned())], payload }).await
    }
}
