//! Tests that a root key can permanently invalidate the assignment numbers signed with a stolen controller key.

use proptest::prelude::*;

use super::assignment::NUMBER_MAX;
use super::*;
use crate::assignment_number::AssignmentNumber;

/// The key that replaces the stolen one.
const NEXT: u8 = 13;

/// A gateway's persistent state: its trust bundle and the accepted assignment.
struct TestGateway {
    bundle: TrustBundle,
    accepted: LastAccepted,
}

impl TestGateway {
    fn new() -> Self {
        Self { bundle: TrustBundle::example(), accepted: LastAccepted::default() }
    }

    /// Offers the bundle, and then an assignment that `by` has signed.
    fn take(&mut self, epoch: u64, number: u64, by: u8, bundle: Option<Envelope>) -> Result<DesiredState, Rejection> {
        self.bundle = self.bundle.follow(&Vec::from_iter(bundle).into()).bundle;
        let assignment = Assignment { epoch, ..assignment(number, None, 0) }.to_envelope().signed_by(&key(by));
        let trust = TrustStore::of_bundle(&self.bundle);
        let context = VerifyContext { accepted: self.accepted, ..situation(&trust) };
        let offer = judged(&InboxMessage { assignment, documents: Vec::new() }, &context)?;
        // Simulates writing the state to disk and reading it back.
        self.accepted = serde_json::from_str(&serde_json::to_string(&offer.accepted).unwrap()).unwrap();
        Ok(offer)
    }
}

fn bundle(version: u64, epoch: u64, controller: u8) -> Envelope {
    let controller_keys = vec![key(controller).public().clone()];
    TrustBundle { version, epoch, controller_keys, ..TrustBundle::example() }.to_envelope().signed_by(&key(ROOT))
}

/// Generates messages from an attacker who has the stolen key and every bundle ever issued.
fn stolen() -> impl Strategy<Value = (u64, u64, Option<u64>)> {
    let number = prop_oneof![1..9_u64, Just(NUMBER_MAX), 1..=NUMBER_MAX];
    let epoch = prop_oneof![4 => 0..6_u64, 1 => 0..=NUMBER_MAX];
    (epoch, number, prop::option::of(0..6_u64))
}

proptest! {
    #![proptest_config(tidegate_common::cases!(150))]

    /// Whatever a controller key signed, a newer bundle with a higher epoch and a new controller key makes that key's
    /// number 1 acceptable. Earlier epochs are then rejected, regardless of the signer, of attached old bundles, and
    /// of whether the gateway joins again with an old bundle.
    #[test]
    fn bundle_with_higher_epoch_invalidates_assignments_of_earlier_epochs(
        before in 0..4_u64,
        raise in 1..4_u64,
        first in prop::collection::vec(stolen(), 0..8),
        later in prop::collection::vec((stolen(), any::<bool>(), any::<bool>()), 0..8),
    ) {
        // One bundle per epoch up to `before`, all issued before the theft was known.
        let old = |epoch: u64| bundle(2 + epoch, epoch, CONTROLLER);
        let old = |wanted: Option<u64>| wanted.map(|epoch| old(epoch.min(before)));
        let mut gateway = TestGateway::new();
        gateway.bundle = gateway.bundle.successor(&old(Some(before)).unwrap()).unwrap();
        for (epoch, number, with) in first {
            let (trusted, taken) = (gateway.bundle.epoch, gateway.accepted.assignment_number());
            let got = gateway.take(epoch, number, CONTROLLER, old(with));
            // A controller key can choose the number but not the epoch.
            let right = epoch == trusted && AssignmentNumber::new(epoch, number) > taken;
            prop_assert_eq!(got.is_ok(), right, "{:?}", got);
        }

        let epoch = before + raise;
        let healed = bundle(100, epoch, NEXT);
        let got = gateway.take(epoch, 1, NEXT, Some(healed.clone()));
        prop_assert!(got.is_ok(), "{:?}", got);
        for ((old_epoch, number, with), is_lost, by_next) in later {
            if is_lost {
                gateway.bundle = TrustBundle::example();
            }
            let by = if by_next { NEXT } else { CONTROLLER };
            let got = gateway.take(old_epoch.min(epoch - 1), number, by, old(with));
            prop_assert!(got.is_err(), "{:?}", got);
            prop_assert_eq!(gateway.accepted.assignment_number(), AssignmentNumber::new(epoch, 1));
        }
        let got = gateway.take(epoch, 2, NEXT, Some(healed));
        prop_assert!(got.is_ok(), "{:?}", got);
    }
}

#[test]
fn assignment_with_wrong_epoch_is_rejected_with_an_explanation() {
    let mut gateway = TestGateway::new();
    let raised = bundle(2, 1, CONTROLLER);
    let refused = |got: Result<DesiredState, Rejection>| got.map_err(|e| (e.code(), e.to_string())).unwrap_err();
    let (code, words) = refused(gateway.take(1, 4, CONTROLLER, None));
    assert_eq!(code, "epoch-unknown");
    assert!(words.contains("assignment 4 of epoch 1 is from a later epoch"), "{words}");
    gateway.take(1, 4, CONTROLLER, Some(raised)).unwrap();
    let (code, words) = refused(gateway.take(0, 9, CONTROLLER, None));
    assert!(code == "epoch-over" && words.contains("assignment 9 is from an earlier epoch"), "{words}");
    let (code, words) = refused(gateway.take(1, 3, CONTROLLER, None));
    assert!(
        code == "older" && words.contains("3 of epoch 1 is older than the accepted assignment 4 of epoch 1"),
        "{words}"
    );
    let lower = gateway.bundle.successor(&bundle(3, 0, CONTROLLER)).unwrap_err();
    assert_eq!(lower.code(), "bundle-older");
}

#[test]
fn device_list_starts_again_in_a_new_epoch_and_cannot_claim_a_later_one() {
    let trust = TrustStore::of_bundle(&TrustBundle { version: 5, epoch: 5, ..TrustBundle::example() });
    let verify = |list: &DeviceList| DeviceList::verify(list.to_envelope().signed_by(&key(2)), &trust);
    let used_up = DeviceList { version: NUMBER_MAX, ..DeviceList::empty(device_list::ListOwner::Group("a".into())) };
    let next = verify(&used_up.clone().next(5)).unwrap();
    assert!(next.number() > used_up.number());
    assert_eq!(verify(&next.next(6)).unwrap_err().code(), "epoch-unknown");
}

#[test]
fn bundle_and_assignment_json_omit_the_epoch_field_when_zero() {
    let accepted: LastAccepted = serde_json::from_str(r#"{"number":7,"assignment":null}"#).unwrap();
    assert_eq!(accepted.assignment_number(), 7.into());
    let written = [
        serde_json::to_string(&accepted).unwrap(),
        String::from_utf8_lossy(assignment(7, None, 0).to_envelope().unverified_payload()).into_owned(),
        String::from_utf8_lossy(bundle(1, 0, NEXT).unverified_payload()).into_owned(),
    ];
    assert!(written.iter().all(|text| !text.contains("epoch")), "{written:?}");
    let too_high = bundle(2, NUMBER_MAX + 1, NEXT);
    assert!(TrustBundle::example().successor(&too_high).unwrap_err().to_string().contains("its epoch is"));
}
