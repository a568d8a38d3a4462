//! `tidegate keys bundle`: signs a new trust bundle, and changes the server's certificate and CA with it.

use std::io::{self, IsTerminal as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::shared::args::ConfigArgs;
use crate::shared::bundle::{self, Changes};
use crate::shared::error::CliError;
use crate::shared::files::secret_key;
use crate::shared::local_process::LocalCloud;
use crate::shared::pulsar_args::service_url;
use crate::shared::server_certificate::ServerCertificate;
use crate::shared::server_files::{self, ROOT_KEYS};
use crate::shared::service::act_as_service;
use crate::shared::terminal::print_error;
use crate::shared::{authority, embedded};
use tidegate_common::sys::clock::Clock;
use tidegate_config::CloudConfig;
use tidegate_fleet::artifact::bundle::split_address;
use tidegate_fleet::artifact::{CaCertificate, KeyId, PublicKey, SecretKey, Signing, TrustBundle};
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

/// How long a running cloud may take to load a new certificate. It checks its files every two seconds.
const RELOAD_MAX: Duration = Duration::from_secs(10);

const RELOAD_POLL: Duration = Duration::from_millis(100);

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// File with a secret root key; can be repeated [default: the first one from `tidegate init`, while it is here]
    #[arg(short, long, value_name = "FILE")]
    key: Vec<PathBuf>,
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
    /// Sign without asking, whatever the server's files say; not for a server that may have been broken into
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    config: ConfigArgs,
}

fn address(text: &str) -> Result<String, String> {
    split_address(text).map(|_| text.to_owned()).ok_or_else(|| "expected HOST:PORT".to_owned())
}

fn standby(text: &str) -> Result<String, String> {
    let (name, url) = text.split_once(' ').ok_or("expected a cluster's name, a space and its service URL")?;
    Ok(format!("{name} {}", service_url(url)?))
}

pub(super) fn run(args: &Args, clock: &Clock) -> Result<String, CliError> {
    let config = embedded::load_cloud_config(args.config.config.as_deref())?;
    let (previous, keys, now) = (bundle::load(&config)?, root_keys(args)?, authority::now(clock)?);
    let certificates = ServerCertificate::all_of(&config);
    for own in &certificates {
        act_as_service(own.dir()).and_then(|_service| own.finish_new_ca())?;
    }
    let changes = Changes {
        addresses: args.address.clone(),
        cas: args.ca_file.as_deref().map(server_files::read_cas).transpose()?.unwrap_or_default(),
        pulsar: args.pulsar.iter().map(Address::to_string).collect(),
        standby: args.standby.clone(),
        revoke: args.revoke.clone(),
    };
    let old = previous.as_ref().map(|signed| &signed.bundle);
    let mut new = bundle::next(&config, old, &changes)?;
    if let Some(id) = args.revoke.iter().find(|id| new.revoked.iter().all(|key| key.id() != **id)) {
        return Err(CliError::usage(format!("no trust bundle lists the key {id}; check the ID")));
    }
    let trusted = bundle::load_signed_by(&config, &keys);
    let is_spare = keys.iter().any(|key| old.unwrap_or(&new).spare_roots().contains(key.public()));
    let now_ms = u64::try_from(now.timestamp_millis()).unwrap_or(0);
    let checked = trusted.as_ref().filter(|_| keys.len() == 1);
    new = new.numbered(Signing { previous: old, checked, is_spare, wants_new_epoch: false, now_ms });
    if old.is_some_and(|old| new.root_keys.len() < old.root_keys.len().min(2)) {
        return Err(CliError::usage(
            "the bundle would have no spare root; list the new everyday root and then the spare in control.root_keys",
        ));
    }
    // Find every mistake before a file changes.
    bundle::sign(&config, &new, &keys)?;
    confirm(args, &config, trusted.as_ref(), &new)?;
    if args.new_ca {
        let [own] = &certificates[..] else {
            return Err(CliError::usage("--new-ca needs one certificate for [tls] and [broker]; name the same files"));
        };
        new = replace_ca(&config, own, &new, &keys, clock)?;
    } else {
        for own in certificates.iter().filter(|own| own.can_be_renewed()) {
            let hosts = hosts_of(own, &new);
            if hosts != own.hosts() {
                act_as_service(own.dir()).and_then(|_service| own.reissue(&hosts, now))?;
            }
        }
    }
    bundle::save(&config, &new, &keys)?;
    bundle::problems(&config).iter().for_each(|problem| eprintln!("tidegate: warning: {problem}"));
    Ok(describe(&new) + &next_steps(old, &new))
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

/// Asks before anything is signed that only the server's files vouch for. `trusted` is the previous bundle, if a given
/// key has signed it.
fn confirm(
    args: &Args,
    config: &CloudConfig,
    trusted: Option<&TrustBundle>,
    new: &TrustBundle,
) -> Result<(), CliError> {
    let is_asked_for = |label| match label {
        "addresses" => !args.address.is_empty(),
        "CAs" => args.ca_file.is_some(),
        "broker" => !args.pulsar.is_empty() || config.is_embedded && !args.address.is_empty() && trusted.is_some(),
        "standby" => !args.pulsar.is_empty() || !args.standby.is_empty(),
        "broker's CAs" => config.is_embedded && args.ca_file.is_some(),
        "epoch" => true,
        _ => false,
    };
    let revoked: Vec<String> = args.revoke.iter().map(ToString::to_string).collect();
    let differs = |now: &[String], before: &[String]| {
        let is_kept = |value: &&String| !revoked.contains(value);
        now.iter().filter(is_kept).ne(before.iter().filter(is_kept))
    };
    let mut changes = String::new();
    for ((label, now), (_, before)) in rows(new).into_iter().zip(trusted.map(rows).unwrap_or_default()) {
        if differs(&now, &before) && !is_asked_for(label) {
            changes += &format!("  {label:16} [{}], was [{}]\n", now.join(", "), before.join(", "));
        }
    }
    if changes.is_empty() {
        return Ok(());
    }
    print_error(&match trusted {
        Some(_) => format!("The server's files would also change this:\n{changes}"),
        None => {
            format!("No given key has signed the previous bundle, so check all of version {}:\n{changes}", new.version)
        }
    });
    let mut answer = String::new();
    if !args.yes && io::stdin().is_terminal() {
        print_error("Every gateway will trust this. Sign it? [y/N] ");
        io::stdin().read_line(&mut answer).map_err(CliError::usage)?;
    }
    match args.yes || matches!(answer.trim(), "y" | "yes") {
        true => Ok(()),
        false => Err(CliError::usage(
            "nothing was signed; if you made these changes, confirm them or pass --yes, and otherwise restore the \
             server's configuration from a backup",
        )),
    }
}

fn root_keys(args: &Args) -> Result<Vec<SecretKey>, CliError> {
    if !args.key.is_empty() {
        return args.key.iter().map(|file| secret_key(file)).collect();
    }
    let config = embedded::cloud_config_file(args.config.config.as_deref());
    let file = config.and_then(|config| server_files::offline_key(&config, ROOT_KEYS[0]));
    Ok(vec![secret_key(
        &file.ok_or_else(|| CliError::usage("no root key is on this server; pass one with --key FILE"))?,
    )?])
}

/// Returns the hosts in the certificate, followed by those that only `bundle` has.
fn hosts_of(own: &ServerCertificate, bundle: &TrustBundle) -> Vec<String> {
    let mut hosts = own.hosts();
    for (host, _) in bundle.addresses.iter().filter_map(|address| split_address(address)) {
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    hosts
}

/// Puts a new CA into use, and returns the bundle that no longer trusts the old one.
///
/// Meanwhile the saved bundle lists both. So gateways can verify the server wherever this is interrupted.
fn replace_ca(
    config: &CloudConfig,
    own: &ServerCertificate,
    bundle: &TrustBundle,
    keys: &[SecretKey],
    clock: &Clock,
) -> Result<TrustBundle, CliError> {
    let (hosts, now) = (hosts_of(own, bundle), authority::now(clock)?);
    let new = act_as_service(own.dir()).and_then(|_service| own.prepare_new_ca(&hosts, now))?;
    // The files are not read again, because they may have changed since the operator confirmed them.
    let with_cas = |before: &TrustBundle, cas: Vec<CaCertificate>| {
        let mut next = before.clone();
        next.former_cas.extend(before.cas.iter().filter(|ca| !cas.contains(ca)).map(CaCertificate::fingerprint));
        if config.is_embedded {
            next.broker.cas.clone_from(&cas);
        }
        TrustBundle { version: before.version + 1, cas, ..next }
    };
    let both = with_cas(bundle, [std::slice::from_ref(&new), &bundle.cas].concat());
    bundle::save(config, &both, keys)?;
    act_as_service(own.dir()).and_then(|_service| own.commit_new_ca())?;
    let (cloud, started) = (LocalCloud::of(config), Instant::now());
    let is_running = || TcpStream::connect_timeout(&config.http.listen, RELOAD_POLL).is_ok();
    while cloud.get("/healthz").is_err() && is_running() && started.elapsed() < RELOAD_MAX {
        std::thread::sleep(RELOAD_POLL);
    }
    Ok(with_cas(&both, vec![new]))
}

/// Returns all that gateways take from `bundle`, with labels.
fn rows(bundle: &TrustBundle) -> [(&'static str, Vec<String>); 12] {
    let ids = |keys: &[PublicKey]| keys.iter().map(|key| key.id().to_string()).collect();
    let fingerprints = |cas: &[CaCertificate]| cas.iter().map(|ca| ca.fingerprint().into()).collect();
    let broker = &bundle.broker;
    [
        ("addresses", bundle.addresses.clone()),
        ("CAs", fingerprints(&bundle.cas)),
        ("broker", broker.pulsar.clone()),
        ("standby", broker.standby.clone()),
        ("broker's CAs", fingerprints(&broker.cas)),
        ("tenant, cluster", vec![broker.tenant.clone(), broker.cluster.clone()]),
        ("root keys", ids(&bundle.root_keys)),
        ("artifact keys", ids(&bundle.artifact_keys)),
        ("release keys", ids(&bundle.release_keys)),
        ("controller keys", ids(&bundle.controller_keys)),
        ("revoked keys", ids(&bundle.revoked)),
        ("epoch", vec![bundle.epoch.to_string()]),
    ]
}

fn describe(bundle: &TrustBundle) -> String {
    let filled = rows(bundle).into_iter().filter(|(_, values)| !values.is_empty());
    let rows =
        filled.map(|(label, values)| format!("\n  {label:16} {}", values.join(", "))).collect::<Vec<_>>().concat();
    format!(
        "Signed trust bundle {}. \"tidegate nodes\" shows which gateways still lack it.{rows}",
        bundle.full_version()
    )
}
