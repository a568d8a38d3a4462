//! `tidegate config verify`: verifies a signed file with the same checks as a gateway.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::DocumentFile;
use super::check::{check_no_restart, summary, validate};
use crate::installation::service::service_env;
use crate::terminal::error::CliError;
use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::{EdgeConfig, Env};
use tidegate_fleet::artifact::acceptance::verify_document;
use tidegate_fleet::artifact::{Assignment, Command, DocumentRef, Envelope, PayloadKind, Rejection, TrustStore};

pub(super) const AFTER: &str = "\
Verifies the signature against the keys in the gateway's trust bundle, checks the
expiry, and validates a document as that gateway would. It does not know which versions the gateway has already
accepted.

  tidegate config verify press.signed --config edge.toml

Exit codes: 0 the gateway would accept the file; 64 it would reject it.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Signed document or assignment to verify
    file: PathBuf,
    /// Local configuration of the gateway, which lists the trusted keys
    #[arg(short, long, value_name = "FILE")]
    config: PathBuf,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let env = service_env(Some(&args.config));
    let (local, _) = EdgeConfig::load(Some(&args.config), &env).map_err(CliError::usage)?;
    let trust = TrustStore::new(&local.downlink)
        .map_err(|e| CliError::usage(format!("{}: invalid [downlink] section: {e}", args.config.display())))?;
    let envelope = envelope(&args.file)?;
    let now = Timestamp::from_unix_ms(Clock::system().unix_ms());
    let judged = match envelope.kind() {
        Some(PayloadKind::Config) => return document(args, &env, envelope, &trust, now),
        Some(PayloadKind::Command) => command(envelope, &trust, &local.gateway.id, now),
        // `assignment()` rejects all other payload types.
        _ => assignment(envelope, &trust, &local.gateway.id, now),
    };
    let what = judged.map_err(|refusal| rejected(&args.file, &refusal))?;
    Ok(format!("{}: ok ({what})\n", args.file.display()))
}

fn envelope(path: &Path) -> Result<Envelope, CliError> {
    match DocumentFile::read(path)? {
        DocumentFile::Signed(envelope) => Ok(envelope),
        DocumentFile::Text(_) => {
            let name = path.display();
            Err(CliError::usage(format!("{name} is not signed; sign it with `tidegate config sign`")))
        }
    }
}

fn rejected(path: &Path, refusal: &Rejection) -> CliError {
    CliError::usage(format!("{}: {}: {refusal}", path.display(), refusal.code()))
}

fn document(
    args: &Args,
    env: &Env,
    envelope: Envelope,
    trust: &TrustStore,
    now: Timestamp,
) -> Result<String, CliError> {
    let name = args.file.display().to_string();
    let document = verify_document(envelope, trust, Some(now)).map_err(|refusal| rejected(&args.file, &refusal))?;
    let overlaid = validate(&name, &document.text, Some(&args.config), env)?;
    check_no_restart(Some(&args.config), env, &name, &overlaid)?;
    overlaid.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let mut out = summary(&name, &overlaid);
    // Writing to a string cannot fail.
    let _ = writeln!(out, "  signed by {}\n  sha256 {}", document.signer, document.sha256);
    Ok(out)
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
