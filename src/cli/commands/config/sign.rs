//! `tidegate config sign`: validates a document and wraps it in a signed envelope.

use std::path::{Path, PathBuf};

use super::{DocumentFile, invalid_document};
use crate::client::cloud::CloudArgs;
use crate::credentials::server_files::ARTIFACT_KEY;
use crate::terminal::error::CliError;
use crate::terminal::files::write_output;
use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::Warning;
use tidegate_config::layers::LayerDocument;
use tidegate_config::overlay::{Header, VERSION_MAX};
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::{Envelope, PayloadKind, SecretKey};

pub(super) const AFTER: &str = "\
The document is validated first and is not signed if it has errors. --version and --expires are added to its [document]
section, which the signature covers. It is the fleet layer unless that section has group = \"NAME\" or gateways =
[\"NAME\"].

Signing an already signed file adds a signature, so the file stays valid if either key is revoked.

  tidegate config sign press.toml --sign anna.key --version 12 --expires 90d --out press.signed
  tidegate config check press.signed --config edge.toml

The envelope is DSSE (github.com/secure-systems-lab/dsse) with Ed25519, so other tools can create and verify it.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Document to sign, as plain TOML or already signed
    file: PathBuf,
    /// File with the secret key to sign with [default: the login's, or that of `tidegate init`]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    /// Version of the document; must be higher than the previous version
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX))]
    version: Option<u64>,
    /// Time after which gateways reject the document: absolute (2027-01-31T12:00:00Z) or relative (90d)
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    /// Output file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let key = CloudArgs::new(None, None, None).signing_key(args.sign.as_deref(), ARTIFACT_KEY)?;
    let envelope = envelope(&args.file, args.version, args.expires.as_deref())?;
    finish(envelope, &key, args)
}

/// Validates the configuration document in `file` and wraps it for signing. A file that is already signed keeps its
/// signatures.
pub(super) fn envelope(file: &Path, version: Option<u64>, expires: Option<&str>) -> Result<Envelope, CliError> {
    let name = file.display().to_string();
    match DocumentFile::read(file)? {
        DocumentFile::Signed(_) if version.is_some() || expires.is_some() => Err(CliError::usage(format!(
            "{name} is already signed, so its version and expiry cannot change; sign the original TOML file instead"
        ))),
        DocumentFile::Signed(envelope) => {
            let text = std::str::from_utf8(envelope.unverified_payload())
                .map_err(|_| CliError::usage(format!("{name}: the signed document is not UTF-8")))?;
            if envelope.kind() != Some(PayloadKind::Config) {
                return Err(CliError::usage(format!("{name} is not a configuration document")));
            }
            validated(&name, text)?.1.iter().for_each(|warning| eprintln!("warning: {warning}"));
            Ok(envelope)
        }
        DocumentFile::Text(text) => {
            let expires = expires.map(parse_expiry).transpose()?;
            let text = with_header(&Header { version, expires, ..Header::default() }, &name, &text)?;
            validated(&name, &text)?.1.iter().for_each(|warning| eprintln!("warning: {warning}"));
            Ok(Envelope::new(PayloadKind::Config, text.into_bytes()))
        }
    }
}

/// Parses a document, and checks it as far as that is possible without a gateway.
pub(super) fn validated(name: &str, text: &str) -> Result<(LayerDocument, Vec<Warning>), CliError> {
    let checked = LayerDocument::parse(name, text).and_then(|document| Ok((document.check(name)?, document)));
    checked.map(|(warnings, document)| (document, warnings)).map_err(|errors| invalid_document(name, &errors))
}

/// Adds to the `[document]` section what `wanted` has and the section lacks. Another version or expiry is an error.
pub(super) fn with_header(wanted: &Header, name: &str, text: &str) -> Result<String, CliError> {
    let header = Header::of(name, text).map_err(|errors| invalid_document(name, &errors))?;
    let clash = |key: &str, given: String| {
        CliError::usage(format!(
            "{name}: the {key} in [document] differs from {given}; change the file, or omit the option"
        ))
    };
    let mut lines = String::new();
    match (header.version, wanted.version) {
        (Some(in_text), Some(given)) if in_text != given => return Err(clash("version", format!("--version {given}"))),
        (None, Some(given)) => lines += &format!("version = {given}\n"),
        (None, None) => {
            let text = format!("{name} has no version; pass --version, or add [document] version = 1 to the file");
            return Err(CliError::usage(text));
        }
        _ => {}
    }
    match (header.expires, wanted.expires) {
        (Some(in_text), Some(given)) if in_text != given => return Err(clash("expiry", format!("--expires {given}"))),
        (None, Some(given)) => lines += &format!("expires = {given}\n"),
        _ => {}
    }
    let has_target = header.group.is_some() || !header.gateways.is_empty();
    if !has_target && let Some(group) = &wanted.group {
        lines += &format!("group = {}\n", toml::Value::from(group.as_str()));
    }
    if !has_target && !wanted.gateways.is_empty() {
        lines += &format!("gateways = {}\n", toml::Value::from(wanted.gateways.clone()));
    }
    if header.needs.is_empty() && !wanted.needs.is_empty() {
        lines += &format!("needs = {}\n", toml::Value::from(wanted.needs.clone()));
    }
    if lines.is_empty() {
        return Ok(text.to_owned());
    }
    let section = toml_edit::Document::parse(text)
        .ok()
        .and_then(|all| all.get("document")?.as_table().filter(|table| !table.is_implicit())?.span());
    // At the end, line numbers stay the same, and no existing key ends up in the new section.
    let (at, title) = match section {
        Some(span) => (text[span.start..].find('\n').map_or(text.len(), |end| span.start + end + 1), ""),
        None => (text.len(), "\n[document]\n"),
    };
    let (before, after) = text.split_at(at);
    Ok([before, if before.is_empty() || before.ends_with('\n') { "" } else { "\n" }, title, &lines, after].concat())
}

/// Parses `--expires`: a timestamp, or a duration from now.
pub(super) fn parse_expiry(text: &str) -> Result<Timestamp, CliError> {
    if let Ok(time) = Timestamp::parse(text) {
        return Ok(time);
    }
    let from_now = parse_duration(text).map_err(|e| {
        CliError::usage(format!(
            "--expires: {e}; alternatively, use a timestamp with an offset, such as 2027-01-31T12:00:00Z"
        ))
    })?;
    // Truncate to whole seconds for readability.
    let seconds =
        i64::try_from(from_now.as_secs()).unwrap_or(i64::MAX).saturating_add(Clock::system().unix_ms() / 1000);
    Ok(Timestamp::from_unix_ms(seconds.saturating_mul(1000)))
}

fn finish(envelope: Envelope, key: &SecretKey, args: &Args) -> Result<String, CliError> {
    let signed = envelope.signed_by(key);
    // Decode the envelope as a gateway would, to catch too many signatures now.
    let json = signed.encode();
    Envelope::decode(json.as_bytes()).map_err(|e| CliError::usage(format!("{}: {e}", args.file.display())))?;
    write_output(&json, args.out.as_deref(), &format!("signed by {}", key.public().id()))
}
