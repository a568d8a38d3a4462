//! `tidegate keys bundle`: signs a trust bundle with new addresses or a colleague's key, or the first one.

use std::path::{Path, PathBuf};

use super::address_check;
use super::signer::{Signer, SignerArgs};
use crate::credentials::bundle::{self, Changes};
use crate::credentials::new_key::NewKey;
use crate::credentials::server_certificate::ServerCertificate;
use crate::credentials::server_files::{self, OFFLINE_DIR, ROOT_KEYS};
use crate::installation::embedded;
use crate::server::pulsar_args::{ServiceUrlError, service_url};
use crate::terminal::error::CliError;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_fleet::artifact::bundle::split_address;
use tidegate_fleet::artifact::{PublicKey, TrustBundle};
use tidegate_pulsar::wire::Address;

pub(super) const AFTER: &str = "\
The trust bundle tells joined gateways where the server and the broker are, and which CAs and signing keys to trust.
This command takes the tenant, the broker's CAs and the controller key from cloud.toml, and keeps all other values.
It tries each new address. It asks before it signs other addresses or CAs, or a change that no option asked for. Run it
on the server, or on a copy of its configuration directory.

  tidegate keys bundle --key root-1.key --address new.example:6651 --address new.example:8900
  tidegate keys bundle --key root-1.key --artifact-key tidegate-pub-ed25519:...

Keep an old address reachable until \"tidegate gateways list\" shows that all gateways have the bundle. They keep asking
the addresses in the last bundle of the spare root key, so sign with that key when you give an address up for good.

For the first bundle of a server without \"tidegate init\", it creates the root keys as that command does.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Address at which gateways reach this server; can be repeated. New hosts are added to the certificate. With the
    /// embedded broker, gateways also deliver there, unless the port is that of http.listen
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    address: Vec<String>,
    /// Service URL to which gateways deliver; can be repeated. Also removes earlier standby clusters
    #[arg(long, value_name = "URL", value_parser = service_url)]
    pulsar: Vec<Address>,
    /// Cluster for failover, as in uplink.standby; can be repeated
    #[arg(long, value_name = "'NAME URL'", value_parser = standby)]
    standby: Vec<String>,
    /// PEM file with the CA certificates of a server certificate that Tidegate did not issue
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Public key from "tidegate keys signing" that may also sign documents, device lists and models; can be repeated
    #[arg(long, value_name = "PUBLIC KEY", value_parser = PublicKey::parse)]
    artifact_key: Vec<PublicKey>,
    #[command(flatten)]
    signer: SignerArgs,
}

/// The value of an option has the wrong form.
#[derive(Debug, thiserror::Error)]
enum ArgumentError {
    #[error("expected HOST:PORT")]
    Address,
    #[error("expected a cluster's name, a space and its service URL")]
    Standby,
    #[error(transparent)]
    ServiceUrl(#[from] ServiceUrlError),
}

fn address(text: &str) -> Result<String, ArgumentError> {
    split_address(text).ok_or(ArgumentError::Address)?;
    Ok(text.to_owned())
}

fn standby(text: &str) -> Result<String, ArgumentError> {
    let (name, url) = text.split_once(' ').ok_or(ArgumentError::Standby)?;
    Ok(format!("{name} {}", service_url(url)?))
}

pub(super) fn run(args: &Args, clock: &Clock) -> Result<String, CliError> {
    let mut changes = Changes {
        addresses: args.address.clone(),
        cas: args.ca_file.as_deref().map(server_files::read_cas).transpose()?.unwrap_or_default(),
        pulsar: args.pulsar.iter().map(Address::to_string).collect(),
        standby: args.standby.clone(),
        artifact_keys: args.artifact_key.clone(),
        ..Changes::default()
    };
    if let Some(root_file) = missing_root_file(&args.signer)? {
        return create_roots(args, changes, &root_file, clock);
    }
    let mut signer = Signer::open(&args.signer, clock)?;
    match &signer.previous {
        None => changes.root_keys = signer.keys.iter().map(|key| key.public().clone()).collect(),
        Some(previous) => {
            let mut used = previous.keys().chain(&previous.revoked).filter(|key| !previous.artifact_keys.contains(key));
            if let Some(id) = used.find(|key| args.artifact_key.contains(key)).map(PublicKey::id) {
                return Err(CliError::usage(format!("the key {id} is revoked or has another role; create a new one")));
            }
        }
    }
    let new = signer.draft(&changes)?;
    signer.confirm(&plan(&signer, &new), &asked_for(args, &signer), &new)?;
    Ok(signer.save(&new)?.trim_end().to_owned())
}

/// Describes the changes that can cut gateways off. The text is empty if there are none.
fn plan(signer: &Signer, new: &TrustBundle) -> String {
    let Some(previous) = &signer.previous else { return String::new() };
    let mut changes = address_check::describe_changes(previous, new);
    if new.cas != previous.cas {
        changes += "  The CA certificates change.\n";
    }
    if changes.is_empty() {
        return changes;
    }
    for certificate in ServerCertificate::all_of(&signer.config) {
        // Saving the bundle adds its hosts to a certificate that Tidegate has issued.
        let addresses: &[String] = if certificate.can_be_renewed() { &[] } else { &new.addresses };
        for problem in bundle::certificate_problems(&certificate, &new.cas, addresses) {
            changes += &format!("  The bundle MAY BE WRONG: it {problem}\n");
        }
    }
    format!(
        "This changes how gateways reach the server:\n{changes}After a mistake, they deliver nothing until they have \
         fetched a corrected bundle from the old address.\n"
    )
}

/// Returns the place for the everyday root key, if this server has no bundle and no root key yet.
fn missing_root_file(args: &SignerArgs) -> Result<Option<PathBuf>, CliError> {
    let given = args.config.config.as_deref();
    let Some(config_file) = embedded::cloud_config_file(given) else { return Ok(None) };
    let file = config_file.with_file_name(OFFLINE_DIR).join(ROOT_KEYS[0]);
    if !args.key.is_empty() || file.exists() {
        return Ok(None);
    }
    let has_bundle = bundle::load(&embedded::load_cloud_config(given)?)?.is_some();
    Ok(if has_bundle { None } else { Some(file) })
}

fn create_roots(args: &Args, changes: Changes, root_file: &Path, clock: &Clock) -> Result<String, CliError> {
    let root = NewKey::generate()?;
    let spare = NewKey::generate()?;
    let mut signer = Signer::with_keys(&args.signer, || Ok(vec![root.secret()?]), clock)?;
    let new = signer.draft(&Changes { root_keys: vec![root.public().clone(), spare.public().clone()], ..changes })?;
    signer.confirm(
        &format!("This creates the root key {}.\n", root_file.display()),
        &asked_for(args, &signer),
        &new,
    )?;
    let dir = root_file.with_file_name("");
    files::create_data_dir(&dir).map_err(|e| CliError::cannot_write(&dir, &e))?;
    spare.print_as_spare_root()?;
    root.save_encrypted(root_file)?;
    Ok(signer.save(&new)?.trim_end().to_owned())
}

/// Returns the labels of the rows that the options change.
fn asked_for(args: &Args, signer: &Signer) -> Vec<&'static str> {
    let is_embedded = signer.config.is_embedded;
    let moves_broker = is_embedded && !args.address.is_empty() && signer.trusted.is_some();
    let rows = [
        ("addresses", !args.address.is_empty()),
        ("CAs", args.ca_file.is_some()),
        ("broker", !args.pulsar.is_empty() || moves_broker),
        ("standby", !args.pulsar.is_empty() || !args.standby.is_empty()),
        ("artifact keys", !args.artifact_key.is_empty()),
        ("broker's CAs", is_embedded && args.ca_file.is_some()),
    ];
    rows.into_iter().filter(|(_, is_asked_for)| *is_asked_for).map(|(label, _)| label).collect()
}
