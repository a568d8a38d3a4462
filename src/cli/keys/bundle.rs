//! `tidegate keys bundle`: signs a new trust bundle, and changes the server's certificate and CA with it.

use std::path::PathBuf;

use super::signer::{Signer, SignerArgs};
use crate::shared::bundle::Changes;
use crate::shared::error::CliError;
use crate::shared::pulsar_args::service_url;
use crate::shared::server_files;
use tidegate_common::sys::clock::Clock;
use tidegate_fleet::artifact::bundle::split_address;
use tidegate_fleet::artifact::{KeyId, TrustBundle};
use tidegate_pulsar::wire::Address;

pub(super) const AFTER: &str = "\
The trust bundle tells joined gateways where the server and the broker are, and which CAs and signing keys to trust.
This command takes the signing keys, the tenant and Pulsar's CAs from cloud.toml, and keeps what no option changes. A
key that is no longer there is revoked for good. Before the command signs, it shows each change that no option asked
for, and waits for your answer. If none of the given keys has signed a bundle in the file, it shows everything. Run it
on the server, or on a copy of its configuration directory. Only a new controller key needs a restart.

  tidegate keys bundle --key root-1.key                 after a change of cloud.toml
  tidegate keys bundle --key root-1.key --revoke 0123456789abcdef
  tidegate keys bundle --key root-1.key --new-ca
  tidegate keys bundle --address new.example:6651 --address new.example:8900
  tidegate keys bundle --key root-2.key                 after a change of control.root_keys

Connected gateways get the bundle within a minute, and \"tidegate nodes\" shows which ones lack it. Every gateway also
asks for it at each start and once a day. Keep an old address reachable until all gateways have the bundle.

The second root key is the spare. Only it changes the root keys, and its bundles win over all that the first has
signed. Gateways keep asking the addresses in its last bundle, so sign with it when you give an address up for good.

A revoked key or the spare root starts a new epoch. Gateways then accept no earlier assignment, whatever its
number, and get their current one again.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Replace the server's CA, certificate and key
    #[arg(long, conflicts_with = "ca_file")]
    new_ca: bool,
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
    /// ID of a key to revoke, even if cloud.toml still lists it; can be repeated
    #[arg(long, value_name = "KEY ID", value_parser = KeyId::parse)]
    revoke: Vec<KeyId>,
    #[command(flatten)]
    signer: SignerArgs,
}

fn address(text: &str) -> Result<String, String> {
    split_address(text).map(|_| text.to_owned()).ok_or_else(|| "expected HOST:PORT".to_owned())
}

fn standby(text: &str) -> Result<String, String> {
    let (name, url) = text.split_once(' ').ok_or("expected a cluster's name, a space and its service URL")?;
    Ok(format!("{name} {}", service_url(url)?))
}

pub(super) fn run(args: &Args, clock: &Clock) -> Result<String, CliError> {
    let mut signer = Signer::open(&args.signer, clock)?;
    let changes = Changes {
        addresses: args.address.clone(),
        cas: args.ca_file.as_deref().map(server_files::read_cas).transpose()?.unwrap_or_default(),
        pulsar: args.pulsar.iter().map(Address::to_string).collect(),
        standby: args.standby.clone(),
        revoke: args.revoke.clone(),
        controller: None,
    };
    let old = signer.previous.clone();
    let new = signer.draft(&changes)?;
    if let Some(id) = args.revoke.iter().find(|id| new.revoked.iter().all(|key| key.id() != **id)) {
        return Err(CliError::usage(format!("no trust bundle lists the key {id}; check the ID")));
    }
    if old.as_ref().is_some_and(|old| new.root_keys.len() < old.root_keys.len().min(2)) {
        return Err(CliError::usage(
            "the bundle would have no spare root; list the new everyday root and then the spare in control.root_keys",
        ));
    }
    signer.confirm("", &asked_for(args, &signer), &new)?;
    let text = if args.new_ca { signer.save_with_new_ca(&new)? } else { signer.save(&new)? };
    Ok(text.trim_end().to_owned() + &next_steps(old.as_ref(), &new))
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
        ("broker's CAs", is_embedded && args.ca_file.is_some()),
    ];
    rows.into_iter().filter(|(_, is_asked_for)| *is_asked_for).map(|(label, _)| label).collect()
}

/// Says what the keys that `new` revokes leave to do.
fn next_steps(old: Option<&TrustBundle>, new: &TrustBundle) -> String {
    let Some(old) = old else { return String::new() };
    let mut text = String::new();
    for (keys, step) in [
        (&old.controller_keys, "Restart every cloud process, so that it signs with the new controller key."),
        (&old.artifact_keys, "Sign the documents, device lists and models of the revoked artifact key again."),
        (&old.release_keys, "Gateways stop running the releases of the revoked release key. Publish them again."),
        (
            &old.root_keys,
            "Replace the tokens that name the revoked root key: its thief can pose as the server to them.",
        ),
    ] {
        if keys.iter().any(|key| new.revoked.contains(key)) {
            text = text + "\n" + step;
        }
    }
    text
}
