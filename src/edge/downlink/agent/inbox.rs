//! Verifies inbox messages against the trusted keys and the last accepted assignment. `[pure]`

use std::collections::VecDeque;

use strum::VariantArray as _;

use tidegate_common::event::time::Timestamp;
use tidegate_fleet::artifact::{
    DesiredState, KeyId, LastAccepted, Rejection, Role, Sha256Digest, TrustStore, VerifyContext, verify_inbox_message,
};
use tidegate_fleet::assignment_number::AssignmentNumber;

/// Number of rejections remembered, so that a message redelivered on every connection is reported only once.
const REPORTED_MAX: usize = 16;

/// Verifies signed control messages from the cloud. Holds the trusted keys, and remembers the last accepted message to
/// detect replays.
#[derive(Debug)]
pub struct Inbox {
    gateway: String,
    trust: TrustStore,
    accepted: LastAccepted,
    reported: VecDeque<(Sha256Digest, &'static str)>,
}

/// The result of verifying a control message from the cloud. To apply it, the caller saves it to disk, then calls
/// [`Inbox::set_accepted`].
#[derive(Debug)]
pub struct InboxOutcome {
    pub request: InboxRequest,
    /// Rejections that have not been reported yet.
    pub rejections: Vec<Rejection>,
}

/// What the gateway must do in response to a control message from the cloud.
#[derive(Debug)]
pub enum InboxRequest {
    /// Apply and test this newly assigned configuration.
    Try(Box<DesiredState>),
    /// The message is a duplicate, so the gateway only resends its earlier response.
    ReportAgain(AssignmentNumber),
    /// The message contains no valid new configuration, so there is nothing to do.
    Nothing,
}

impl InboxRequest {
    /// Returns the sequence number that the cloud gave the message, or `None` if the message was rejected.
    pub fn number(&self) -> Option<AssignmentNumber> {
        match self {
            Self::Try(offer) => Some(offer.assignment.assignment_number()),
            Self::ReportAgain(number) => Some(*number),
            Self::Nothing => None,
        }
    }
}

impl Inbox {
    pub fn new(gateway: &str, trust: TrustStore, accepted: LastAccepted) -> Self {
        Self { gateway: gateway.to_owned(), trust, accepted, reported: VecDeque::new() }
    }

    /// Returns whether any signing key is trusted. Without one, the gateway does not read control messages from the
    /// cloud.
    pub fn is_open(&self) -> bool {
        Role::VARIANTS.iter().any(|&role| self.trust.keys(role).next().is_some())
    }

    pub fn trust(&self) -> &TrustStore {
        &self.trust
    }

    /// Returns the sequence number of the last configuration message accepted from the cloud.
    pub fn accepted(&self) -> AssignmentNumber {
        self.accepted.assignment_number()
    }

    /// Returns the IDs of the trusted keys by role, for the status page.
    pub fn keys(&self) -> Vec<(Role, Vec<KeyId>)> {
        let ids = |role| self.trust.keys(role).map(|key| key.id()).filter(|id| !self.trust.is_revoked(*id)).collect();
        Role::VARIANTS.iter().map(|&role| (role, ids(role))).collect()
    }

    /// Verifies the signature, sequence number and expiry of a control message from the cloud, and decides what to do
    /// with it.
    ///
    /// `settled` is the highest sequence number known to the trial state machine. A message that was accepted with a
    /// higher number was interrupted by a restart, and is processed again.
    pub fn read(&mut self, bytes: &[u8], settled: AssignmentNumber, now: Option<Timestamp>) -> InboxOutcome {
        let last = self.accepted;
        let accepted = if last.assignment_number() > settled {
            LastAccepted::new(last.assignment_number().previous(), None)
        } else {
            last
        };
        let context = VerifyContext { gateway: &self.gateway, trust: &self.trust, accepted, now };
        let state = verify_inbox_message(bytes, &context);
        let mut rejections = Vec::new();
        // An assignment that was accepted before it expired is not rejected when it is redelivered later.
        let state = match state {
            Err(Rejection::Expired { what, expires_at, now }) => {
                let without_expiry = VerifyContext { now: None, ..context };
                match verify_inbox_message(bytes, &without_expiry) {
                    Err(replayed @ Rejection::Replayed { .. }) => Err(replayed),
                    _ => Err(Rejection::Expired { what, expires_at, now }),
                }
            }
            state => state,
        };
        let request = match state {
            Ok(offer) if offer.accepted.assignment_number() == last.assignment_number() && offer.accepted != last => {
                rejections.push(Rejection::NumberReused { number: last.assignment_number() });
                InboxRequest::Nothing
            }
            Ok(offer) => InboxRequest::Try(Box::new(offer)),
            Err(Rejection::Replayed { number }) => InboxRequest::ReportAgain(number),
            Err(Rejection::NumberReused { number }) if number < last.assignment_number() => {
                rejections.push(Rejection::Older { number, accepted: last.assignment_number() });
                InboxRequest::Nothing
            }
            Err(refusal) => {
                rejections.push(refusal);
                InboxRequest::Nothing
            }
        };
        rejections.retain(|refusal| refusal.should_report() && self.should_report(bytes, refusal.code()));
        InboxOutcome { request, rejections }
    }

    /// Returns whether to report a rejected message to the cloud. This is `true` only the first time that the same
    /// message is rejected for the same reason.
    pub fn should_report(&mut self, bytes: &[u8], code: &'static str) -> bool {
        let entry = (Sha256Digest::of(bytes), code);
        if self.reported.contains(&entry) {
            return false;
        }
        if self.reported.len() >= REPORTED_MAX {
            self.reported.pop_front();
        }
        self.reported.push_back(entry);
        true
    }

    /// Replaces the trusted signing keys. Call this only after their trust bundle has been written to disk.
    pub fn set_trust(&mut self, trust: TrustStore) {
        self.trust = trust;
    }

    /// Remembers the last accepted control message, so that replays are detected. Call this only after it has been
    /// written to disk.
    pub fn set_accepted(&mut self, accepted: LastAccepted) {
        self.accepted = accepted;
    }
}

/// Rebuilds the replay protection state after its file was lost. Control messages with a sequence number below
/// `settled` count as replays; all others are accepted.
pub fn accepted_after_loss(settled: AssignmentNumber) -> LastAccepted {
    LastAccepted::new(settled.previous(), None)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use tidegate_fleet::artifact::{Assignment, InboxMessage, PayloadKind, SecretKey};

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed(&[n; 32]).unwrap()
    }

    fn inbox(accepted: LastAccepted) -> Inbox {
        Inbox::new("press-7", TrustStore::of_controller(key(1).public()), accepted)
    }

    fn message(number: u64, reason: &str, by: u8) -> Vec<u8> {
        let assignment = Assignment {
            gateway: "press-7".to_owned(),
            epoch: 0,
            number,
            issued_at: Timestamp::from_unix_ms(0),
            expires_at: None,
            documents: Vec::new(),
            models: Vec::new(),
            reason: reason.to_owned(),
            by: String::new(),
            labels: Default::default(),
        };
        let assignment = assignment.to_envelope().signed_by(&key(by));
        InboxMessage { assignment, documents: Vec::new() }.encode().into_bytes()
    }

    fn codes(reading: &InboxOutcome) -> Vec<&'static str> {
        reading.rejections.iter().map(Rejection::code).collect()
    }

    #[test]
    fn accepted_but_untried_assignment_is_offered_again_after_restart() {
        let mut first = inbox(LastAccepted::default());
        let bytes = message(5, "", 1);
        let InboxRequest::Try(offer) = first.read(&bytes, 0.into(), None).request else { panic!("not offered") };
        // Power fails after the assignment is accepted but before the trial records it.
        let mut inbox = inbox(offer.accepted);
        assert_matches!(inbox.read(&bytes, 4.into(), None).request, InboxRequest::Try(again) if again == offer);
        // A different assignment with the same number is rejected.
        let reading = inbox.read(&message(5, "another", 1), 4.into(), None);
        assert_matches!(reading.request, InboxRequest::Nothing);
        assert_eq!(codes(&reading), ["number-reused"]);
        assert_eq!(codes(&inbox.read(&message(4, "", 1), 4.into(), None)), ["older"]);
        // After its trial, the assignment is recognized as a repeat.
        assert_matches!(
            inbox.read(&bytes, 5.into(), None).request,
            InboxRequest::ReportAgain(AssignmentNumber { epoch: 0, n: 5 })
        );
        assert_eq!(codes(&inbox.read(&bytes, 5.into(), None)), [""; 0]);
    }

    #[test]
    fn repeatedly_read_untrusted_assignment_is_reported_only_once() {
        let mut inbox = inbox(LastAccepted::default());
        let stranger = message(5, "", 9);
        assert_eq!(codes(&inbox.read(&stranger, 0.into(), None)), ["unknown-key"]);
        assert_eq!(codes(&inbox.read(&stranger, 0.into(), None)), [""; 0]);
        assert_eq!(codes(&inbox.read(&message(6, "", 9), 0.into(), None)), ["unknown-key"]);
        for n in 0..100 {
            inbox.read(&message(n + 10, "", 9), 0.into(), None);
        }
        assert!(inbox.reported.len() <= REPORTED_MAX);
        assert_eq!(codes(&inbox.read(&stranger, 0.into(), None)), ["unknown-key"]);
    }

    #[test]
    fn gateway_that_lost_its_state_accepts_last_assignment_but_rejects_older_ones() {
        let mut inbox = inbox(accepted_after_loss(5.into()));
        assert_matches!(inbox.read(&message(5, "", 1), 5.into(), None).request, InboxRequest::Try(_));
        assert_eq!(inbox.read(&message(4, "", 1), 5.into(), None).request.number(), None);
        assert_eq!(accepted_after_loss(0.into()), LastAccepted::default());
    }

    #[test]
    fn gateway_with_no_trusted_keys_does_not_read_its_inbox() {
        let inbox = Inbox::new("press-7", TrustStore::default(), LastAccepted::default());
        assert!(!inbox.is_open());
        assert!(self::inbox(LastAccepted::default()).is_open());
        assert_eq!(Role::of(PayloadKind::Assignment), Role::Controller);
    }
}
