//! Handles events from the control link: connection changes, inbox messages and device commands.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use crate::blocking::run_blocking;
use tidegate_config::edge::Uplink;
use tidegate_config::{Changes, LocalConfig};
use tidegate_downlink::agent::expiry_now;
use tidegate_downlink::agent::inbox::{InboxOutcome, InboxRequest};
use tidegate_downlink::agent::store::{self, ConfigStore};
use tidegate_downlink::link::LinkEvent;
use tidegate_downlink::trial::{AssignmentNumber, Input, OfferedConfig};
use tidegate_fleet::artifact::{DesiredState, Sha256Digest};
use tidegate_pulsar::wire::Address;

/// Reason code reported to the cloud when a control message cannot be written to disk. The write is retried.
const NOT_STORED: &str = "not-stored";

const NOT_OPEN: &str = "the store for pushed configuration is not open";

/// Retry delay for a control message that could not be written to disk. A full disk regains space as events are
/// delivered to Pulsar.
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct PendingInboxMessage {
    /// Version of the connection settings when the message was read. Used to ignore messages from an old connection.
    pub generation: u64,
    pub address: Address,
    /// The raw message, not yet verified.
    pub bytes: Bytes,
}

impl<G: Reconfigurable> ConfigAgent<G> {
    pub(super) async fn handle_link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Connected { generation } if generation == self.connection.generation => {
                self.connection.up = true;
                self.reporter.link_up();
                self.notify_if_connected().await;
            }
            LinkEvent::Disconnected { generation, why } if generation == self.connection.generation => {
                (self.connection.up, self.connection.notified, self.connection.seen) =
                    (false, false, AssignmentNumber::default());
                self.reporter.link_down();
                self.handle(Input::Disconnected { generation, detail: why }).await;
            }
            // Ignore events from link settings that are no longer in use.
            LinkEvent::Connected { .. } | LinkEvent::Disconnected { .. } => {}
            LinkEvent::Inbox { generation, at: address, bytes } => {
                self.handle_inbox_message(PendingInboxMessage { generation, address, bytes }).await
            }
            LinkEvent::Empty { generation, at } => self.verify_address(generation, at, None).await,
            LinkEvent::Command { bytes, ack } => {
                // Without keys no command can be verified, so it stays in Pulsar until keys are configured.
                if self.inbox.is_open()
                    && let Err(e) = self.commands.try_send((bytes, ack))
                {
                    tracing::warn!(reason = %e, "cannot queue a device command; it stays in Pulsar and will be redelivered");
                }
            }
            LinkEvent::Unreadable { reason, detail, .. } => self.reject(detail.clone().as_bytes(), reason, detail),
        }
    }

    /// Reports a working Pulsar connection to the configuration state machine.
    ///
    /// During a test, or if a pushed configuration sets the Pulsar addresses, the cluster must also hold this gateway's
    /// assignment. Otherwise the gateway could never receive another one.
    pub(super) async fn notify_if_connected(&mut self) {
        let generation = self.connection.generation;
        if !self.connection.up || self.connection.notified {
            return;
        }
        match self.required_assignment() {
            Some(number) if self.connection.seen < number => {
                let detail =
                    format!("connected, but this gateway's inbox on that cluster does not contain assignment {number}");
                self.handle(Input::Disconnected { generation, detail }).await;
            }
            _ => {
                self.connection.notified = true;
                let input = match self.running.trial.is_some() && self.fallback_search.is_none() {
                    true => self.switch_uplink(generation).await,
                    false => Input::Connected { generation },
                };
                self.handle(input).await;
            }
        }
    }

    /// Switches event delivery to the new Pulsar settings. They must already be known to reach the right cluster.
    async fn switch_uplink(&mut self, generation: u64) -> Input {
        match self.edge.switch_uplink(self.allowlist()).await {
            Ok(()) => {
                if self.running.marks.is_none() {
                    self.start_proof().await;
                }
                Input::Connected { generation }
            }
            Err(detail) => Input::NotApplied { generation, detail },
        }
    }

    /// Verifies and handles a control message from the cloud. If its contents cannot be written to disk, the message is
    /// retried later.
    pub(super) async fn handle_inbox_message(&mut self, message: PendingInboxMessage) {
        self.pending_message = None;
        if self.reopen.is_some() {
            // Keep the message until the store has been opened.
            self.pending_message = Some((Instant::now() + RETRY_DELAY, message));
            return;
        }
        if !self.inbox.is_open() || self.store.is_none() {
            return;
        }
        let settled = self.machine.record().settled;
        let InboxOutcome { request, rejections } =
            self.inbox.read(&message.bytes, settled, Some(expiry_now(&self.clock)));
        self.rejected_message = matches!(request, InboxRequest::Nothing).then(|| message.clone());
        rejections.into_iter().for_each(|refusal| self.report_rejection(refusal.code(), refusal.to_string()));
        // Record the address first, so that a new trial starts with the link known to be up.
        self.verify_address(message.generation, message.address.clone(), request.number()).await;
        let stored = match request {
            InboxRequest::Try(offer) => {
                let number = offer.assignment.assignment_number();
                self.accept_assignment(*offer).await.map_err(|reason| format!("assignment {number}: {reason}"))
            }
            InboxRequest::ReportAgain(number) => {
                self.handle(Input::Offered(OfferedConfig { number, digest: None })).await;
                Ok(())
            }
            InboxRequest::Nothing => Ok(()),
        };
        if let Err(reason) = stored {
            self.retry_later(message, reason);
        }
    }

    /// Schedules a retry of a control message that could not be written to disk, and reports the temporary failure to
    /// the cloud once.
    fn retry_later(&mut self, message: PendingInboxMessage, reason: String) {
        self.reject(&message.bytes, NOT_STORED, format!("{reason}; retrying every {RETRY_DELAY:?}"));
        self.pending_message = Some((Instant::now() + RETRY_DELAY, message));
    }

    /// Saves a verified configuration from the cloud and queues it for testing. Fails if it cannot be saved.
    async fn accept_assignment(&mut self, offer: DesiredState) -> Result<(), String> {
        let (digest, merged) = (offer.digest().map(Sha256Digest::bytes), offer.merge().map_err(|e| e.to_string()));
        let DesiredState { assignment, documents, accepted } = offer;
        let number = assignment.assignment_number();
        // Store the models before marking the assignment as accepted, so that it is offered again after a crash in
        // between.
        self.assign_models(number, assignment.models).await?;
        self.write_to_store("the assignment", move |store| store.save_accepted(&accepted)).await?;
        self.inbox.set_accepted(accepted);
        tracing::info!(%number, reason = assignment.reason, by = assignment.by, "received a new configuration assignment from the cloud");
        if let Some(digest) = digest {
            self.remember_version(digest, documents.iter().map(|document| document.version).max());
            let (local, now) = (self.local.clone(), self.edge.desired_config().uplink.clone());
            let check =
                move || merged.and_then(|text| validate_document::<G>(&local, text.as_bytes(), &now).map(|()| text));
            match run_blocking(check).await {
                Ok(text) => self.offered = Some((digest, text.into())),
                Err(detail) => {
                    self.handle(Input::Rejected { number, detail }).await;
                    return Ok(());
                }
            }
        }
        self.handle(Input::Offered(OfferedConfig { number, digest })).await;
        Ok(())
    }

    /// Runs `write` on a blocking thread and logs a failure. `what` names the data in the log message.
    pub(super) async fn write_to_store(
        &self,
        what: &str,
        write: impl FnOnce(&ConfigStore) -> std::io::Result<()> + Send + 'static,
    ) -> Result<(), String> {
        let Some(store) = self.store.clone() else {
            return Err(NOT_OPEN.to_owned());
        };
        let written = run_blocking(move || write(&store)).await;
        written.inspect_err(|reason| {
            tracing::error!(reason, "cannot store {what}, so it is not in effect yet; retrying in {RETRY_DELAY:?}");
        })
    }
}

/// Validates a pushed configuration before it is tested. It must be valid on top of the local one, need no restart, and
/// refer only to files that exist and that the local configuration allows.
fn validate_document<G: Reconfigurable>(local: &LocalConfig, text: &[u8], now: &Uplink) -> Result<(), String> {
    let overlaid = store::overlay(local, text).map_err(|e| e.to_string())?;
    let changes = Changes::between(local.config(), &overlaid.config);
    if !changes.needs_restart.is_empty() {
        let keys = changes.needs_restart.join("; ");
        return Err(format!("the document cannot go on trial, because these keys need a restart: {keys}"));
    }
    check_cluster_name(now, &overlaid.config.uplink)?;
    G::check(&overlaid.config)
}

/// Rejects a pushed configuration that renames the Pulsar cluster but keeps its addresses, because that would defeat
/// deduplication.
///
/// Pulsar deduplicates by producer name, which includes the cluster name. After a rename followed by `kill -9`,
/// in-flight events would arrive twice (seen in tests/fleet/hostile_configs). When moving between two clusters such
/// duplicates are unavoidable, and the cloud mode removes them.
fn check_cluster_name(now: &Uplink, new: &Uplink) -> Result<(), String> {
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
    fn renaming_uplink_cluster_is_rejected_if_its_address_stays_the_same() {
        let uplink = |pulsar: &str, cluster: &str| {
            let pulsar = vec![pulsar.to_owned()];
            Uplink { pulsar, cluster: cluster.to_owned(), ..EdgeConfig::default().uplink }
        };
        let now = uplink("pulsar://a:6650", "a");
        assert_eq!(check_cluster_name(&now, &uplink("pulsar://b:6650", "b")), Ok(()));
        assert_eq!(check_cluster_name(&now, &uplink("pulsar://b:6650", "a")), Ok(()));
        let refused = check_cluster_name(&now, &uplink("pulsar://a:6650", "b")).unwrap_err();
        assert!(refused.contains("arrive twice"), "{refused}");
    }
}
