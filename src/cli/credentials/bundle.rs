//! Derives the next trust bundle from the last one and `cloud.toml`, signs it, and finds where they disagree.

use std::path::Path;

use super::authority::is_issued_by;
use super::key_file::secret_key;
use super::server_certificate::ServerCertificate;
use super::server_files::{covers, read_cas};
use crate::terminal::error::CliError;
use crate::terminal::files::{read, replace};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::security::certificates;
use tidegate_fleet::artifact::bundle::{is_loopback, split_address};
use tidegate_fleet::artifact::chain::CHAIN_BYTES_MAX;
use tidegate_fleet::artifact::{
    BrokerAccess, BundleChain, CaCertificate, Envelope, Fingerprint, KeyId, PublicKey, Rejection, SecretKey,
    Sha256Digest, TrustBundle,
};
use tidegate_provision::access;

const REMEDY: &str = "sign a new bundle with \"tidegate keys bundle\"";

/// What `cloud.toml` does not say. An empty list keeps the value of the previous bundle.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub addresses: Vec<String>,
    pub cas: Vec<CaCertificate>,
    pub pulsar: Vec<String>,
    pub standby: Vec<String>,
    /// The everyday root, and then the spare root.
    pub root_keys: Vec<PublicKey>,
    /// Keys to add to those of the previous bundle.
    pub artifact_keys: Vec<PublicKey>,
    pub release_keys: Vec<PublicKey>,
    /// Replaces the previous list, also with an empty one.
    pub kept_manifests: Option<Vec<Sha256Digest>>,
    pub revoke: Vec<KeyId>,
    /// The key that will be in `control.controller_key`.
    pub controller: Option<PublicKey>,
}

pub struct SignedBundle {
    pub bundle: TrustBundle,
    /// The root key that new tokens name.
    pub signer: PublicKey,
}

fn file_of(config: &CloudConfig) -> Result<&Path, CliError> {
    config.join.bundle_file.as_deref().ok_or_else(|| {
        CliError::usage(
            "join.bundle_file is not set; set up the server with `tidegate init`, or name an empty file there",
        )
    })
}

fn read_chain(config: &CloudConfig) -> Result<BundleChain, CliError> {
    let file = file_of(config)?;
    if !file.exists() {
        return Ok(BundleChain::default());
    }
    BundleChain::decode(&String::from_utf8_lossy(&read(file, CHAIN_BYTES_MAX)?))
        .map_err(|rejection| unusable(file, &rejection))
}

fn unusable(file: &Path, rejection: &Rejection) -> CliError {
    let reason = rejection.diagnosis().cause;
    CliError::usage(format!("cannot use join.bundle_file {}: {reason}; restore the file", file.display()))
}

/// Returns the newest bundle in `join.bundle_file`, or `None` if the file is empty.
pub fn load(config: &CloudConfig) -> Result<Option<SignedBundle>, CliError> {
    let file = file_of(config)?;
    let chain = read_chain(config)?;
    if chain.envelopes().is_empty() {
        return Ok(None);
    }
    let (bundle, signer) = chain.newest().map_err(|rejection| unusable(file, &rejection))?;
    Ok(Some(SignedBundle { bundle, signer }))
}

/// Returns the last bundle in `join.bundle_file` that one of `keys` has signed. [`load`] proves less, because whoever
/// can replace that file can sign it with root keys of their own.
pub fn load_signed_by(config: &CloudConfig, keys: &[SecretKey]) -> Option<TrustBundle> {
    let roots: Vec<PublicKey> = keys.iter().map(|key| key.public().clone()).collect();
    read_chain(config).ok()?.last_signed_by(&roots).ok()
}

/// Returns the text of `join.bundle_file` with `bundle` as its newest, after checking it as a gateway would.
pub fn sign(config: &CloudConfig, bundle: &TrustBundle, keys: &[SecretKey]) -> Result<String, CliError> {
    let previous = load(config)?.map(|signed| signed.bundle);
    let is_root = |key: &PublicKey| previous.iter().chain([bundle]).any(|known| known.root_keys.contains(key));
    if let Some(key) = keys.iter().map(SecretKey::public).find(|key| !is_root(key)) {
        return Err(CliError::usage(format!("the key {} is not a root key of the trust bundle; pass one", key.id())));
    }
    let envelope = keys.iter().fold(bundle.to_envelope(), Envelope::signed_by);
    match &previous {
        Some(previous) => previous.successor(&envelope),
        None => TrustBundle::signed_by(&bundle.root_keys, &envelope),
    }
    .map_err(CliError::usage)?;
    let mut chain = read_chain(config)?;
    chain.push(envelope);
    if chain.newest().is_err() {
        return Err(CliError::usage("no token could name a root key of this bundle; also pass a new root with --key"));
    }
    let text = chain.encode();
    BundleChain::decode(&text).map_err(CliError::usage)?;
    Ok(text)
}

pub fn save(config: &CloudConfig, bundle: &TrustBundle, keys: &[SecretKey]) -> Result<(), CliError> {
    replace(file_of(config)?, sign(config, bundle, keys)?.as_bytes(), 0o644)
}

/// Returns the bundle that follows `previous` and agrees with `config`.
pub fn next(config: &CloudConfig, previous: Option<&TrustBundle>, changes: &Changes) -> Result<TrustBundle, CliError> {
    let Addresses { joining: addresses, pulsar } = addresses_of(config, previous, changes);
    let cas = first_filled([&changes.cas, &issuers(config), previous.map_or(&[], |old| &old.cas[..])]);
    if addresses.is_empty() || cas.is_empty() && !addresses.iter().all(|address| is_loopback(address)) {
        let option = if addresses.is_empty() { "--address" } else { "--ca-file" };
        return Err(CliError::usage(format!(
            "the first trust bundle needs {option}; see `tidegate keys bundle --help`"
        )));
    }
    let former_cas = previous.map(|old| former_cas(old, &cas)).unwrap_or_default();
    let broker_cas = match &config.pulsar.ca_file {
        _ if config.is_embedded => cas.clone(),
        Some(file) => read_cas(file)?,
        None => Vec::new(),
    };
    let old_standby = previous.filter(|_| changes.pulsar.is_empty()).map_or(&[][..], |old| &old.broker.standby);
    let clusters = access::own_cluster_first(config);
    let own_name = clusters.first().map(|cluster| &cluster.name).or(config.pulsar.clusters.first());
    // The name is part of the producer names, so it outlasts a migration.
    let cluster = previous.map(|old| &old.broker.cluster).or(own_name).cloned().unwrap_or_default();
    let others = clusters.iter().filter(|other| other.name != cluster && !pulsar.contains(&other.service));
    let configured_standby: Vec<String> = others.map(|other| format!("{} {}", other.name, other.service)).collect();
    let broker = BrokerAccess {
        pulsar,
        tenant: config.pulsar.tenant.clone(),
        cluster,
        standby: first_filled([&changes.standby, old_standby, &configured_standby]),
        cas: broker_cas,
    };
    let controller_keys = match (&changes.controller, &config.control.controller_key) {
        (Some(key), _) => vec![key.clone()],
        (None, Some(file)) => vec![secret_key(file)?.public().clone()],
        (None, None) => previous.map(|old| old.controller_keys.clone()).unwrap_or_default(),
    };
    let mut bundle = TrustBundle {
        version: previous.map_or(1, |old| old.version + 1),
        spare_version: previous.map_or(0, |old| old.spare_version),
        spare_addresses: previous.map_or(&addresses, |old| &old.spare_addresses).clone(),
        epoch: previous.map_or(0, |old| old.epoch),
        addresses,
        cas,
        former_cas,
        broker,
        root_keys: first_filled([&changes.root_keys, previous.map_or(&[], |old| &old.root_keys[..])]),
        artifact_keys: extended(previous.map(|old| &old.artifact_keys[..]), &changes.artifact_keys),
        controller_keys,
        release_keys: extended(previous.map(|old| &old.release_keys[..]), &changes.release_keys),
        kept_manifests: changes
            .kept_manifests
            .as_ref()
            .or(previous.map(|old| &old.kept_manifests))
            .cloned()
            .unwrap_or_default(),
        revoked: previous.map(|old| old.revoked.clone()).unwrap_or_default(),
    };
    revoke(&mut bundle, previous, &changes.revoke);
    if previous.is_none() && bundle.artifact_keys.is_empty() {
        return Err(CliError::usage("the first trust bundle needs --artifact-key; see `tidegate keys signing --help`"));
    }
    Ok(bundle)
}

/// Returns the CAs of the server's certificates, or none if one of them comes from another CA.
fn issuers(config: &CloudConfig) -> Vec<CaCertificate> {
    let issuers: Option<Vec<_>> = ServerCertificate::all_of(config).iter().map(ServerCertificate::issuer).collect();
    let mut issuers = issuers.unwrap_or_default();
    issuers.dedup();
    issuers
}

/// Returns the CAs that `previous` or an earlier bundle had, and that are not among `cas`.
fn former_cas(previous: &TrustBundle, cas: &[CaCertificate]) -> Vec<Fingerprint> {
    let mut former = previous.former_cas.clone();
    former.extend(previous.cas.iter().map(CaCertificate::fingerprint));
    former.retain(|fingerprint| cas.iter().all(|ca| ca.fingerprint() != *fingerprint));
    former
}

fn extended(keys: Option<&[PublicKey]>, more: &[PublicKey]) -> Vec<PublicKey> {
    let mut keys = keys.unwrap_or_default().to_vec();
    for key in more {
        if !keys.contains(key) {
            keys.push(key.clone());
        }
    }
    keys
}

/// Revokes the keys with these `ids` and those that only `previous` lists, and takes all revoked keys off the lists.
fn revoke(bundle: &mut TrustBundle, previous: Option<&TrustBundle>, ids: &[KeyId]) {
    let listed: Vec<PublicKey> = bundle.keys().cloned().collect();
    for key in previous.into_iter().flat_map(TrustBundle::keys).chain(&listed) {
        if (ids.contains(&key.id()) || !listed.contains(key)) && !bundle.revoked.contains(key) {
            bundle.revoked.push(key.clone());
        }
    }
    let TrustBundle { root_keys, artifact_keys, controller_keys, release_keys, revoked, .. } = bundle;
    for keys in [root_keys, artifact_keys, controller_keys, release_keys] {
        keys.retain(|key| !revoked.contains(key));
    }
}

struct Addresses {
    /// Where gateways join and renew their credentials, as `host:port`.
    joining: Vec<String>,
    /// The service URLs to which they deliver.
    pulsar: Vec<String>,
}

fn addresses_of(config: &CloudConfig, previous: Option<&TrustBundle>, changes: &Changes) -> Addresses {
    let url_of = |address: &String| format!("pulsar+ssl://{address}");
    let mut addresses = previous.map(|old| old.addresses.clone()).unwrap_or_default();
    let mut pulsar = previous.map(|old| old.broker.pulsar.clone()).unwrap_or_default();
    // Only the embedded broker shares a port with joining. After a migration, nothing listens there.
    let (shared, rest): (Vec<String>, Vec<String>) =
        addresses.iter().cloned().partition(|address| pulsar.contains(&url_of(address)));
    if !config.is_embedded && !shared.is_empty() {
        addresses = first_filled([&rest, &shared]);
        pulsar.clear();
    }
    let default = if config.is_embedded && config.broker.tls_listen.is_some() {
        let of_broker = changes.addresses.iter().filter(|address| port_of(address) != Some(config.http.listen.port()));
        first_filled([&of_broker.map(url_of).collect::<Vec<_>>(), &pulsar])
    } else {
        first_filled([&pulsar, std::slice::from_ref(&config.pulsar.service)])
    };
    Addresses {
        joining: first_filled([&changes.addresses, &addresses]),
        pulsar: first_filled([&changes.pulsar, &default]),
    }
}

/// Returns the first list that is not empty.
fn first_filled<T: Clone, const N: usize>(lists: [&[T]; N]) -> Vec<T> {
    lists.into_iter().find(|list| !list.is_empty()).unwrap_or_default().to_vec()
}

fn port_of(address: &str) -> Option<u16> {
    split_address(address).map(|(_, port)| port)
}

/// Returns each way in which `join.bundle_file` disagrees with `config` or its certificates, as "problem; remedy".
pub fn problems(config: &CloudConfig) -> Vec<String> {
    if config.join.bundle_file.is_none() {
        return Vec::new();
    }
    let found = load(config).and_then(|signed| match signed {
        Some(SignedBundle { bundle, .. }) => disagreements(config, &bundle),
        None => Ok(vec!["is empty".to_owned()]),
    });
    match found {
        Ok(found) => found.iter().map(|difference| format!("the trust bundle {difference}; {REMEDY}")).collect(),
        Err(error) => vec![error.message],
    }
}

fn disagreements(config: &CloudConfig, bundle: &TrustBundle) -> Result<Vec<String>, CliError> {
    let wanted = next(config, Some(bundle), &Changes::default())?;
    let broker = &bundle.broker;
    let wanted_broker = &wanted.broker;
    let differences = [
        ("the server's CA", bundle.cas != wanted.cas),
        ("pulsar.service", broker.pulsar != wanted_broker.pulsar),
        ("[[cluster]]", broker.standby != wanted_broker.standby),
        ("pulsar.tenant", broker.tenant != wanted_broker.tenant),
        ("pulsar.ca_file", !config.is_embedded && broker.cas != wanted_broker.cas),
        ("control.controller_key", bundle.controller_keys != wanted.controller_keys),
    ];
    let mut found: Vec<String> =
        differences.iter().filter(|(_, differs)| *differs).map(|(key, _)| format!("does not match {key}")).collect();
    let (key, listen) = match config.broker.tls_listen.filter(|_| config.is_embedded) {
        Some(listen) => ("broker.tls_listen", listen),
        None => ("http.listen", config.http.listen),
    };
    if bundle.addresses.iter().all(|address| port_of(address) != Some(listen.port())) {
        found.push(format!("has no address with the port of {key}, which works only if a router forwards the port"));
    }
    for certificate in ServerCertificate::all_of(config) {
        found.extend(certificate_problems(&certificate, &bundle.cas, &bundle.addresses));
    }
    Ok(found)
}

/// Returns why gateways would reject `certificate` if their bundle had these values. The bundle is each text's subject.
pub fn certificate_problems(
    certificate: &ServerCertificate,
    cas: &[CaCertificate],
    addresses: &[String],
) -> Vec<String> {
    let chain = certificates::read(&certificate.files.certificate).unwrap_or_default();
    let file = certificate.files.certificate.display();
    let mut found = Vec::new();
    // The cloud does not start with an unreadable certificate, and says so.
    let Some(first) = chain.first() else { return found };
    if !chain.iter().any(|link| cas.iter().any(|ca| is_issued_by(link, &ca.0))) {
        found.push(format!("has no CA that issued {file}"));
    }
    let uncovered = addresses.iter().find(|address| !covers(first, address));
    found.extend(uncovered.map(|address| format!("has the address {address}, which {file} does not name")));
    found
}
