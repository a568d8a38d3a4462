//! `tidegate config check`: validates a local configuration, a document or a signed file.

mod document;
mod local;
mod signed;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::terminal::args::one_of;
use crate::terminal::error::exit_code;
use crate::terminal::output::print;
use tidegate_config::Mode;
use tidegate_config::mode::by_sections;
use tidegate_config::syntax::document::Document;

pub(super) const AFTER: &str = "\
  tidegate config check                                  this machine's local configuration
  tidegate config check /etc/tidegate/edge.toml
  tidegate config check --config test.toml               a local configuration of another name
  tidegate config check press.toml --policy policy.rego  a document, as the server checks it
  tidegate config check press.toml --base old.toml       also lists what differs
  tidegate config check press.signed --config edge.toml  as that gateway checks it

For a local configuration, the command prints the settings in effect, with the variables of edge.env or cloud.env in the
same directory. Without a file, it checks TIDEGATE_CONFIG, or else a standalone in this directory, or else the installed
files, or else the defaults.

A document is the part of a gateway's configuration that can be pushed: everything except the gateway's identity
([gateway]), what documents may do ([downlink]), its tenant and the log format. Settings that need a restart, such as
[commands] and [tls], must match the local configuration. Other files, and other addresses for a local token or
password, need downlink.allowed_files or downlink.allowed_servers on the gateway.

With --config, a signed document, assignment or command must also have a signature that the gateway trusts, and must not
have expired. The command does not know which versions the gateway has already accepted. A file named *.signed
fails without a signature.

Exit codes: 0 valid; 64 invalid; 75 a file that the local configuration needs is missing or damaged.";

const ROLES: &[(&str, Mode)] = &[("edge", Mode::Edge), ("cloud", Mode::Cloud)];

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Document, as plain TOML or signed; or a local configuration with the name edge.toml or cloud.toml
    file: Option<PathBuf>,
    /// Local configuration to check, or to apply the document to
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the file as the local configuration of `tidegate edge` or `tidegate cloud` [default: as its sections say]
    #[arg(long, value_parser = one_of(ROLES), conflicts_with = "base")]
    role: Option<Mode>,
    /// Earlier document to compare the document with
    #[arg(long, value_name = "FILE", requires = "file")]
    base: Option<PathBuf>,
    /// Rego policy that the document must satisfy, such as config/policy.rego; can be repeated
    #[cfg_attr(feature = "cloud", arg(long, value_name = "FILE", requires = "file", conflicts_with = "role"))]
    #[cfg_attr(not(feature = "cloud"), arg(skip))]
    policy: Vec<PathBuf>,
}

impl Args {
    /// Returns the file, unless it is a local configuration.
    fn document(&self) -> Option<&Path> {
        let file = self.file.as_deref()?;
        let needs_document = self.config.is_some() || self.base.is_some() || !self.policy.is_empty();
        let is_local =
            self.role.is_some() || file.ends_with("edge.toml") || file.ends_with("cloud.toml") || is_for_server(file);
        (needs_document || !is_local).then_some(file)
    }

    /// Only this check reads `TIDEGATE_CONFIG`. It often names the server's file, to which no document applies.
    fn local_file(&self) -> Option<PathBuf> {
        let from_env = std::env::var_os("TIDEGATE_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from);
        self.file.clone().or_else(|| self.config.clone()).or(from_env)
    }
}

pub(super) fn run(args: &Args) -> ExitCode {
    match args.document() {
        Some(file) => exit_code(document::check(file, args).map(|out| print(&out))),
        None => local::run(args.local_file().as_deref(), args.role),
    }
}

/// Returns whether `file` has a server's sections. It leaves a pipe alone, which can be read only once.
fn is_for_server(file: &Path) -> bool {
    if !file.is_file() {
        return false;
    }
    let Ok(document) = Document::load(Some(file)) else { return false };
    document.parse().is_ok_and(|root| by_sections(&root) == Some(Mode::Cloud))
}
