//! Tests that a root key can permanently invalidate the assignment numbers signed with a stolen controller key.

use proptest::prelude::*;

use super::assignment::NUMBER_MAX;
use super::*;
use crate::assignment_number::AssignmentNumber;

/// The key that replaces the stolen one.
const NEXT: u8 = 13;

/// A gateway's persistent state besides its local configuration: the stored keyring and the accepted assignment.
struct TestGateway {
    keyring: Option<Envelope>,
    accepted: LastAccepted,
}

impl TestGateway {
    fn trust(&self) -> TrustStore {
        let own = trust();
        self.keyring.clone().map_or(own.clone(), |keyring| own.with_keyring(keyring).unwrap())
    }

    fn take(&mut self, message: &InboxMessage) -> Result<DesiredState, Rejection> {
        let trust = self.trust();
        let judged = verify_inbox_message(
            message.encode().as_bytes(),
            &VerifyContext { accepted: self.accepted, ..situation(&trust) },
        );
        if let Some(Ok((keyring, _))) = judged.keyring {
            self.keyring = Some(keyring);
        }
        let offer = judged.state?;
        // Simulates writing the state to disk and reading it back.
        self.accepted = serde_json::from_str(&serde_json::to_string(&offer.accepted).unwrap()).unwrap();
        Ok(offer)
    }
}

fn pushed(epoch: u64, number: u64, by: u8, keyring: Option<Envelope>) -> InboxMessage {
    let assignment = Assignment { epoch, ..assignment(number, None, 0) };
    InboxMessage { keyring, assignment: assignment.to_envelope().signed_by(&key(by)), documents: Vec::new() }
}

fn keyring(version: u64, epoch: u64, controller: u8, revoked: Option<u8>) -> Envelope {
    let ring = Keyring {
        version,
        epoch,
        issued_at: at(0),
        artifact_keys: vec![],
        controller_keys: vec![key(controller).public().clone()],
        revoked: revoked.iter().map(|n| key(*n).public().id()).collect(),
        release_keys: Vec::new(),
    };
    ring.to_envelope().signed_by(&key(ROOT))
}

/// Generates messages from an attacker who has the stolen key and every keyring ever issued.
fn stolen() -> impl Strategy<Value = (u64, u64, Option<u64>)> {
    let number = prop_oneof![1..9_u64, Just(NUMBER_MAX), 1..=NUMBER_MAX];
    let epoch = prop_oneof![4 => 0..6_u64, 1 => 0..=NUMBER_MAX];
    (epoch, number, prop::option::of(0..6_u64))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// Whatever a controller key signed, a newer keyring with a higher epoch and a new controller key makes that key's
    /// number 1 acceptable. Earlier epochs are then rejected, regardless of the signer, of attached old keyrings, and
    /// of whether the keyring file survives.
    #[test]
    fn keyring_with_higher_epoch_invalidates_assignments_of_earlier_epochs(
        before in 0..4_u64,
        raise in 1..4_u64,
        first in prop::collection::vec(stolen(), 0..8),
        later in prop::collection::vec((stolen(), any::<bool>(), any::<bool>()), 0..8),
    ) {
        // One keyring per epoch up to `before`, all issued before the theft was known.
        let old = |epoch: u64| keyring(1 + epoch, epoch, CONTROLLER, None);
        let old = |wanted: Option<u64>| wanted.map(|epoch| old(epoch.min(before)));
        let mut gateway = TestGateway { keyring: old(Some(before)), accepted: LastAccepted::default() };
        for (epoch, number, with) in first {
            let (trusted, taken) = (gateway.trust().epoch(), gateway.accepted.assignment_number());
            let got = gateway.take(&pushed(epoch, number, CONTROLLER, old(with)));
            // A controller key can choose the number but not the epoch.
            let right = epoch == trusted && AssignmentNumber::new(epoch, number) > taken;
            prop_assert_eq!(got.is_ok(), right, "{:?}", got);
        }

        let epoch = before + raise;
        let healed = keyring(100, epoch, NEXT, Some(CONTROLLER));
        let got = gateway.take(&pushed(epoch, 1, NEXT, Some(healed.clone())));
        prop_assert!(got.is_ok(), "{:?}", got);
        for ((old_epoch, number, with), is_lost, by_next) in later {
            if is_lost {
                gateway.keyring = None;
            }
            let by = if by_next { NEXT } else { CONTROLLER };
            let got = gateway.take(&pushed(old_epoch.min(epoch - 1), number, by, old(with)));
            prop_assert!(got.is_err(), "{:?}", got);
            prop_assert_eq!(gateway.accepted.assignment_number(), AssignmentNumber::new(epoch, 1));
        }
        let got = gateway.take(&pushed(epoch, 2, NEXT, Some(healed)));
        prop_assert!(got.is_ok(), "{:?}", got);
    }
}

#[test]
fn assignment_with_wrong_keyring_epoch_is_rejected_with_an_explanation() {
    let mut gateway = TestGateway { keyring: None, accepted: LastAccepted::default() };
    let ring = keyring(1, 1, CONTROLLER, None);
    let refused = |got: Result<DesiredState, Rejection>| got.map_err(|e| (e.code(), e.to_string())).unwrap_err();
    let (code, words) = refused(gateway.take(&pushed(1, 4, CONTROLLER, None)));
    assert_eq!(code, "epoch-unknown");
    assert!(
        words.contains("configuration 4 of epoch 1 requires a newer list of trusted keys")
            && words.contains("/v1/keyrings"),
        "{words}"
    );
    gateway.take(&pushed(1, 4, CONTROLLER, Some(ring))).unwrap();
    let (code, words) = refused(gateway.take(&pushed(0, 9, CONTROLLER, None)));
    assert!(
        code == "epoch-over"
            && words.contains("configuration 9 was issued with an outdated list of trusted keys (epoch 0,"),
        "{words}"
    );
    let (code, words) = refused(gateway.take(&pushed(1, 3, CONTROLLER, None)));
    assert!(
        code == "older" && words.contains("3 of epoch 1 is older than the accepted assignment 4 of epoch 1"),
        "{words}"
    );
    let lower = gateway.trust().with_keyring(keyring(2, 0, CONTROLLER, None)).unwrap_err();
    assert_eq!(lower.code(), "keyring-epoch");
    assert!(lower.to_string().contains("would lower the epoch from 1 to 0"), "{lower}");
}

#[test]
fn keyring_and_assignment_json_omit_the_epoch_field_when_zero() {
    let accepted: LastAccepted = serde_json::from_str(r#"{"number":7,"assignment":null}"#).unwrap();
    assert_eq!(accepted.assignment_number(), 7.into());
    let written = [
        serde_json::to_string(&accepted).unwrap(),
        String::from_utf8_lossy(assignment(7, None, 0).to_envelope().unverified_payload()).into_owned(),
        String::from_utf8_lossy(keyring(1, 0, NEXT, None).unverified_payload()).into_owned(),
    ];
    assert!(written.iter().all(|text| !text.contains("epoch")), "{written:?}");
    let too_high = keyring(2, NUMBER_MAX + 1, NEXT, None);
    assert!(trust().with_keyring(too_high).unwrap_err().to_string().contains("its epoch is"));
}
