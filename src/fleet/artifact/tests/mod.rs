//! Tests signed artifacts: the format against its specification, and every input that must be rejected.

mod commands;
mod envelope;
mod epochs;
mod models;
mod rejections;
mod rotation;
mod tampering;

use super::*;
use tidegate_common::event::time::Timestamp;
use tidegate_config::edge::Downlink;

/// Returns the deterministic test key `n`.
fn key(n: u8) -> SecretKey {
    SecretKey::from_seed(&[n; 32]).unwrap()
}

fn text(n: u8) -> String {
    key(n).public().to_string()
}

const ROOT: u8 = 1;
const ARTIFACT: u8 = 2;
const CONTROLLER: u8 = 3;
const STRANGER: u8 = 9;

fn downlink() -> Downlink {
    Downlink {
        root_keys: vec![text(ROOT)],
        artifact_keys: vec![text(ARTIFACT)],
        controller_keys: vec![text(CONTROLLER)],
        revoked: vec![],
        ..Downlink::default()
    }
}

fn trust() -> TrustStore {
    TrustStore::new(&downlink()).unwrap()
}

fn at(second: i64) -> Timestamp {
    Timestamp::from_unix_ms(second * 1000)
}

fn document(version: u64) -> String {
    format!("[log]\nlevel = \"warn\"\n\n[document]\nversion = {version}\n")
}

fn assignment(number: u64, document: Option<&str>, version: u64) -> Assignment {
    Assignment {
        gateway: "press-7".to_owned(),
        epoch: 0,
        number,
        issued_at: at(1_800_000_000),
        expires_at: None,
        documents: document
            .map(|text| DocumentRef { sha256: Sha256Digest::of(text.as_bytes()), version })
            .into_iter()
            .collect(),
        models: Vec::new(),
        reason: "a test".to_owned(),
        by: "anna".to_owned(),
        labels: Default::default(),
    }
}

fn signed_document(text: &str, by: u8) -> Envelope {
    Envelope::new(PayloadKind::Config, text.as_bytes().to_vec()).signed_by(&key(by))
}

/// Returns a valid message with assignment `number`.
fn message(number: u64) -> InboxMessage {
    let text = document(number);
    InboxMessage {
        assignment: assignment(number, Some(&text), number).to_envelope().signed_by(&key(CONTROLLER)),
        documents: vec![signed_document(&text, ARTIFACT)],
    }
}

fn situation(trust: &TrustStore) -> VerifyContext<'_> {
    VerifyContext { gateway: "press-7", trust, accepted: LastAccepted::default(), now: Some(at(1_800_000_000)) }
}

fn judged(message: &InboxMessage, situation: &VerifyContext<'_>) -> Result<DesiredState, Rejection> {
    verify_inbox_message(message.encode().as_bytes(), situation)
}
