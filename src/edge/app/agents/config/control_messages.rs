//! The config agent's reactions to the control link: to its connection, to the messages in the inbox, and to requests.

use super::ConfigAgent;
use super::document_check::{self, DocumentError};
use super::gateway::Reconfigurable;
use super::inbox_reader::{RETRY_DELAY, ReceivedMessage};
use super::parts::{self, PartWriter};
use super::reporter::ReportKind;
use super::requests::RequestContext;
use super::storage::WriteError;
use tidegate_common::sys::blocking::run_blocking;
use tidegate_downlink::agent::expiry_now;
use tidegate_downlink::agent::inbox::{InboxOutcome, InboxRequest};
use tidegate_downlink::agent::store::PendingModels;
use tidegate_downlink::link::LinkEvent;
use tidegate_downlink::trial::{AssignmentNumber, ConfigSource, Input, OfferedConfig};
use tidegate_fleet::artifact::{Action, DesiredState, GatewayRequest, ModelAssignment, Rejection, Sha256Digest};
use tidegate_fleet::parts::{Part, Set};
use tidegate_fleet::report::MODELS_NOT_STORED;
use tidegate_pulsar::wire::Address;
use tidegate_uplink::AddressAllowlist;

/// The reason code for a message that cannot be written to disk. The write is retried.
const NOT_STORED: &str = "not-stored";

impl<G: Reconfigurable> ConfigAgent<G> {
    pub(super) async fn handle_link_event(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Connected { generation } if generation == self.control.generation() => {
                self.control.note_connected();
                self.local.membership().control_link_connected();
                self.reporter.link_up();
                // These precede the heartbeat, from which a restored cloud concludes that it has heard the gateway.
                self.models.resend_all();
                self.report_models();
                self.confirm_connection().await;
            }
            LinkEvent::Disconnected { generation, why: detail, inbox } if generation == self.control.generation() => {
                self.control.note_disconnected(inbox);
                self.reporter.link_down();
                self.handle(Input::Disconnected { generation, detail }).await;
            }
            // These come from settings that are no longer in use.
            LinkEvent::Connected { .. } | LinkEvent::Disconnected { .. } => {}
            LinkEvent::Inbox { generation, at: address, bytes } => {
                self.handle_inbox_message(ReceivedMessage { generation, address, bytes }).await;
            }
            LinkEvent::Empty { generation, at: address } => self.verify_address(generation, address, None).await,
            LinkEvent::Command { bytes, ack } => {
                // Without keys no command can be verified, so it stays in Pulsar until keys are configured.
                if self.reader.is_open() {
                    self.commands.push(bytes, ack);
                }
            }
            LinkEvent::Unreadable { reason, detail, .. } => self.reject(detail.as_bytes(), reason, &detail),
        }
    }

    /// Tells the trial that the link works, once it is connected and has read the required assignment.
    async fn confirm_connection(&mut self) {
        if !self.control.needs_confirmation() {
            return;
        }
        let generation = self.control.generation();
        if let Some(number) = self.required_assignment()
            && !self.control.has_seen(number)
        {
            let detail =
                format!("connected, but this gateway's inbox on that cluster does not contain assignment {number}");
            self.handle(Input::Disconnected { generation, detail }).await;
            return;
        }
        self.control.confirm();
        let input = if self.running.is_on_trial() && self.fallback.is_none() {
            self.switch_uplink(generation).await
        } else {
            Input::Connected { generation }
        };
        self.handle(input).await;
    }

    /// Returns the assignment that identifies the right cluster, or `None` if every cluster will do.
    ///
    /// A cluster without it could never bring the gateway another assignment.
    fn required_assignment(&self) -> Option<AssignmentNumber> {
        let record = self.trial.record();
        if self.fallback.is_some() {
            return Some(record.settled);
        }
        if self.running.is_on_trial() {
            return self.running.trial;
        }
        match self.allowlist() {
            AddressAllowlist::Only(_) => Some(record.committed.number),
            AddressAllowlist::All => None,
        }
    }

    /// Switches the uplink to the settings on trial. They must be known to reach the right cluster.
    async fn switch_uplink(&mut self, generation: u64) -> Input {
        let allowed = self.allowlist();
        if let Err(error) = self.edge.switch_uplink(allowed).await {
            return Input::NotApplied { generation, detail: error.to_string() };
        }
        if !self.running.proof.has_receipt_marks() {
            self.mark_receipts().await;
        }
        Input::Connected { generation }
    }

    /// Allows events to go to `address` if the required assignment was read there. Otherwise tries the next address.
    ///
    /// `found` is the number of the authentic assignment at that address, if there is one.
    async fn verify_address(&mut self, generation: u64, address: Address, found: Option<AssignmentNumber>) {
        if !self.control.has_settings_of(generation) {
            return;
        }
        if self.models.follow_inbox(&address, self.control.settings()) {
            self.update_model_link();
        }
        let required = self.required_assignment();
        let Some(number) = found.filter(|number| *number >= required.unwrap_or_default()) else {
            let was_verified = self.fallback.is_none() && self.addresses.contains(&address);
            if required.is_some() && !was_verified {
                tracing::debug!(
                    %address,
                    "the required assignment is not in the inbox at this address; trying the next address"
                );
                self.control.link().try_next_address();
            }
            return;
        };
        self.control.note_assignment(number);
        if let Some(search) = &mut self.fallback {
            search.verified_addresses.push(address);
            self.confirm_connection().await;
            return;
        }
        let is_new = self.addresses.insert(address);
        self.confirm_connection().await;
        let has_switched_uplink = !self.running.is_on_trial() || self.control.is_confirmed();
        if is_new && has_switched_uplink {
            let allowed = self.allowlist();
            if let Err(error) = self.edge.set_allowlist(allowed).await {
                tracing::error!(
                    reason = error.to_string(),
                    "cannot update the list of broker addresses that events may be sent to"
                );
            }
            self.save_verified_addresses().await;
        }
    }

    pub(super) async fn handle_postponed_message(&mut self) {
        if let Some(message) = self.reader.take_postponed() {
            self.handle_inbox_message(message).await;
        }
    }

    /// Verifies a message from the inbox, and acts on it. Postpones it if its content cannot be stored.
    async fn handle_inbox_message(&mut self, message: ReceivedMessage) {
        // The new message supersedes a postponed one.
        self.reader.take_postponed();
        if self.storage.reopen_at().is_some() {
            self.reader.postpone(message);
            return;
        }
        if self.storage.is_ignored() {
            let detail = "the gateway runs with --ignore-pushed; restart it without that option";
            self.reject(&message.bytes, "ignored", detail);
        }
        if !self.reader.is_open() || !self.storage.is_open() {
            return;
        }
        let InboxOutcome { request, rejections } = self.read_inbox_message(&message).await;
        for rejection in rejections {
            self.report_rejection(rejection.code(), &rejection.to_string());
        }
        // Record the address first, so that a new trial starts with the link known to be up.
        self.verify_address(message.generation, message.address.clone(), request.number()).await;
        match request {
            InboxRequest::Try(offer) => {
                let number = offer.assignment.assignment_number();
                if let Err(error) = self.accept_assignment(*offer).await {
                    let detail = format!("assignment {number}: {error}; retrying every {RETRY_DELAY:?}");
                    self.reject(&message.bytes, NOT_STORED, &detail);
                    self.reader.postpone(message);
                }
            }
            InboxRequest::ReportAgain(number) => {
                self.handle(Input::Offered(OfferedConfig { number, digest: None })).await;
            }
            InboxRequest::Nothing => {}
        }
    }

    /// Verifies a message. If it seems to have expired, the server's time gets the last word.
    async fn read_inbox_message(&mut self, message: &ReceivedMessage) -> InboxOutcome {
        let settled = self.trial.record().settled;
        let outcome = self.reader.read(message, settled, expiry_now(&self.clock));
        let expired_at = outcome.rejections.iter().find_map(|rejection| match rejection {
            Rejection::Expired { expires_at, .. } => Some(*expires_at),
            _ => None,
        });
        let Some(expired_at) = expired_at else { return outcome };
        self.local.membership().confirm_time().await;
        let now = expiry_now(&self.clock);
        if now < expired_at { self.reader.read(message, settled, now) } else { outcome }
    }

    /// Saves a verified assignment, and offers its document to the trial.
    async fn accept_assignment(&mut self, offer: DesiredState) -> Result<(), WriteError> {
        let digest = offer.digest().map(Sha256Digest::bytes);
        let merged = offer.merge();
        let DesiredState { assignment, documents, accepted } = offer;
        let number = assignment.assignment_number();
        // Store the models first. After a crash between the two writes, the assignment is then offered again.
        self.assign_models(number, assignment.models).await?;
        self.storage.write("the assignment", move |store| store.save_accepted(&accepted)).await?;
        self.reader.set_accepted(accepted);
        tracing::info!(
            %number,
            reason = assignment.reason,
            by = assignment.by,
            "received a new configuration assignment from the server"
        );
        if let Some(digest) = digest {
            if let Some(version) = documents.iter().map(|document| document.version).max() {
                self.trial.remember_version(digest, version);
            }
            let local = self.local.current().clone();
            let running_uplink = self.edge.desired_config().uplink.clone();
            let committed = self.trial.record().committed.source;
            let is_committed = matches!(committed, ConfigSource::Slot { digest: known, .. } if known == digest);
            let check = move || -> Result<String, DocumentError<G::Error>> {
                let text = merged.map_err(DocumentError::Layers)?;
                document_check::check::<G>(&local, &text, &running_uplink, is_committed)?;
                Ok(text)
            };
            match run_blocking(check).await {
                Ok(text) => self.trial.set_offered_document(digest, text.into()),
                Err(error) => {
                    self.handle(Input::Rejected { number, detail: error.to_string() }).await;
                    return Ok(());
                }
            }
        }
        self.handle(Input::Offered(OfferedConfig { number, digest })).await;
        Ok(())
    }

    /// Passes assigned models to the model agent, or else saves them for a retry.
    ///
    /// A retry does not hold up the assignment's document, which may be the change that frees disk space.
    async fn assign_models(
        &mut self,
        number: AssignmentNumber,
        models: Vec<ModelAssignment>,
    ) -> Result<(), WriteError> {
        let Err(error) = self.models.assign(number, &models).await else { return Ok(()) };
        let pending = PendingModels { at: number, models };
        self.storage.write("the list of assigned models", move |store| store.save_pending_models(&pending)).await?;
        let detail = format!("assignment {number}: {error}; retrying its models every minute");
        self.report_rejection(MODELS_NOT_STORED, &detail);
        Ok(())
    }

    /// Retries the models that [`Self::assign_models`] has saved.
    pub(super) async fn assign_pending_models(&mut self) {
        let Some(store) = self.storage.store() else { return };
        let Some(pending) = store.pending_models() else { return };
        match self.models.retry_assign(&pending).await {
            Ok(()) => {
                if let Err(reason) = store.remove_pending_models() {
                    tracing::debug!(%reason, "cannot remove the list of pending models; they will be assigned again");
                }
            }
            // These are repeated every minute while the failure lasts.
            Err(rejections) => {
                for rejection in rejections {
                    self.reporter.send(self.report_header().with(rejection), ReportKind::Transient);
                }
            }
        }
    }

    pub(super) async fn handle_request(&mut self, request: GatewayRequest) {
        if let Action::Set(set) = request.action {
            self.handle_set(set).await;
            return;
        }
        let context = RequestContext {
            edge: &self.edge,
            local: &self.local,
            store: self.storage.store(),
            source: self.running.source,
            header: self.report_header(),
        };
        self.requests.handle(request, context).await;
    }

    async fn handle_set(&mut self, set: Set) {
        let stamps = parts::stamps(&self.edge, self.device_configs.current().as_deref());
        if !set.applies_to(&stamps, self.reader.trust().epoch()) {
            tracing::debug!(part = %set.part, "ignored a part that is meant for another stamp or a later epoch");
            self.reporter.request_full_heartbeat();
            return;
        }
        let writer = PartWriter {
            alerts: self.edge.alerts(),
            configs: &self.device_configs,
            authenticator: self.edge.authenticator(),
            trust: self.reader.trust(),
            gateway: &self.local.config().gateway.id,
        };
        let applied = writer.apply(&set).await;
        match applied {
            Ok(()) if matches!(set.part, Part::DeviceList(_)) => self.reporter.request_full_heartbeat(),
            // The others take effect in the background, and then ask for their heartbeat.
            Ok(()) => {}
            Err(error) => {
                let identity = format!("{} {:?}", set.part, set.stamp.digest);
                self.reject(identity.as_bytes(), "part", &format!("{}: {error}", set.part));
            }
        }
    }

    /// Reports that the message in `bytes` is rejected, unless it was already reported for this reason.
    pub(super) fn reject(&mut self, bytes: &[u8], reason: &'static str, detail: &str) {
        if self.reader.should_report(bytes, reason) {
            self.report_rejection(reason, detail);
        }
    }

    fn report_rejection(&mut self, reason: &'static str, detail: &str) {
        self.reporter.send_rejection(&self.report_header(), reason, detail);
    }
}
