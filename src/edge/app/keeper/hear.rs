//! Handles events from the control link: connection changes, inbox messages and device commands.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Keeper;
use super::gateway::Gateway;
use crate::downlink::keeper::inbox::{Asks, Reading};
use crate::downlink::keeper::store::{self, DOCUMENT};
use crate::downlink::keeper::trusted_now;
use crate::downlink::link::Heard;
use crate::downlink::trial::{Assigned, Input, Number};
use tidegate_config::edge::Uplink;
use tidegate_config::overlay::Pushed;
use tidegate_config::{Changes, OwnFile};
use tidegate_fleet::artefact::Offer;
use tidegate_pulsar::wire::Address;

/// Rejection reason for a message that could not be written to disk. The message is retried.
const NOT_STORED: &str = "not-stored";

/// Retry delay for an inbox message that could not be stored. A full disk regains space as the uplink delivers events.
const READ_AGAIN: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Letter {
    /// Generation of the link settings with which the message was read.
    pub generation: u64,
    pub at: Address,
    /// The raw message, not yet verified.
    pub bytes: Bytes,
}

impl<G: Gateway> Keeper<G> {
    pub(super) async fn hear(&mut self, heard: Heard) {
        match heard {
            Heard::Connected { generation } if generation == self.connection.generation => {
                self.connection.up = true;
                self.teller.up();
                self.consider_connection().await;
            }
            Heard::Disconnected { generation, why } if generation == self.connection.generation => {
                (self.connection.up, self.connection.told, self.connection.seen) = (false, false, Number::default());
                self.teller.down();
                self.feed(Input::Disconnected { generation, detail: why }).await;
            }
            // Ignore events from link settings that are no longer in use.
            Heard::Connected { .. } | Heard::Disconnected { .. } => {}
            Heard::Inbox { generation, at, bytes } => self.read(Letter { generation, at, bytes }).await,
            Heard::Empty { generation, at } => self.found(generation, at, None).await,
            Heard::Command { bytes, taken } => {
                // Without keys no command can be verified, so it stays in Pulsar until keys are configured.
                if self.inbox.is_open()
                    && let Err(e) = self.orders.try_send((bytes, taken))
                {
                    tracing::warn!(reason = %e, "cannot queue a device command; it stays in Pulsar and will be redelivered");
                }
            }
            Heard::Unfit { reason, detail, .. } => self.refuse(detail.clone().as_bytes(), reason, detail),
        }
    }

    /// Notifies the trial state machine that Pulsar is connected.
    ///
    /// During a trial, or if a document sets the Pulsar addresses, the cluster must also hold this gateway's
    /// assignment. Otherwise the gateway could never receive another one.
    pub(super) async fn consider_connection(&mut self) {
        let generation = self.connection.generation;
        if !self.connection.up || self.connection.told {
            return;
        }
        match self.needed() {
            Some(number) if self.connection.seen < number => {
                let detail =
                    format!("connected, but this gateway's inbox on that cluster does not contain assignment {number}");
                self.feed(Input::Disconnected { generation, detail }).await;
            }
            _ => {
                self.connection.told = true;
                let input = match self.running.trial.is_some() && self.looking.is_none() {
                    true => self.deliver(generation).await,
                    false => Input::Connected { generation },
                };
                self.feed(input).await;
            }
        }
    }

    /// Switches the uplink to the settings on trial, now that their cluster is known to hold the assignment.
    async fn deliver(&mut self, generation: u64) -> Input {
        match self.live.deliver(self.allowed()).await {
            Ok(()) => {
                if self.running.marks.is_none() {
                    self.prove_from_here().await;
                }
                Input::Connected { generation }
            }
            Err(detail) => Input::NotApplied { generation, detail },
        }
    }

    /// Verifies and handles an inbox message. If its contents cannot be stored, the message is retried later.
    pub(super) async fn read(&mut self, letter: Letter) {
        self.unread = None;
        if self.reopen.is_some() {
            // Keep the message until the store has been opened.
            self.unread = Some((Instant::now() + READ_AGAIN, letter));
            return;
        }
        if !self.inbox.is_open() || self.store.is_none() {
            return;
        }
        let settled = self.machine.record().settled;
        let Reading { keyring, asks, refused } = self.inbox.read(&letter.bytes, settled, trusted_now(&self.clock));
        if let Some((envelope, trust)) = keyring {
            let version = trust.keyring_version();
            if let Err(reason) = self.on_disk("the keyring", move |store| store.keep_keyring(&envelope)).await {
                // The rest of the message may depend on this keyring, so it must wait too.
                return self.read_later(letter, format!("keyring {version}: {reason}"));
            }
            tracing::info!(version, "switched to a newer keyring");
            self.publish_trust(trust.clone());
            self.inbox.believe(trust);
        }
        refused.into_iter().for_each(|refusal| self.tell_refused(refusal.code(), refusal.to_string()));
        // Record the address first, so that a new trial starts with the link known to be up.
        self.found(letter.generation, letter.at.clone(), asks.number()).await;
        let stored = match asks {
            Asks::Try(offer) => {
                let number = offer.assignment.at();
                self.offered(*offer).await.map_err(|reason| format!("assignment {number}: {reason}"))
            }
            Asks::Again(number) => {
                self.feed(Input::Offered(Assigned { number, digest: None })).await;
                Ok(())
            }
            Asks::Nothing => Ok(()),
        };
        if let Err(reason) = stored {
            self.read_later(letter, reason);
        }
    }

    /// Schedules a retry of a message that could not be stored. The cloud gets one report per message, which is not a
    /// final decision.
    fn read_later(&mut self, letter: Letter, reason: String) {
        self.refuse(&letter.bytes, NOT_STORED, format!("{reason}; retrying every {READ_AGAIN:?}"));
        self.unread = Some((Instant::now() + READ_AGAIN, letter));
    }

    /// Stores a new, verified assignment and offers it to the trial. Fails if the assignment cannot be stored.
    async fn offered(&mut self, offer: Offer) -> Result<(), String> {
        let Offer { assignment, document, accepted } = offer;
        let number = assignment.at();
        // Store the models before marking the assignment as accepted, so that it is offered again after a crash in
        // between.
        self.assign_models(number, assignment.models).await?;
        self.on_disk("the assignment", move |store| store.keep_accepted(&accepted)).await?;
        self.inbox.took(accepted);
        let digest = document.as_ref().map(|document| document.sha256.bytes());
        tracing::info!(%number, reason = assignment.reason, by = assignment.by, "received a new configuration assignment");
        if let (Some(document), Some(digest)) = (document, digest) {
            self.remember_version(digest, Some(document.version));
            let text = Bytes::from(document.text);
            let (own, checked, now) = (self.own.clone(), text.clone(), self.live.wanted().uplink.clone());
            let check = tokio::task::spawn_blocking(move || valid::<G>(&own, &checked, &now));
            let checked = check.await.unwrap_or_else(|e| Err(format!("cannot validate the document: {e}")));
            if let Err(detail) = checked {
                self.feed(Input::Rejected { number, detail }).await;
                return Ok(());
            }
            self.offered = Some((digest, text));
        }
        self.feed(Input::Offered(Assigned { number, digest })).await;
        Ok(())
    }

    /// Runs `write` on a blocking thread and logs a failure. `what` names the data in the log message.
    pub(super) async fn on_disk(
        &self,
        what: &str,
        write: impl FnOnce(&store::Store) -> std::io::Result<()> + Send + 'static,
    ) -> Result<(), String> {
        let Some(store) = self.store.clone() else { return Err("the store for pushed configuration is not open".to_owned()) };
        let written = tokio::task::spawn_blocking(move || write(&store)).await;
        let written = written.map_err(|e| e.to_string()).and_then(|written| written.map_err(|e| e.to_string()));
        written.inspect_err(|reason| {
            tracing::error!(reason, "cannot store {what}, so it is not in effect yet; retrying in {READ_AGAIN:?}");
        })
    }
}

/// Checks that a document can go on trial: it is valid on top of the local configuration, needs no restart, and the
/// files that it refers to exist.
fn valid<G: Gateway>(own: &OwnFile, text: &[u8], now: &Uplink) -> Result<(), String> {
    let text = std::str::from_utf8(text).map_err(|_| "the document is not valid UTF-8".to_owned())?;
    let overlaid = own.with(Pushed { name: DOCUMENT, text }).map_err(|errors| store::one_line(&errors.to_string()))?;
    let changes = Changes::between(own.alone(), &overlaid.config);
    if !changes.at_restart.is_empty() {
        let keys = changes.at_restart.join("; ");
        return Err(format!("the document cannot go on trial, because these keys need a restart: {keys}"));
    }
    renames_no_cluster(now, &overlaid.config.uplink)?;
    G::check(&overlaid.config)
}

/// Rejects a document that renames the cluster but keeps its addresses.
///
/// Pulsar deduplicates by producer name, which includes the cluster name. After a rename followed by `kill -9`,
/// in-flight events would arrive twice (seen in tests/hostile_configs). When moving between two clusters such
/// duplicates are unavoidable, and the cloud mode removes them.
fn renames_no_cluster(now: &Uplink, new: &Uplink) -> Result<(), String> {
    if now.cluster == new.cluster || now.pulsar != new.pulsar {
        return Ok(());
    }
    Err(format!(
        "uplink.cluster is {:?} instead of {:?} at the same addresses, so in-flight events would arrive twice; \
         remove the key, or set uplink.pulsar to the other cluster's addresses",
        new.cluster, now.cluster
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::EdgeConfig;

    #[test]
    fn a_cluster_has_another_name_at_another_address_only() {
        let uplink = |pulsar: &str, cluster: &str| {
            let pulsar = vec![pulsar.to_owned()];
            Uplink { pulsar, cluster: cluster.to_owned(), ..EdgeConfig::default().uplink }
        };
        let now = uplink("pulsar://a:6650", "a");
        assert_eq!(renames_no_cluster(&now, &uplink("pulsar://b:6650", "b")), Ok(()));
        assert_eq!(renames_no_cluster(&now, &uplink("pulsar://b:6650", "a")), Ok(()));
        let refused = renames_no_cluster(&now, &uplink("pulsar://a:6650", "b")).unwrap_err();
        assert!(refused.contains("arrive twice"), "{refused}");
    }
}
