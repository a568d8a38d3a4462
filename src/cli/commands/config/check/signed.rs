//! Verifies a signed file with the same checks as a gateway.

use std::path::Path;

use crate::terminal::error::CliError;
use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::{EdgeConfig, Env};
use tidegate_fleet::artifact::acceptance::verify_document;
use tidegate_fleet::artifact::{
    Assignment, Command, DocumentRef, Envelope, PayloadKind, Rejection, Sha256Digest, TrustStore,
};

pub(super) enum SignedContent {
    /// A document, whose settings are not validated yet.
    Document { signer: String, sha256: Sha256Digest },
    /// The description of an assignment or a command.
    Message(String),
}

/// Checks the signature and the expiry of the file `name`, as the gateway with the local configuration `config` would.
pub(super) fn verify(name: &str, envelope: Envelope, config: &Path, env: &Env) -> Result<SignedContent, CliError> {
    let (local, _) = EdgeConfig::load(Some(config), env).map_err(CliError::usage)?;
    let trust = TrustStore::new(&local.downlink)
        .map_err(|e| CliError::usage(format!("{}: invalid [downlink] section: {e}", config.display())))?;
    let now = Timestamp::from_unix_ms(Clock::system().unix_ms());
    let content = match envelope.kind() {
        Some(PayloadKind::Config) => verify_document(envelope, &trust, Some(now))
            .map(|document| SignedContent::Document { signer: document.signer.to_string(), sha256: document.sha256 }),
        Some(PayloadKind::Command) => command(envelope, &trust, &local.gateway.id, now).map(SignedContent::Message),
        // `assignment()` rejects all other payload types.
        _ => assignment(envelope, &trust, &local.gateway.id, now).map(SignedContent::Message),
    };
    content.map_err(|rejection| CliError::usage(format!("{name}: {}: {rejection}", rejection.code())))
}

fn assignment(envelope: Envelope, trust: &TrustStore, gateway: &str, now: Timestamp) -> Result<String, Rejection> {
    let assignment = Assignment::of(&trust.verify(envelope, PayloadKind::Assignment)?)?;
    assignment.check_applies_to(gateway, Some(now))?;
    let name = |document: &DocumentRef| format!("document version {}, sha256 {}", document.version, document.sha256);
    let documents: Vec<String> = assignment.documents.iter().map(name).collect();
    let what = if documents.is_empty() { "local configuration only".to_owned() } else { documents.join("; ") };
    Ok(format!("assignment {} of {gateway}: {what}", assignment.assignment_number()))
}

fn command(envelope: Envelope, trust: &TrustStore, gateway: &str, now: Timestamp) -> Result<String, Rejection> {
    let command = Command::of(&trust.verify(envelope, PayloadKind::Command)?)?;
    command.remaining_lifetime(gateway, Some(now))?;
    Ok(format!("command {:?} for {:?} of {gateway}, until {}", command.name, command.device, command.expires_at))
}
