//! Drafts, shows and signs the next trust bundle, for the commands that need a root key.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::signed_items::short_id;
use crate::client::local_process::{LocalCloud, is_cloud_running};
use crate::credentials::authority;
use crate::credentials::bundle::{self, Changes};
use crate::credentials::key_file::secret_key;
use crate::credentials::server_certificate::ServerCertificate;
use crate::credentials::server_files::{self, ROOT_KEYS};
use crate::installation::embedded;
use crate::installation::service::act_as_service;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use tidegate_api::routes::Operation;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_fleet::artifact::bundle::split_address;
use tidegate_fleet::artifact::{CaCertificate, PublicKey, SecretKey, Signing, TrustBundle};

/// How long a running cloud may take to load a new certificate. It checks its files every two seconds.
const RELOAD_MAX: Duration = Duration::from_secs(10);

const RELOAD_POLL: Duration = Duration::from_millis(100);

#[derive(clap::Args, Clone, Debug)]
pub struct SignerArgs {
    /// File with a secret root key; can be repeated [default: the first one from `tidegate init`, while it is here]
    #[arg(short, long, value_name = "FILE")]
    pub key: Vec<PathBuf>,
    /// Sign without asking, whatever the server says; not for a server that may have been broken into
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    pub config: ConfigArgs,
}

/// The server's configuration and bundle, with the root keys that the operator has given.
pub struct Signer {
    pub config: CloudConfig,
    pub keys: Vec<SecretKey>,
    /// The newest bundle in the file. Whoever can write to the file may have made it.
    pub previous: Option<TrustBundle>,
    /// The last bundle that one of `keys` has signed.
    pub trusted: Option<TrustBundle>,
    now: Timestamp,
    is_confirmed: bool,
}

impl Signer {
    pub fn open(args: &SignerArgs, clock: &Clock) -> Result<Self, CliError> {
        Self::with_keys(args, || root_keys(args), clock)
    }

    /// Calls `keys`, which may ask for a passphrase, only if the server's files are usable.
    pub fn with_keys(
        args: &SignerArgs,
        keys: impl FnOnce() -> Result<Vec<SecretKey>, CliError>,
        clock: &Clock,
    ) -> Result<Self, CliError> {
        let config = embedded::load_cloud_config(args.config.config.as_deref())?;
        let previous = bundle::load(&config)?.map(|signed| signed.bundle);
        let keys = keys()?;
        for certificate in ServerCertificate::all_of(&config) {
            let _service = act_as_service(certificate.dir())?;
            certificate.finish_new_ca()?;
        }
        let trusted = bundle::load_signed_by(&config, &keys);
        Ok(Self { config, keys, previous, trusted, now: authority::now(clock)?, is_confirmed: args.yes })
    }

    /// Returns the next bundle. Fails if gateways would reject it.
    pub fn draft(&self, changes: &Changes) -> Result<TrustBundle, CliError> {
        let new = self.numbered(bundle::next(&self.config, self.previous.as_ref(), changes)?, false);
        bundle::sign(&self.config, &new, &self.keys)?;
        Ok(new)
    }

    /// Returns `new` with the versions and the epoch of the next bundle.
    pub fn numbered(&self, new: TrustBundle, wants_new_epoch: bool) -> TrustBundle {
        let previous = self.previous.as_ref();
        let is_spare = self.keys.iter().any(|key| previous.unwrap_or(&new).spare_roots().contains(key.public()));
        let now_ms = u64::try_from(self.now.as_millisecond()).unwrap_or(0);
        let checked = self.trusted.as_ref().filter(|_| self.keys.len() == 1);
        new.numbered(Signing { previous, checked, is_spare, wants_new_epoch, now_ms })
    }

    /// Shows `plan`, and all in `new` that only the server's files vouch for. Asks unless there is nothing to show.
    /// `asked_for` has the labels of the rows that the command itself changes.
    pub fn confirm(&self, plan: &str, asked_for: &[&str], new: &TrustBundle) -> Result<(), CliError> {
        let trusted = self.trusted.as_ref();
        let mut changes = String::new();
        for ((label, now), (_, before)) in rows(new).into_iter().zip(trusted.map(rows).unwrap_or_default()) {
            // A command's own change must not hide a key that only the server's file has.
            let is_asked_for = asked_for.contains(&label) && !self.file_changes(label) || label == "epoch";
            if now != before && !is_asked_for {
                changes += &format!("  {label:16} [{}], was [{}]\n", now.join(", "), before.join(", "));
            }
        }
        if plan.is_empty() && changes.is_empty() {
            return Ok(());
        }
        print_error(plan);
        if trusted.is_none() {
            let version = new.version;
            print_error(&format!("No given key has signed the previous bundle, so check all of version {version}:\n"));
        } else if !changes.is_empty() {
            print_error("The server's files would also change this:\n");
        }
        print_error(&changes);
        let mut answer = String::new();
        if !self.is_confirmed && io::stdin().is_terminal() {
            print_error("Every gateway will trust this. Sign it? [y/N] ");
            io::stdin().read_line(&mut answer).map_err(CliError::usage)?;
        }
        if self.is_confirmed || matches!(answer.trim(), "y" | "yes") {
            return Ok(());
        }
        if changes.is_empty() {
            return Err(CliError::usage("nothing was signed; confirm it in a terminal, or pass --yes"));
        }
        Err(CliError::usage(
            "nothing was signed; if you made these changes, confirm them or pass --yes, and otherwise restore the \
             server's configuration from a backup",
        ))
    }

    /// Returns whether the row `label` was changed in the bundle file without a signature of the operator's keys.
    fn file_changes(&self, label: &str) -> bool {
        let row = |bundle: &TrustBundle| rows(bundle).into_iter().find(|(name, _)| *name == label);
        self.previous.as_ref().map(row) != self.trusted.as_ref().map(row)
    }

    /// Signs and saves `new`, adds its hosts to the server's certificate, and returns the text to print.
    pub fn save(&mut self, new: &TrustBundle) -> Result<String, CliError> {
        for certificate in
            ServerCertificate::all_of(&self.config).iter().filter(|certificate| certificate.can_be_renewed())
        {
            let hosts = hosts_of(certificate, new);
            if hosts != certificate.hosts() {
                let _service = act_as_service(certificate.dir())?;
                certificate.reissue(&hosts, self.now)?;
            }
        }
        bundle::save(&self.config, new, &self.keys)?;
        self.previous = Some(new.clone());
        self.trusted = Some(new.clone());
        for problem in bundle::problems(&self.config) {
            eprintln!("tidegate: warning: {problem}");
        }
        Ok(format!(
            "Signed trust bundle {}. \"tidegate gateways list\" shows which gateways still lack it.\n{}",
            new.full_version(),
            describe(new)
        ))
    }

    /// Like [`Self::save`], and puts a new CA into use.
    ///
    /// Meanwhile the saved bundle lists both. So gateways can verify the server wherever this is interrupted.
    pub fn save_with_new_ca(&mut self, new: &TrustBundle) -> Result<String, CliError> {
        let config = &self.config;
        let [certificate] = &ServerCertificate::all_of(config)[..] else {
            return Err(CliError::usage("a new CA needs one certificate for [tls] and [broker]; name the same files"));
        };
        let ca = {
            let _service = act_as_service(certificate.dir())?;
            certificate.prepare_new_ca(&hosts_of(certificate, new), self.now)?
        };
        // The files are not read again, because they may have changed since the operator confirmed them.
        let with_cas = |before: &TrustBundle, cas: Vec<CaCertificate>| {
            let mut next = before.clone();
            next.former_cas.extend(before.cas.iter().filter(|ca| !cas.contains(ca)).map(CaCertificate::fingerprint));
            if config.is_embedded {
                next.broker.cas.clone_from(&cas);
            }
            TrustBundle { version: before.version + 1, cas, ..next }
        };
        let both = with_cas(new, [std::slice::from_ref(&ca), &new.cas].concat());
        bundle::save(config, &both, &self.keys)?;
        {
            let _service = act_as_service(certificate.dir())?;
            certificate.commit_new_ca()?;
        }
        // Each port loads the new certificate at its own time.
        let ports = [Some(LocalCloud::of(config)), LocalCloud::at_broker_port(config)];
        let has_old_certificate = || ports.iter().flatten().any(|port| port.get(Operation::CheckLiveness).is_err());
        let started = Instant::now();
        while has_old_certificate() && is_cloud_running(config) && started.elapsed() < RELOAD_MAX {
            std::thread::sleep(RELOAD_POLL);
        }
        let last = with_cas(&both, vec![ca]);
        self.save(&last)
    }
}

fn root_keys(args: &SignerArgs) -> Result<Vec<SecretKey>, CliError> {
    if !args.key.is_empty() {
        return args.key.iter().map(|file| secret_key(file)).collect();
    }
    let config = embedded::cloud_config_file(args.config.config.as_deref());
    let file = config.and_then(|config| server_files::offline_key(&config, ROOT_KEYS[0]));
    let file = file.ok_or_else(|| CliError::usage("no root key is on this server; pass one with --key FILE"))?;
    Ok(vec![secret_key(&file)?])
}

/// Returns the hosts in the certificate, followed by those that only `bundle` has.
fn hosts_of(certificate: &ServerCertificate, bundle: &TrustBundle) -> Vec<String> {
    let mut hosts = certificate.hosts();
    for (host, _) in bundle.addresses.iter().filter_map(|address| split_address(address)) {
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    hosts
}

/// Returns all that gateways take from `bundle`, with labels.
fn rows(bundle: &TrustBundle) -> [(&'static str, Vec<String>); 13] {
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
        ("kept manifests", bundle.kept_manifests.iter().map(short_id).collect()),
        ("epoch", vec![bundle.epoch.to_string()]),
    ]
}

pub fn describe(bundle: &TrustBundle) -> String {
    let mut text = String::new();
    for (label, values) in rows(bundle).into_iter().filter(|(_, values)| !values.is_empty()) {
        text += &format!("  {label:16} {}\n", values.join(", "));
    }
    text
}
