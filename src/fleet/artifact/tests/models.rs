//! Tests the models in an assignment: the format shared with the cloud, and invalid input.

use super::*;
use crate::artifact::assignment::ASSIGNMENT_BYTES_MAX;
use crate::artifact::model::{MODELS_MAX, ModelName};

fn model(name: &str, version: u64, mode: Mode) -> ModelAssignment {
    ModelAssignment { name: ModelName::parse(name).unwrap(), version, digest: Sha256Digest::of(b"manifest"), mode }
}

fn assigned(models: Vec<ModelAssignment>) -> Result<DesiredState, Rejection> {
    let assignment = Assignment { models, ..assignment(1, None, 0) };
    let assignment = assignment.to_envelope().signed_by(&key(CONTROLLER));
    let message = InboxMessage { assignment, documents: Vec::new() };
    judged(&message, &situation(&trust()))
}

#[test]
fn assignment_without_models_omits_the_models_field() {
    let payload = serde_json::to_string(&assignment(3, None, 0)).unwrap();
    assert_eq!(
        payload,
        r#"{"gateway":"press-7","number":3,"issued_at":"2027-01-15T08:00:00Z","documents":[],"reason":"a test","by":"anna"}"#
    );
    // An assignment without the field assigns no models.
    let read: Assignment = serde_json::from_str(&payload).unwrap();
    assert!(read.models.is_empty());
}

#[test]
fn assignment_json_lists_each_model_with_name_version_digest_and_mode() {
    let models = vec![model("anomaly", 7, Mode::Active), model("anomaly", 8, Mode::Shadow), model("old", 1, Mode::Off)];
    let with = Assignment { models: models.clone(), ..assignment(3, None, 0) };
    let digest = Sha256Digest::of(b"manifest");
    let payload = serde_json::to_string(&with).unwrap();
    let model = |name: &str, version: u64, mode: &str| {
        format!(r#"{{"name":"{name}","version":{version},"digest":"{digest}","mode":"{mode}"}}"#)
    };
    let listed = [model("anomaly", 7, "active"), model("anomaly", 8, "shadow"), model("old", 1, "off")].join(",");
    assert!(payload.contains(&format!(r#""documents":[],"models":[{listed}],"reason""#)), "{payload}");
    assert_eq!(assigned(models.clone()).unwrap().assignment.models, models);
}

#[test]
fn assignment_with_invalid_model_list_is_rejected() {
    let many = |n: usize| (0..n).map(|n| model(&format!("m{n}"), 1, Mode::Active)).collect::<Vec<_>>();
    assert!(assigned(many(MODELS_MAX)).is_ok());
    for wrong in [
        many(MODELS_MAX + 1),
        vec![model("a", 0, Mode::Active)],
        vec![model("a", u64::MAX, Mode::Active)],
        vec![model("a", 1, Mode::Active), model("a", 2, Mode::Active)],
        vec![model("a", 1, Mode::Active), model("a", 2, Mode::Off)],
        vec![model("a", 1, Mode::Shadow), model("a", 2, Mode::Shadow)],
    ] {
        assert_eq!(assigned(wrong.clone()).unwrap_err().code(), "malformed", "{wrong:?}");
    }
    let unknown =
        serde_json::json!({"name": "a", "version": 1, "digest": Sha256Digest::of(b""), "mode": "active", "if": 1});
    assert!(serde_json::from_value::<ModelAssignment>(unknown).is_err());
}

#[test]
fn largest_valid_assignment_fits_the_size_limit() {
    let name = |n: usize| format!("{n:0>64}");
    let models: Vec<_> =
        (0..MODELS_MAX).map(|n| model(&name(n), tidegate_config::overlay::VERSION_MAX, Mode::Shadow)).collect();
    let largest = Assignment {
        gateway: "n".repeat(64),
        number: super::super::assignment::NUMBER_MAX,
        models,
        reason: "\\".repeat(512),
        by: "\\".repeat(512),
        ..assignment(1, None, 0)
    };
    assert!(serde_json::to_vec(&largest).unwrap().len() < ASSIGNMENT_BYTES_MAX);
}
