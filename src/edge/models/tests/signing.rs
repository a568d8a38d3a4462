//! Tests which keys may sign a manifest and which contents are valid.

use std::assert_matches;

use proptest::prelude::*;

use super::*;
use tidegate_fleet::artifact::Envelope;
use tidegate_fleet::artifact::envelope::PayloadKind;
use tidegate_fleet::manifest::{MEDIA_TYPE, METADATA_MAX, ManifestError};

fn verify(envelope: &Envelope) -> Result<SignedManifest, ManifestError> {
    SignedManifest::verify(envelope.encode().as_bytes(), &trust())
}

#[test]
fn model_manifest_requires_an_unrevoked_artifact_key() {
    let manifest = manifest(3, b"weights");
    let good = verify(&manifest.sign(&key(1)).unwrap()).unwrap();
    assert_eq!((good.manifest(), good.signer()), (&manifest, key(1).public().id()));
    assert_matches!(verify(&manifest.sign(&key(2)).unwrap()), Err(ManifestError::RevokedKey { .. }));
    assert_matches!(verify(&manifest.sign(&key(3)).unwrap()), Err(ManifestError::UnknownKey { .. }), "a controller's");
    assert_matches!(verify(&manifest.sign(&key(9)).unwrap()), Err(ManifestError::UnknownKey { .. }));
    let json = manifest.sign(&key(1)).unwrap().encode();
    let bare = json.replace(&key(1).public().id().to_string(), "");
    assert!(SignedManifest::verify(bare.as_bytes(), &trust()).is_ok(), "the id is a hint");
    let lying = manifest.sign(&key(9)).unwrap().encode();
    let lying = lying.replace(&key(9).public().id().to_string(), &key(1).public().id().to_string());
    assert_matches!(SignedManifest::verify(lying.as_bytes(), &trust()), Err(ManifestError::BadSignature { .. }));
    let unsigned = json.split("\"signatures\"").next().unwrap().to_owned() + "\"signatures\":[]}";
    assert_matches!(SignedManifest::verify(unsigned.as_bytes(), &trust()), Err(ManifestError::Unsigned));
}

#[test]
fn document_signature_is_not_valid_for_a_model() {
    let payload = serde_json::to_vec(&manifest(3, b"weights")).unwrap();
    let document = Envelope::new(PayloadKind::Config, payload).signed_by(&key(1));
    assert_matches!(verify(&document), Err(ManifestError::WrongType { .. }));
    let moved = document.encode().replace(PayloadKind::Config.media_type(), MEDIA_TYPE);
    assert_matches!(SignedManifest::verify(moved.as_bytes(), &trust()), Err(ManifestError::BadSignature { .. }));
}

#[test]
fn model_manifest_fields_are_bounds_checked() {
    let refused = |change: fn(&mut Manifest)| {
        let mut manifest = manifest(3, b"weights");
        change(&mut manifest);
        assert_matches!(manifest.sign(&key(1)), Err(ManifestError::Malformed { .. }), "{manifest:?}");
    };
    refused(|m| m.version = 0);
    refused(|m| m.version = 1 << 53);
    refused(|m| m.parent = Some(0));
    refused(|m| m.size = 0);
    refused(|m| m.size = (1 << 30) + 1);
    refused(|m| m.metadata = (0..=METADATA_MAX).map(|n| (n.to_string(), String::new())).collect());
    refused(|m| m.metadata = BTreeMap::from([("k".repeat(65), String::new())]));
    refused(|m| m.metadata = BTreeMap::from([("k".into(), "v".repeat(513))]));
    refused(|m| m.metadata = BTreeMap::from([("k".into(), "two\nlines".into())]));
    for name in ["", "Upper", "-a", "a-", "a/b", "..", "a b", "a-partition-1", &"a".repeat(65)] {
        assert_eq!(ModelName::parse(name), None, "{name:?}");
    }
}

/// Accepts JSON as the Python code in `examples` writes it: any key order, spaces, and omitted fields.
#[test]
fn manifest_accepts_any_json_layout_but_no_unknown_fields() {
    let json = format!(
        r#"{{ "blake3": "{}", "version": 1, "format": "onnx", "size": 7, "name": "press-anomaly" }}"#,
        Hash::of(b"weights")
    );
    let sign = |payload: &str| {
        let envelope = Envelope::new(PayloadKind::Config, payload.as_bytes().to_vec()).encode();
        let envelope = envelope.replace(PayloadKind::Config.media_type(), MEDIA_TYPE);
        Envelope::decode(envelope.as_bytes()).unwrap().signed_by(&key(1))
    };
    let signed = verify(&sign(&json)).unwrap();
    assert_eq!((signed.manifest().format, signed.manifest().parent), (Format::Onnx, None));
    for wrong in
        [json.replace("\"size\"", "\"only_for\": \"x\", \"size\""), json.replace("onnx", "pickle"), "{}".into()]
    {
        assert_matches!(verify(&sign(&wrong)), Err(ManifestError::Malformed { .. }));
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(400))]

    #[test]
    fn mutated_manifest_is_rejected_or_unchanged_in_meaning(
        from in any::<prop::sample::Index>(),
        length in 0_usize..40,
        put in prop::collection::vec(any::<u8>(), 0..12),
    ) {
        let good = signed(3, b"weights");
        let bytes = good.envelope().encode().into_bytes();
        let from = from.index(bytes.len());
        let end = (from + length).min(bytes.len());
        let changed = [&bytes[..from], &put, &bytes[end..]].concat();
        if let Ok(read) = SignedManifest::verify(&changed, &trust()) {
            prop_assert_eq!(read.manifest(), good.manifest());
        }
    }
}
