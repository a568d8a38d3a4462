//! Tests that invalid model uploads are rejected with a reason and stay invisible.

use serde_json::Value;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, Manifest};

use super::site::{REVOKED, STRANGER, manifest, signed, start_site, weights};
use crate::support::keys::ARTIFACT;
use crate::support::keys::key;

fn expect(answer: (u16, Value), status: u16, code: &str) {
    let detail = answer.1["detail"].as_str().unwrap_or_default();
    assert!(answer.0 == status && detail.starts_with(code), "{status} {code}: {} {detail}", answer.0);
}

#[test]
fn unsigned_incomplete_or_outdated_model_upload_is_rejected_with_reason() {
    let site = start_site("models-refusing", "max_bytes = \"1MiB\"\n");
    let file = weights(300_000, 1);
    let good = signed("press", 5, &file);
    let upload = |envelope: &str, file: &[u8]| site.upload("press", envelope, file);

    for (by, code) in [(STRANGER, "unknown-key"), (REVOKED, "revoked-key")] {
        let envelope = manifest("press", 5, &file).sign(&key(by)).unwrap().encode();
        expect(upload(&envelope, &file), 422, code);
    }
    // The trusted key's signature for another manifest.
    let mut forged: Value = serde_json::from_str(&good).unwrap();
    let other: Value = serde_json::from_str(&signed("press", 6, &file)).unwrap();
    forged["payload"] = other["payload"].clone();
    expect(upload(&forged.to_string(), &file), 422, "bad-signature");
    forged["signatures"] = serde_json::json!([]);
    expect(upload(&forged.to_string(), &file), 422, "unsigned");
    expect(upload("{}", &file), 422, "malformed-manifest");
    expect(
        site.post("/v1/models/press/versions", "application/octet-stream", &[b'x'; 200_000]),
        400,
        "the request body",
    );

    let mut flipped = file.clone();
    flipped[150_000] ^= 1;
    expect(upload(&good, &flipped), 422, "wrong-digest");
    expect(upload(&good, &file[..299_999]), 422, "wrong-size");
    expect(upload(&good, &[&file[..], b"x"].concat()), 422, "wrong-size");
    let large = Manifest { size: (1 << 20) + 1, ..manifest("press", 5, &file) };
    expect(upload(&large.sign(&key(ARTIFACT)).unwrap().encode(), &file), 413, "too-large");
    let onnx = Manifest { format: Format::Onnx, ..manifest("press", 5, &file) };
    expect(upload(&onnx.sign(&key(ARTIFACT)).unwrap().encode(), &file), 422, "wrong-format");
    expect(site.upload("saw", &good, &file), 422, "other-name");
    // The cloud answers from the headers and closes the connection, which would cut off a client with a large body.
    expect(site.post("/v1/models/press/versions", "text/plain", good.as_bytes()), 415, "a model upload requires");
    assert_eq!(site.versions("press"), [] as [u64; 0]);
    assert!(site.entries("press", 5).is_empty(), "nothing of it was written");

    assert_eq!(upload(&good, &file).0, 201);
    // An identical upload is idempotent; other content needs a higher version.
    assert_eq!(upload(&good, &file).0, 200);
    let other = weights(300_000, 2);
    expect(upload(&signed("press", 5, &other), &other), 409, "version-not-higher");
    expect(upload(&signed("press", 4, &other), &other), 409, "version-not-higher");
    assert_eq!(site.versions("press"), [5]);
    assert_eq!(site.pack("press", 5).signed.manifest().blake3, Hash::of(&file));

    let metrics = site.clouds[0].metrics();
    for (reason, count) in [("unknown-key", 1), ("wrong-size", 2), ("version-not-higher", 2), ("wrong-digest", 1)] {
        let line = format!("tidegate_cloud_models_refused_total{{reason=\"{reason}\"}} {count}");
        assert!(metrics.contains(&line), "{line}\n{metrics}");
    }
    assert!(site.clouds[0].log().contains("wrong-digest"));
}

#[test]
fn model_with_revoked_key_can_be_republished_under_higher_version() {
    let site = start_site("models-revoked", "");
    let file = weights(300_000, 1);
    assert_eq!(site.upload("press", &signed("press", 5, &file), &file).0, 201);
    // Replace the key that signed it.
    site.revoke_artifact_key(STRANGER);

    let anew = |version| manifest("press", version, &file).sign(&key(STRANGER)).unwrap().encode();
    let answer = site.upload("press", &anew(5), &file);
    assert!(answer.1["detail"].as_str().unwrap_or_default().contains("with a higher version"), "{}", answer.1);
    expect(answer, 409, "revoked-key");
    let (status, stored) = site.upload("press", &anew(6), &file);
    assert!(status == 201 && stored["pack"]["bytes"].as_u64() < Some(100_000), "nothing travels again: {stored:#}");
    site.reserve("press-7");
    let (code, _, err) = site.model_cli(&["rollout", "--force", "press", "6", "--gateway", "press-7"]);
    assert_eq!(code, 0, "{err}");
}
