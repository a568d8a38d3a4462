//! `tidegate config check`: validates a document and lists the keys that it sets.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::DocumentFile;
use crate::installation::service::service_env;
use crate::terminal::error::CliError;
use crate::terminal::text::pluralize;
use tidegate_config::layers::LayerDocument;
use tidegate_config::overlay::{OverlaidConfig, PushedDocument, check_alone};
use tidegate_config::{Changes, ConfigErrors, EdgeConfig, Env, diff};

pub(super) const AFTER: &str = "\
A document is the part of a gateway's configuration (edge.toml) that can be pushed: everything except the gateway's
identity ([gateway]), what documents may do ([downlink]), its tenant and the log format. A key in the document replaces the
local value; tables such as [[alert]] merge by name, except for [[lane]]. Settings that need a restart, such as
[commands] and [tls], must match the local configuration. Other files, and other addresses for a local token or
password, need downlink.allowed_files or downlink.allowed_servers on the gateway.

Without --config, the document is validated as in the cloud, which cannot see the gateway's files. With --config, it is
applied to that local configuration and validated as on the gateway.

  [uplink]
  pulsar = [\"pulsar+ssl://broker.example\"]
  [log]
  level = \"warn\"

  tidegate config check press.toml
  tidegate config check press.toml --config edge.toml
  tidegate config check press.toml --policy policy.rego

Exit codes: 0 valid; 64 invalid.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Document to validate, as plain TOML or signed
    file: PathBuf,
    /// Local configuration of the gateway to apply the document to
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[cfg(feature = "cloud")]
    /// Rego policy that the document must satisfy, such as config/policy.rego; can be repeated
    #[arg(long, value_name = "FILE")]
    policy: Vec<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let text = DocumentFile::document(&args.file)?;
    let name = args.file.display().to_string();
    let document = LayerDocument::parse(&name, &text).map_err(|errors| invalid_document(&name, &errors))?;
    if !document.scope.variables.is_empty() || !document.scope.needs.is_empty() && args.config.is_none() {
        document.check(&name).map_err(|errors| invalid_document(&name, &errors))?;
        return Ok(format!("{name}: ok so far; a push checks the result and the policy for each gateway\n"));
    }
    let local_file = args.config.as_deref();
    let env = service_env(local_file);
    let overlaid = validate(&name, &text, local_file, &env)?;
    overlaid.check_in_effect().map_err(|errors| invalid_document(&name, &errors))?;
    check_no_restart(local_file, &env, &name, &overlaid)?;
    #[cfg(feature = "cloud")]
    check_policies(args, &name, &overlaid)?;
    overlaid.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    Ok(summary(&name, &overlaid))
}

/// Validates a configuration document. If `local_file` is given, first merges the document with that gateway
/// configuration.
pub(super) fn validate(
    name: &str,
    text: &str,
    local_file: Option<&Path>,
    env: &Env,
) -> Result<OverlaidConfig, CliError> {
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
pub(super) fn check_no_restart(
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

/// Builds an error that lists all problems, followed by their count.
pub(super) fn invalid_document(name: &str, errors: &ConfigErrors) -> CliError {
    CliError::usage(format!("{errors}\n{name}: {}", pluralize(errors.problems().len(), "error")))
}

/// Formats the output for a valid document: its version, its expiry and the keys that it sets.
pub(super) fn summary(name: &str, overlaid: &OverlaidConfig) -> String {
    let mut out = format!("{name}: ok (document, {}", diff::version(&overlaid.header));
    if let Some(expires) = overlaid.header.expires {
        // Writing to a string cannot fail.
        let _ = write!(out, ", until {expires}");
    }
    let keys: Vec<&str> = overlaid.sets.iter().map(String::as_str).collect();
    let sets = if keys.is_empty() { "nothing".to_owned() } else { keys.join(", ") };
    let _ = writeln!(out, ")\n  sets {sets}");
    out
}
