//! `tidegate config diff`: compares documents key by key.

use std::path::{Path, PathBuf};

use super::DocumentFile;
use super::check::validate;
use crate::installation::service::service_env;
use crate::terminal::error::CliError;
use tidegate_config::{EdgeConfig, diff};

pub(super) const AFTER: &str = "\
  tidegate config diff old.toml new.toml                      compares two documents
  tidegate config diff new.toml --config edge.toml            shows what changes on a gateway
  tidegate config diff old.toml new.toml --config edge.toml   compares both as applied there

Values are compared by meaning, so 8388608 equals \"8MiB\". Secrets are not shown. Files may be signed, but signatures
are not checked; use \"tidegate config verify\" for that.

Exit codes: 0 success, whether or not there are differences; 64 a file is invalid.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Two documents, or one document together with --config
    #[arg(required = true, num_args = 1..=2, value_name = "DOCUMENT")]
    files: Vec<PathBuf>,
    /// Local configuration of the gateway to apply the documents to
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let env = service_env(args.config.as_deref());
    let read = |path: &Path| {
        validate(&path.display().to_string(), &DocumentFile::document(path)?, args.config.as_deref(), &env)
    };
    let changes = match (args.files.as_slice(), &args.config) {
        ([old, new], None) => diff::documents(&read(old)?, &read(new)?),
        ([old, new], Some(_)) => diff::configurations(&read(old)?.config, &read(new)?.config),
        ([new], Some(config)) => {
            let (local, _) = EdgeConfig::load(Some(config), &env).map_err(CliError::usage)?;
            diff::configurations(&local, &read(new)?.config)
        }
        _ => {
            return Err(CliError::usage(
                "pass two documents, or one document and the gateway's local configuration with --config",
            ));
        }
    };
    if changes.is_empty() {
        return Ok("no difference\n".to_owned());
    }
    Ok(changes.iter().map(|change| format!("{change}\n")).collect())
}
