//! Validates a document, and lists the keys that it sets.

use std::fmt::Write as _;
use std::path::Path;

use super::signed::{self, SignedContent};
use super::{Args, is_for_server};
use crate::commands::config::difference::{Difference, reordered_tables};
use crate::commands::config::{DocumentFile, invalid_document};
use crate::installation::service::service_env;
use crate::terminal::error::CliError;
use tidegate_config::layers::LayerDocument;
use tidegate_config::overlay::{OverlaidConfig, PushedDocument, check_alone};
use tidegate_config::{Changes, EdgeConfig, Env};

/// Runs every check that `args` asks for, and returns the report.
pub(super) fn check(file: &Path, args: &Args) -> Result<String, CliError> {
    let name = file.display().to_string();
    let env = service_env(args.config.as_deref());
    if let Some(config) = args.config.as_deref().filter(|config| is_for_server(config)) {
        return Err(CliError::usage(format!(
            "{} configures a server, and documents apply to gateways; pass a gateway's file, or leave out --config",
            config.display()
        )));
    }
    let content = DocumentFile::read(file)?;
    let signature = match (&content, &args.config) {
        (DocumentFile::Signed(envelope), Some(config)) => {
            match signed::verify(&name, envelope.clone(), config, &env)? {
                SignedContent::Document { signer, sha256 } => format!("  signed by {signer}\n  sha256 {sha256}\n"),
                SignedContent::Message(description) => return Ok(format!("{name}: ok ({description})\n")),
            }
        }
        (DocumentFile::Signed(_), None) => "  the signature is not verified; --config does that\n".to_owned(),
        (DocumentFile::Text(_), _) if file.extension().is_some_and(|extension| extension == "signed") => {
            return Err(CliError::usage(format!("{name} has no signature; sign it with `tidegate config sign`")));
        }
        (DocumentFile::Text(_), Some(_)) => "  not signed; a push or `tidegate config sign` signs it\n".to_owned(),
        (DocumentFile::Text(_), None) => String::new(),
    };
    let text = content.into_text(file)?;
    let document = parse(&name, &text)?;
    let mut out = check_settings(&name, &text, &document, args, &env)? + &signature;
    if let Some(base) = &args.base {
        out += &compare(base, &document)?;
    }
    Ok(out)
}

fn parse(name: &str, text: &str) -> Result<LayerDocument, CliError> {
    LayerDocument::parse(name, text).map_err(|errors| invalid_document(name, &errors))
}

fn check_settings(
    name: &str,
    text: &str,
    document: &LayerDocument,
    args: &Args,
    env: &Env,
) -> Result<String, CliError> {
    let local_file = args.config.as_deref();
    if !document.scope.variables.is_empty() || !document.scope.needs.is_empty() && local_file.is_none() {
        document.check(name).map_err(|errors| invalid_document(name, &errors))?;
        return Ok(format!("{name}: ok so far; a push checks the result and the policy for each gateway\n"));
    }
    let overlaid = validate(name, text, local_file, env)?;
    overlaid.check_in_effect().map_err(|errors| invalid_document(name, &errors))?;
    check_no_restart(local_file, env, name, &overlaid)?;
    #[cfg(feature = "cloud")]
    check_policies(args, name, &overlaid)?;
    overlaid.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(summary(name, &overlaid))
}

fn compare(base: &Path, new: &LayerDocument) -> Result<String, CliError> {
    let name = base.display().to_string();
    let old = parse(&name, &DocumentFile::document(base)?)?;
    old.check(&name).map_err(|errors| invalid_document(&name, &errors))?;
    let mut lines = Difference::between(old.settings(), new.settings()).text;
    lines += &reordered_tables(old.settings(), new.settings());
    if lines.is_empty() {
        return Ok(format!("no setting differs from {name}\n"));
    }
    Ok(format!("compared with {name}\n{lines}"))
}

/// Validates a configuration document. If `local_file` is given, first merges the document with that gateway
/// configuration.
fn validate(name: &str, text: &str, local_file: Option<&Path>, env: &Env) -> Result<OverlaidConfig, CliError> {
    let document = PushedDocument { name, text };
    let overlaid = match local_file {
        Some(path) => OverlaidConfig::load(path, document, env),
        None => check_alone(document),
    };
    overlaid.map_err(|errors| invalid_document(name, &errors))
}

/// Checks that the document changes no key that needs a restart, because gateways reject such documents.
///
/// Without the local configuration, compares with the defaults and only prints a warning.
fn check_no_restart(
    local_file: Option<&Path>,
    env: &Env,
    name: &str,
    overlaid: &OverlaidConfig,
) -> Result<(), CliError> {
    let base = match local_file {
        Some(path) => EdgeConfig::load(Some(path), env).map_err(CliError::usage)?.0,
        None => EdgeConfig::default(),
    };
    // A document cannot set `[gateway]` or `[downlink]`, so exclude them from the comparison.
    let new = EdgeConfig { gateway: base.gateway.clone(), downlink: base.downlink.clone(), ..overlaid.config.clone() };
    let keys = Changes::between(&base, &new).needs_restart.join("; ");
    if keys.is_empty() {
        return Ok(());
    }
    if local_file.is_some() {
        return Err(CliError::usage(format!(
            "{name}: this gateway would reject the document, because these changes need a restart and cannot go on \
             trial: {keys}"
        )));
    }
    eprintln!(
        "warning: these settings need a restart, so a gateway rejects the document unless its local \
         configuration matches: {keys}"
    );
    Ok(())
}

/// Evaluates all `--policy` files, and fails with every reason for denial.
#[cfg(feature = "cloud")]
fn check_policies(args: &Args, name: &str, overlaid: &OverlaidConfig) -> Result<(), CliError> {
    use tidegate_control::rollouts::policy::{DocumentPolicy, POLICY_BYTES_MAX};

    let mut denied = Vec::new();
    for path in &args.policy {
        let text = crate::terminal::files::read(path, POLICY_BYTES_MAX)?;
        let rego = path.display().to_string();
        let text =
            std::str::from_utf8(&text).map_err(|_| CliError::usage(format!("the policy {rego} is not valid UTF-8")))?;
        let reasons =
            DocumentPolicy::read(&rego, text).and_then(|policy| policy.reasons(overlaid)).map_err(CliError::usage)?;
        denied.extend(reasons.into_iter().map(|reason| format!("{name}: denied by {rego}: {reason}")));
    }
    if denied.is_empty() { Ok(()) } else { Err(CliError::usage(denied.join("\n"))) }
}

/// Formats the output for a valid document: its version, its expiry and the keys that it sets.
fn summary(name: &str, overlaid: &OverlaidConfig) -> String {
    let mut out = match overlaid.header.version {
        Some(version) => format!("{name}: ok (document, version {version}"),
        None => format!("{name}: ok (document, without a version"),
    };
    if let Some(expires) = overlaid.header.expires {
        // Writing to a string cannot fail.
        let _ = write!(out, ", until {expires}");
    }
    let keys: Vec<&str> = overlaid.sets.iter().map(String::as_str).collect();
    let sets = if keys.is_empty() { "nothing".to_owned() } else { keys.join(", ") };
    let _ = writeln!(out, ")\n  sets {sets}");
    out
}
