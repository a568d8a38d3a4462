//! Tests key rotation with random keyring histories against a set-based reference model.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// Root keys in the local configuration. Key 20 is not a root.
const ROOTS: [u8; 2] = [1, 11];
/// Keys that keyrings add and remove. In the local configuration, 2 is an artifact key and 3 is a controller key.
const KEYS: [u8; 6] = [1, 2, 3, 4, 5, 6];

#[derive(Clone, Debug)]
struct KeyringSpec {
    version: u64,
    epoch: u64,
    root: u8,
    artifact: BTreeSet<u8>,
    controller: BTreeSet<u8>,
    revoked: BTreeSet<u8>,
}

impl KeyringSpec {
    fn envelope(&self) -> Envelope {
        let public = |keys: &BTreeSet<u8>| keys.iter().map(|n| key(*n).public().clone()).collect();
        let keyring = Keyring {
            version: self.version,
            epoch: self.epoch,
            issued_at: at(0),
            artifact_keys: public(&self.artifact),
            controller_keys: public(&self.controller),
            revoked: self.revoked.iter().map(|n| key(*n).public().id()).collect(),
            release_keys: Vec::new(),
        };
        keyring.to_envelope().signed_by(&key(self.root))
    }
}

fn ring() -> impl Strategy<Value = KeyringSpec> {
    let some = || prop::collection::btree_set(prop::sample::select(KEYS.to_vec()), 0..3);
    let root = prop_oneof![4 => Just(ROOTS[0]), 4 => Just(ROOTS[1]), 1 => Just(20), 1 => Just(ARTIFACT)];
    let revoked = prop::collection::btree_set(prop::sample::select(vec![1, 2, 3, 4, 5, 6, 11]), 0..3);
    (1_u64..6, 0_u64..3, root, some(), some(), revoked).prop_map(
        |(version, epoch, root, artifact, controller, revoked)| KeyringSpec {
            version,
            epoch,
            root,
            artifact,
            controller,
            revoked,
        },
    )
}

/// Reference model of the trusted keys.
struct Model {
    revoked_here: BTreeSet<u8>,
    ring: Option<KeyringSpec>,
}

impl Model {
    fn is_revoked(&self, n: u8) -> bool {
        self.revoked_here.contains(&n) || self.ring.as_ref().is_some_and(|ring| ring.revoked.contains(&n))
    }

    fn may_sign(&self, n: u8, kind: PayloadKind) -> bool {
        let added =
            |keys: fn(&KeyringSpec) -> &BTreeSet<u8>| self.ring.as_ref().is_some_and(|ring| keys(ring).contains(&n));
        let listed = match kind {
            PayloadKind::Keyring | PayloadKind::TrustBundle => ROOTS.contains(&n),
            PayloadKind::Config | PayloadKind::DeviceList => n == ARTIFACT || added(|ring| &ring.artifact),
            PayloadKind::Assignment | PayloadKind::Command | PayloadKind::Request => {
                n == CONTROLLER || added(|ring| &ring.controller)
            }
        };
        listed && !self.is_revoked(n)
    }

    fn takes(&self, ring: &KeyringSpec) -> bool {
        self.may_sign(ring.root, PayloadKind::Keyring)
            && !ring.revoked.contains(&ring.root)
            && self.ring.as_ref().is_none_or(|before| ring.version > before.version && ring.epoch >= before.epoch)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn keyring_rotation_matches_reference_model(
        history in prop::collection::vec(ring(), 1..6),
        revoked_here in prop::collection::btree_set(prop::sample::select(vec![2_u8, 4, 11]), 0..2),
        asked in prop::sample::select(KEYS.to_vec()),
    ) {
        let revoked = revoked_here.iter().map(|n| key(*n).public().id().to_string()).collect();
        let own = Downlink { root_keys: vec![text(ROOTS[0]), text(ROOTS[1])], revoked, ..downlink() };
        let mut trust = TrustStore::new(&own).unwrap();
        let mut model = Model { revoked_here, ring: None };
        for ring in history {
            let takes = model.takes(&ring);
            match trust.with_keyring(ring.envelope()) {
                Ok(newer) if takes => {
                    trust = newer;
                    model.ring = Some(ring.clone());
                    // Applying the same keyring again changes nothing.
                    prop_assert_eq!(trust.with_keyring(ring.envelope()), Ok(trust.clone()));
                }
                // The keyring is identical to the current one.
                Ok(same) => prop_assert_eq!(&same, &trust),
                Err(refusal) => prop_assert!(!takes, "{:?} {}", ring, refusal),
            }
            prop_assert_eq!(trust.keyring_version(), model.ring.as_ref().map_or(0, |ring| ring.version));
            prop_assert_eq!(trust.epoch(), model.ring.as_ref().map_or(0, |ring| ring.epoch));
            for kind in PayloadKind::ALL {
                let envelope = Envelope::new(kind, vec![]).signed_by(&key(asked));
                let got = trust.verify(envelope, kind);
                prop_assert_eq!(got.is_ok(), model.may_sign(asked, kind), "{} {:?}", asked, got);
            }
        }
        // After a restart, the local configuration and the stored keyring yield the same trust.
        if let Some(ring) = model.ring {
            prop_assert_eq!(TrustStore::new(&own).unwrap().with_keyring(ring.envelope()), Ok(trust));
        }
    }
}

fn keyring(version: u64) -> Keyring {
    Keyring {
        version,
        epoch: 0,
        issued_at: at(0),
        artifact_keys: vec![],
        controller_keys: vec![],
        revoked: vec![],
        release_keys: Vec::new(),
    }
}

/// A keyring that replaces a stolen controller key takes effect immediately, even if it arrives with an assignment
/// signed by that key.
#[test]
fn keyring_is_applied_before_the_assignment_it_accompanies() {
    let trust = trust();
    let ring = Keyring {
        controller_keys: vec![key(13).public().clone()],
        revoked: vec![key(CONTROLLER).public().id()],
        ..keyring(1)
    };
    let ring = ring.to_envelope().signed_by(&key(ROOT));
    let stolen = InboxMessage { keyring: Some(ring.clone()), ..message(4) };
    let judged = verify_inbox_message(stolen.encode().as_bytes(), &situation(&trust));
    assert_eq!(judged.state.unwrap_err().code(), "revoked-key");
    let (kept, newer) = judged.keyring.unwrap().unwrap();
    assert_eq!(kept, ring);
    let replaced = assignment(4, Some(&document(4)), 4).to_envelope().signed_by(&key(13));
    let replaced = InboxMessage { keyring: Some(ring), assignment: replaced, ..message(4) };
    assert!(super::judged(&replaced, &situation(&trust)).is_ok());
    // An older keyring in a message is ignored.
    let older = keyring(1).to_envelope().signed_by(&key(ROOT));
    let newest = newer.with_keyring(Keyring { version: 2, ..keyring(2) }.to_envelope().signed_by(&key(ROOT))).unwrap();
    let judged = verify_inbox_message(
        InboxMessage { keyring: Some(older), ..message(4) }.encode().as_bytes(),
        &situation(&newest),
    );
    assert!(judged.keyring.is_none() && judged.state.is_ok(), "{judged:?}");
    // An invalid keyring is reported, and the rest of the message is checked without it.
    let wrong = keyring(9).to_envelope().signed_by(&key(STRANGER));
    let judged = verify_inbox_message(
        InboxMessage { keyring: Some(wrong), ..message(4) }.encode().as_bytes(),
        &situation(&trust),
    );
    assert_eq!(judged.keyring.unwrap().unwrap_err().code(), "unknown-key");
    assert!(judged.state.is_ok());
}

#[test]
fn keyring_of_an_unreleased_build_still_revokes_its_keys() {
    let revoked = key(4).public().id();
    let ring = Keyring { revoked: vec![revoked], ..keyring(1) };
    let payload = serde_json::to_string(&ring).unwrap().replace("artifact_keys", "artefact_keys");
    let envelope = Envelope::new(PayloadKind::Keyring, payload.into_bytes()).signed_by(&key(ROOT));
    assert!(trust().with_keyring(envelope).unwrap().is_revoked(revoked));
}

#[test]
fn keyring_with_an_unknown_field_is_rejected() {
    let payload = serde_json::to_string(&keyring(1)).unwrap().replace("artifact_keys", "other_keys");
    let envelope = Envelope::new(PayloadKind::Keyring, payload.into_bytes()).signed_by(&key(ROOT));
    assert!(matches!(trust().with_keyring(envelope), Err(Rejection::Malformed { .. })));
}

#[test]
fn keyring_rejects_oversized_lists_and_revoking_its_own_signer() {
    let refused =
        |ring: Keyring| trust().with_keyring(ring.to_envelope().signed_by(&key(ROOT))).unwrap_err().to_string();
    let many = Keyring { artifact_keys: vec![key(4).public().clone(); keyring::KEYS_MAX + 1], ..keyring(1) };
    assert!(refused(many).contains("artifact_keys list has 65 entries, the limit is 64"));
    assert!(refused(keyring(0)).contains("version is 0"));
    let own = Keyring { revoked: vec![key(ROOT).public().id()], ..keyring(1) };
    assert!(refused(own).contains("revokes the key that signed it"));
    let same = trust().with_keyring(keyring(1).to_envelope().signed_by(&key(ROOT))).unwrap();
    let other = Keyring { revoked: vec![key(4).public().id()], ..keyring(1) };
    assert_eq!(
        same.with_keyring(other.to_envelope().signed_by(&key(ROOT))),
        Err(Rejection::KeyringReused { version: 1 })
    );
    // Revoking the root in the local configuration also invalidates the stored keyring that it signed.
    let revoking = Downlink { revoked: vec![key(ROOT).public().id().to_string()], ..downlink() };
    let stored = keyring(1).to_envelope().signed_by(&key(ROOT));
    assert_eq!(TrustStore::new(&revoking).unwrap().with_keyring(stored).unwrap_err().code(), "revoked-key");
}
