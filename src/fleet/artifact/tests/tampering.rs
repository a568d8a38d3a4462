//! Tests that a modified message is either rejected or decodes to the same content.

use proptest::prelude::*;
use strum::VariantArray as _;

use super::*;

/// Returns an encoded message, and the expected result.
fn whole() -> (Vec<u8>, TrustStore, DesiredState) {
    let (trust, bytes) = (trust(), message(4).encode().into_bytes());
    let offer = verify_inbox_message(&bytes, &situation(&trust)).unwrap();
    (bytes, trust, offer)
}

/// Asserts that the state is rejected or unchanged, and returns whether it was accepted.
fn unharmed(bytes: &[u8], trust: &TrustStore, offer: &DesiredState) -> bool {
    let judged = verify_inbox_message(bytes, &situation(trust));
    if let Ok(state) = &judged {
        assert_eq!(state, offer);
    }
    judged.is_ok()
}

#[test]
fn flipped_byte_in_trust_bundle_is_rejected_or_harmless() {
    let (first, second) = (TrustBundle::example(), TrustBundle { version: 2, ..TrustBundle::example() });
    let mut bytes = second.to_envelope().signed_by(&key(ROOT)).encode().into_bytes();
    for i in 0..bytes.len() {
        bytes[i] ^= 1 << (i % 8);
        let accepted = Envelope::decode(&bytes).ok().and_then(|envelope| first.successor(&envelope).ok());
        assert!(accepted.is_none_or(|accepted| accepted == second), "byte {i}");
        bytes[i] ^= 1 << (i % 8);
    }
}

/// Flips one bit, and then all bits, of every byte of a message.
#[test]
fn flipped_byte_in_signed_message_is_rejected_or_harmless() {
    let (mut bytes, trust, offer) = whole();
    assert!(unharmed(&bytes, &trust, &offer));
    let (mut tried, mut as_before) = (0, 0);
    for i in 0..bytes.len() {
        for mask in [1 << (i % 8), 0xff] {
            bytes[i] ^= mask;
            let taken = unharmed(&bytes, &trust, &offer);
            as_before += usize::from(taken);
            tried += 1;
            bytes[i] ^= mask;
        }
    }
    // The message is accepted only where base64 has two encodings for the same bytes.
    assert!(tried == 2 * bytes.len() && as_before * 500 < tried, "{as_before} of {tried}");
}

proptest! {
    #![proptest_config(tidegate_common::cases!(250))]

    #[test]
    fn spliced_signed_message_is_rejected_or_unchanged_in_meaning(
        from in any::<prop::sample::Index>(),
        length in 0_usize..60,
        put in prop::collection::vec(any::<u8>(), 0..12),
        to in any::<prop::sample::Index>(),
        moves: bool,
    ) {
        let (bytes, trust, offer) = whole();
        let from = from.index(bytes.len());
        let end = (from + length).min(bytes.len());
        let mut changed = [&bytes[..from], &put, &bytes[end..]].concat();
        if moves {
            let to = to.index(changed.len().max(1));
            changed.splice(to..to, bytes[from..end].iter().copied());
        }
        unharmed(&changed, &trust, &offer);
    }

    /// A signature by another key, or over another payload or type, is rejected.
    #[test]
    fn signature_for_other_key_payload_or_type_is_rejected(
        seed: [u8; 32],
        payload in prop::collection::vec(any::<u8>(), 0..60),
        other in prop::collection::vec(any::<u8>(), 0..60),
        hinted: bool,
        kind in 0_usize..3,
    ) {
        let signers = [(PayloadKind::Config, ARTIFACT), (PayloadKind::Assignment, CONTROLLER), (PayloadKind::TrustBundle, ROOT)];
        let (kind, right) = signers[kind];
        let good = Envelope::new(kind, payload.clone()).signed_by(&key(right));
        prop_assert!(trust().verify(good.clone(), kind).is_ok());
        for wrong in PayloadKind::VARIANTS.iter().copied().filter(|wrong| *wrong != kind) {
            prop_assert_eq!(trust().verify(good.clone(), wrong).unwrap_err().code(), "wrong-type");
            // The same key's signature carried over to another type.
            let moved = good.encode().replace(kind.media_type(), wrong.media_type());
            let moved = Envelope::decode(moved.as_bytes()).unwrap();
            prop_assert!(trust().verify(moved, wrong).is_err());
        }
        let strange = Envelope::new(kind, payload.clone()).signed_by(&SecretKey::from_seed(&seed).unwrap());
        prop_assert_eq!(trust().verify(strange.clone(), kind).unwrap_err().code(), "unknown-key");
        // The key ID hint is wrong or missing.
        let id = strange.signatures()[0].key_id.clone().unwrap();
        let (said, code) = if hinted {
(key(right).public().id().to_string(), "bad-signature")
} else {
(String::new(), "unknown-key")
};
        let lying = Envelope::decode(strange.encode().replace(&id, &said).as_bytes()).unwrap();
        prop_assert_eq!(trust().verify(lying, kind).unwrap_err().code(), code);
        if payload != other {
            let json = Envelope::new(kind, other).encode();
            let (_, signatures) = good.encode().split_once("\"signatures\"").map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
            let swapped = format!("{}\"signatures\"{signatures}", json.split_once("\"signatures\"").unwrap().0);
            let swapped = Envelope::decode(swapped.as_bytes()).unwrap();
            prop_assert_eq!(trust().verify(swapped, kind).unwrap_err().code(), "bad-signature");
        }
        // A good signature beside a bad one is enough, and its hint may be missing.
        let both = Envelope::new(kind, payload).signed_by(&SecretKey::from_seed(&seed).unwrap()).signed_by(&key(right));
        prop_assert!(trust().verify(both.clone(), kind).is_ok());
        let bare = both.encode().replace(&key(right).public().id().to_string(), "");
        prop_assert!(trust().verify(Envelope::decode(bare.as_bytes()).unwrap(), kind).is_ok());
    }
}
