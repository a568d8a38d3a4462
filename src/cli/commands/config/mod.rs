//! `tidegate config`: validates, signs, pushes, changes and rolls back configuration documents for gateways.

mod apply;
mod change;
mod check;
mod diff;
mod difference;
mod history;
mod layer_text;
mod preview;
mod push;
mod replaced_tables;
mod rollback;
mod show;
mod sign;
mod verify;

use std::path::Path;

use clap::Subcommand;

use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::files::read;
use crate::terminal::output::print;
use tidegate_api::gateways::GatewayView;
use tidegate_api::routes::Operation;
use tidegate_config::layers::{Layer, LayerDocument};
use tidegate_fleet::artifact::envelope::ENVELOPE_BYTES_MAX;
use tidegate_fleet::artifact::{Envelope, PayloadKind, Sha256Digest};

const AFTER: &str = "\
To change one key:
  tidegate config set log.level=debug --gateway press-7 --wait

To push a configuration document to gateways:
  tidegate keys signing anna.key   creates a key and shows how to make gateways trust it
  tidegate config check press.toml --policy config/policy.rego
  tidegate config sign press.toml --key anna.key --version 1 --out press.signed
  tidegate config verify press.signed --config edge.toml
  tidegate gateways list           lists the gateways and what each one runs
  tidegate config push press.signed --group plant-7 --wait
  tidegate config show --gateway press-7
  tidegate config history --gateway press-7";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum ConfigCommand {
    /// Validate a configuration document and list all errors
    #[command(after_long_help = check::AFTER)]
    Check(check::Args),
    /// Compare configuration documents, or preview a document's changes
    #[command(after_long_help = diff::AFTER)]
    Diff(diff::Args),
    /// Validate and sign a configuration document
    #[command(after_long_help = sign::AFTER)]
    Sign(sign::Args),
    /// Verify a signed file as a gateway would
    #[command(after_long_help = verify::AFTER)]
    Verify(verify::Args),
    /// Sign a configuration document and roll it out
    #[cfg(feature = "cloud")]
    #[command(after_long_help = push::AFTER)]
    Push(Box<push::Args>),
    /// Set keys in a layer, keep its others, and roll it out
    #[cfg(feature = "cloud")]
    #[command(after_long_help = change::AFTER)]
    Set(Box<change::SetArgs>),
    /// Remove keys from a layer, and roll it out
    #[cfg(feature = "cloud")]
    #[command(after_long_help = change::AFTER)]
    Unset(Box<change::UnsetArgs>),
    /// Change a layer in an editor, and roll it out
    #[cfg(feature = "cloud")]
    #[command(after_long_help = change::AFTER)]
    Edit(Box<change::LayerArgs>),
    /// Make the fleet's configuration match a directory
    #[cfg(feature = "cloud")]
    #[command(after_long_help = apply::AFTER)]
    Apply(Box<apply::Args>),
    /// Print a gateway's effective configuration and its sources
    #[command(after_long_help = show::AFTER)]
    Show(show::Args),
    /// Return gateways to an earlier configuration
    #[cfg(feature = "cloud")]
    #[command(after_long_help = rollback::AFTER)]
    Rollback(Box<rollback::Args>),
    /// Show who changed which keys, and when
    #[cfg(feature = "cloud")]
    #[command(after_long_help = history::AFTER)]
    History(history::Args),
}

pub fn run(command: &ConfigCommand) -> Result<(), CliError> {
    let out = match command {
        ConfigCommand::Check(args) => check::run(args)?,
        ConfigCommand::Diff(args) => diff::run(args)?,
        ConfigCommand::Sign(args) => sign::run(args)?,
        ConfigCommand::Verify(args) => verify::run(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::Push(args) => push::run(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::Set(args) => change::set(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::Unset(args) => change::unset(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::Edit(args) => change::edit(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::Apply(args) => apply::run(args)?,
        ConfigCommand::Show(args) => show::run(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::Rollback(args) => rollback::run(args)?,
        #[cfg(feature = "cloud")]
        ConfigCommand::History(args) => history::run(args)?,
    };
    print(&out);
    Ok(())
}

/// Fetches a stored document from the cloud, without verifying its signature.
fn fetch(cloud: &CloudClient, sha256: Sha256Digest) -> Result<LayerDocument, CliError> {
    let envelope = cloud.envelope(Operation::GetDocument.at(&[&sha256.to_string()]))?;
    let text = String::from_utf8_lossy(envelope.unverified_payload());
    LayerDocument::parse(&sha256.to_string(), &text).map_err(CliError::usage)
}

/// Returns the layers that are assigned to a gateway, with the digests of their documents.
fn layers_of(gateway: &GatewayView) -> Vec<(Layer, Sha256Digest)> {
    let Some(assignment) = &gateway.assignment else { return Vec::new() };
    assignment.document.layers.iter().filter_map(|entry| Some((entry.layer.clone(), entry.sha256?))).collect()
}

/// Returns the digest of the document that is assigned to a gateway in `layer`.
fn document_in(gateway: &GatewayView, layer: &Layer) -> Option<Sha256Digest> {
    gateway.assignment.as_ref()?.document.layers.iter().find(|entry| entry.layer == *layer)?.sha256
}

/// Returns whether a gateway is among those that `layer` is for.
fn is_within(gateway: &GatewayView, layer: &Layer) -> bool {
    let Layer::Group(group) = layer else { return true };
    gateway.groups.iter().any(|name| *name == **group)
}

/// Contents of a document file: plain TOML or a signed envelope.
enum DocumentFile {
    Text(String),
    Signed(Envelope),
}

impl DocumentFile {
    fn read(path: &Path) -> Result<Self, CliError> {
        let name = path.display();
        let bytes = read(path, ENVELOPE_BYTES_MAX)?;
        // A TOML file cannot start with a brace, so this is a JSON envelope.
        if bytes.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'{') {
            let envelope = Envelope::decode(&bytes).map_err(|e| {
                CliError::usage(format!(
                    "{name} is not a valid signed file: {e}; create one with `tidegate config sign`"
                ))
            })?;
            return Ok(Self::Signed(envelope));
        }
        let text = String::from_utf8(bytes.to_vec())
            .map_err(|_| CliError::usage(format!("{name} is not valid UTF-8; save the file as UTF-8 text")))?;
        Ok(Self::Text(text))
    }

    /// Returns the document's TOML text without verifying any signature.
    fn document(path: &Path) -> Result<String, CliError> {
        match Self::read(path)? {
            Self::Text(text) => Ok(text),
            Self::Signed(envelope) if envelope.kind() == Some(PayloadKind::Config) => {
                String::from_utf8(envelope.unverified_payload().to_vec())
                    .map_err(|_| CliError::usage(format!("{}: the signed document is not UTF-8", path.display())))
            }
            Self::Signed(envelope) => {
                let kind =
                    envelope.kind().map_or_else(|| "a payload of unknown type".to_owned(), |kind| format!("a {kind}"));
                Err(CliError::usage(format!("{} contains {kind}, not a configuration document", path.display())))
            }
        }
    }
}
