//! Verifies the messages in the gateway's inbox with the trusted keys, and keeps those that need a second reading.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use tidegate_common::event::Timestamp;
use tidegate_downlink::agent::Inbox;
use tidegate_downlink::agent::inbox::{InboxOutcome, InboxRequest};
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::artifact::{LastAccepted, TrustStore};
use tidegate_pulsar::wire::Address;

/// Delay before a message is read again that could not be stored. A full disk regains space as events are delivered.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A message from the inbox, not yet verified.
#[derive(Clone)]
pub(super) struct ReceivedMessage {
    /// The generation of the link's settings with which it was read.
    pub generation: u64,
    pub address: Address,
    pub bytes: Bytes,
}

pub(super) struct InboxReader {
    inbox: Inbox,
    /// Shares the trusted keys with the tasks that verify device commands and models.
    shared_trust: watch::Sender<Arc<TrustStore>>,
    postponed: Option<PostponedMessage>,
    /// The newest message, if it was rejected. The next trust bundle may make it valid.
    rejected: Option<ReceivedMessage>,
}

struct PostponedMessage {
    message: ReceivedMessage,
    until: Instant,
}

impl InboxReader {
    pub fn new(inbox: Inbox, shared_trust: watch::Sender<Arc<TrustStore>>) -> Self {
        Self { inbox, shared_trust, postponed: None, rejected: None }
    }

    /// Continues with the inbox from a store that has become usable.
    pub fn restore(&mut self, mut inbox: Inbox) {
        // A trust bundle may have arrived that the local configuration does not have yet.
        inbox.set_trust(self.trust().clone());
        self.inbox = inbox;
    }

    pub fn inbox(&self) -> &Inbox {
        &self.inbox
    }

    /// Returns whether the gateway has keys to verify a message with.
    pub fn is_open(&self) -> bool {
        self.inbox.is_open()
    }

    pub fn trust(&self) -> &TrustStore {
        self.inbox.trust()
    }

    /// Replaces the trusted keys, and has a rejected message read again at once.
    pub fn set_trust(&mut self, trust: TrustStore) {
        tracing::info!(bundle = trust.bundle_version(), epoch = trust.epoch(), "applied the trusted signing keys");
        self.inbox.set_trust(trust.clone());
        self.shared_trust.send_replace(Arc::new(trust));
        if let Some(message) = self.rejected.take() {
            self.postponed.get_or_insert(PostponedMessage { message, until: Instant::now() });
        }
    }

    /// Verifies `message`. `settled` is the number of the last assignment whose trial has ended.
    pub fn read(&mut self, message: &ReceivedMessage, settled: AssignmentNumber, now: Timestamp) -> InboxOutcome {
        let outcome = self.inbox.read(&message.bytes, settled, Some(now));
        let is_rejected = matches!(outcome.request, InboxRequest::Nothing);
        self.rejected = is_rejected.then(|| message.clone());
        outcome
    }

    pub fn set_accepted(&mut self, accepted: LastAccepted) {
        self.inbox.set_accepted(accepted);
    }

    /// Returns `false` if the same message was already reported for this reason.
    pub fn should_report(&mut self, bytes: &[u8], reason: &'static str) -> bool {
        self.inbox.should_report(bytes, reason)
    }

    /// Keeps `message` for another attempt after [`RETRY_DELAY`].
    pub fn postpone(&mut self, message: ReceivedMessage) {
        self.postponed = Some(PostponedMessage { message, until: Instant::now() + RETRY_DELAY });
    }

    pub fn postponed_until(&self) -> Option<Instant> {
        self.postponed.as_ref().map(|postponed| postponed.until)
    }

    pub fn take_postponed(&mut self) -> Option<ReceivedMessage> {
        self.postponed.take().map(|postponed| postponed.message)
    }
}
