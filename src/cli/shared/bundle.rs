//! Derives the trust bundle from `cloud.toml`, signs it, and finds where the two disagree.

use std::path::Path;

use super::authority::is_issued_by;
use super::error::CliError;
use super::files::{read, replace, secret_key};
use super::server_certificate::ServerCertificate;
use super::server_files::{covers, issuer_of, read_cas};
use tidegate_common::security::certificates;
use tidegate_config::CloudConfig;
use tidegate_config::edge::Downlink;
use tidegate_fleet::artifact::bundle::{is_loopback, split_address};
use tidegate_fleet::artifact::envelope::ENVELOPE_BYTES_MAX;
use tidegate_fleet::artifact::{
    BrokerAccess, CaCertificate, Envelope, PayloadKind, PublicKey, SecretKey, TrustBundle, TrustStore,
};

const REMEDY: &str = "sign a new bundle with \"tidegate keys bundle\"";

/// What `cloud.toml` does not say. An empty list keeps the value of the previous bundle.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    pub addresses: Vec<String>,
    pub cas: Vec<CaCertificate>,
    pub pulsar: Vec<String>,
    pub standby: Vec<String>,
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

/// Reads `join.bundle_file`, and verifies it with `control.root_keys`. Returns `None` if the file is empty.
pub fn load(config: &CloudConfig) -> Result<Option<SignedBundle>, CliError> {
    let file = file_of(config)?;
    let bytes = read(file, ENVELOPE_BYTES_MAX)?;
    let verified = (!bytes.is_empty()).then(|| verify(config, &bytes)).transpose();
    verified.map_err(|reason| {
        let (file, reason) = (file.display(), reason.split("; ").next().unwrap_or_default().to_owned());
        CliError::usage(format!(
            "cannot use join.bundle_file {file}: {reason}; restore the file, and keep its signer in control.root_keys"
        ))
    })
}

/// Returns the bundle in `join.bundle_file` if one of `keys` has signed it. [`load`] proves less, because whoever can
/// replace that file can often change `control.root_keys` too.
pub fn load_signed_by(config: &CloudConfig, keys: &[SecretKey]) -> Option<TrustBundle> {
    let envelope = Envelope::decode(&read(file_of(config).ok()?, ENVELOPE_BYTES_MAX).ok()?).ok()?;
    let verify =
        |key: &SecretKey| TrustStore::of_root(key.public()).verify(envelope.clone(), PayloadKind::TrustBundle).ok();
    TrustBundle::of(&keys.iter().find_map(verify)?).ok()
}

fn verify(config: &CloudConfig, bytes: &[u8]) -> Result<SignedBundle, String> {
    let roots = Downlink { root_keys: config.control.root_keys.clone(), ..Downlink::default() };
    let trust = TrustStore::new(&roots).map_err(|e| e.to_string())?;
    let envelope = Envelope::decode(bytes).map_err(|e| e.to_string())?;
    let verified = trust.verify(envelope, PayloadKind::TrustBundle).map_err(|e| e.to_string())?;
    let bundle = TrustBundle::of(&verified).map_err(|e| e.to_string())?;
    let signer = bundle.root_keys.iter().find(|key| key.id() == verified.signer()).cloned();
    Ok(SignedBundle { signer: signer.ok_or("it does not list its signer")?, bundle })
}

/// Returns `bundle` as the text of its file, after checking it as a gateway would.
pub fn sign(config: &CloudConfig, bundle: &TrustBundle, keys: &[SecretKey]) -> Result<String, CliError> {
    if let Some(key) = keys.iter().map(SecretKey::public).find(|key| !bundle.root_keys.contains(key)) {
        return Err(CliError::usage(format!("the key {} is not in control.root_keys; pass a root key", key.id())));
    }
    let text = keys.iter().fold(bundle.to_envelope(), Envelope::signed_by).encode() + "\n";
    verify(config, text.as_bytes()).map_err(CliError::usage)?;
    Ok(text)
}

pub fn save(config: &CloudConfig, bundle: &TrustBundle, keys: &[SecretKey]) -> Result<(), CliError> {
    replace(file_of(config)?, sign(config, bundle, keys)?.as_bytes(), 0o644)
}

/// Returns the bundle that follows `previous` and agrees with `config`.
pub fn next(config: &CloudConfig, previous: Option<&TrustBundle>, changes: &Changes) -> Result<TrustBundle, CliError> {
    let (addresses, pulsar) = addresses_of(config, previous, changes);
    let mut issuers: Vec<_> =
        ServerCertificate::all_of(config).iter().map(|own| issuer_of(&own.0.certificate)).collect();
    issuers.dedup();
    let issuers: Vec<CaCertificate> = issuers.into_iter().collect::<Option<_>>().unwrap_or_default();
    let cas = first_filled([&changes.cas, &issuers, previous.map_or(&[], |old| &old.cas[..])]);
    if addresses.is_empty() || cas.is_empty() && !addresses.iter().all(|address| is_loopback(address)) {
        let option = if addresses.is_empty() { "--address" } else { "--ca-file" };
        return Err(CliError::usage(format!(
            "the first trust bundle needs {option}; see `tidegate keys bundle --help`"
        )));
    }
    let earlier = previous
        .into_iter()
        .flat_map(|old| old.former_cas.iter().copied().chain(old.cas.iter().map(CaCertificate::fingerprint)));
    let former_cas = earlier.filter(|former| cas.iter().all(|ca| ca.fingerprint() != *former)).collect();
    let broker_cas = match &config.pulsar.ca_file {
        _ if config.is_embedded => cas.clone(),
        Some(file) => read_cas(file)?,
        None => Vec::new(),
    };
    let old_standby = previous.filter(|_| changes.pulsar.is_empty()).map_or(&[][..], |old| &old.broker.standby);
    let broker = BrokerAccess {
        pulsar,
        tenant: config.pulsar.tenant.clone(),
        // The name is part of the producer names, so it outlasts a migration.
        cluster: previous
            .map(|old| &old.broker.cluster)
            .or(config.pulsar.clusters.first())
            .cloned()
            .unwrap_or_default(),
        standby: first_filled([&changes.standby, old_standby]),
        cas: broker_cas,
    };
    let keys = |texts: &[String]| texts.iter().map(|text| PublicKey::parse(text)).collect::<Result<Vec<_>, _>>();
    let controller_keys = match &config.control.controller_key {
        Some(file) => vec![secret_key(file)?.public().clone()],
        None => previous.map(|old| old.controller_keys.clone()).unwrap_or_default(),
    };
    Ok(TrustBundle {
        version: previous.map_or(1, |old| old.version + 1),
        addresses,
        cas,
        former_cas,
        broker,
        root_keys: keys(&config.control.root_keys).map_err(CliError::usage)?,
        artifact_keys: keys(&config.control.artifact_keys).map_err(CliError::usage)?,
        controller_keys,
        release_keys: keys(&config.control.release_keys).map_err(CliError::usage)?,
    })
}

/// Returns where gateways renew their credentials, and where they deliver.
fn addresses_of(config: &CloudConfig, previous: Option<&TrustBundle>, changes: &Changes) -> (Vec<String>, Vec<String>) {
    let url_of = |address: &String| format!("pulsar+ssl://{address}");
    let (mut addresses, mut pulsar) =
        previous.map(|old| (old.addresses.clone(), old.broker.pulsar.clone())).unwrap_or_default();
    // Only the embedded broker shares a port with joining. After a migration, nothing listens there.
    let (shared, rest): (Vec<String>, Vec<String>) =
        addresses.iter().cloned().partition(|address| pulsar.contains(&url_of(address)));
    if !config.is_embedded && !shared.is_empty() {
        (addresses, pulsar) = (first_filled([&rest, &shared]), Vec::new());
    }
    let default = if config.is_embedded && config.broker.tls_listen.is_some() {
        let of_broker = changes.addresses.iter().filter(|address| port_of(address) != Some(config.http.listen.port()));
        first_filled([&of_broker.map(url_of).collect::<Vec<_>>(), &pulsar])
    } else {
        first_filled([&pulsar, std::slice::from_ref(&config.pulsar.service)])
    };
    (first_filled([&changes.addresses, &addresses]), first_filled([&changes.pulsar, &default]))
}

fn first_filled<T: Clone, const N: usize>(lists: [&[T]; N]) -> Vec<T> {
    lists.into_iter().find(|list| !list.is_empty()).unwrap_or_default().to_vec()
}

pub fn port_of(address: &str) -> Option<u16> {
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
    let sentence = |what: &String| format!("the trust bundle {what}; {REMEDY}");
    found.map_or_else(|e| vec![e.message], |found| found.iter().map(sentence).collect())
}

fn disagreements(config: &CloudConfig, bundle: &TrustBundle) -> Result<Vec<String>, CliError> {
    let wanted = next(config, Some(bundle), &Changes::default())?;
    let (broker, wanted_broker) = (&bundle.broker, &wanted.broker);
    let differences = [
        ("the server's CA", bundle.cas != wanted.cas),
        ("pulsar.service", broker.pulsar != wanted_broker.pulsar),
        ("pulsar.tenant", broker.tenant != wanted_broker.tenant),
        ("pulsar.ca_file", !config.is_embedded && broker.cas != wanted_broker.cas),
        ("control.root_keys", bundle.root_keys != wanted.root_keys),
        ("control.artifact_keys", bundle.artifact_keys != wanted.artifact_keys),
        ("control.release_keys", bundle.release_keys != wanted.release_keys),
        ("control.controller_key", bundle.controller_keys != wanted.controller_keys),
    ];
    let mut found: Vec<String> =
        differences.iter().filter(|(_, differs)| *differs).map(|(what, _)| format!("does not match {what}")).collect();
    let (key, listen) = match config.broker.tls_listen.filter(|_| config.is_embedded) {
        Some(listen) => ("broker.tls_listen", listen),
        None => ("http.listen", config.http.listen),
    };
    if bundle.addresses.iter().all(|address| port_of(address) != Some(listen.port())) {
        found.push(format!("has no address with the port of {key}, which works only if a router forwards the port"));
    }
    for ServerCertificate(own) in ServerCertificate::all_of(config) {
        let (chain, file) = (certificates::read(&own.certificate).unwrap_or_default(), own.certificate.display());
        // The cloud does not start with an unreadable certificate, and says so.
        let Some(first) = chain.first() else { continue };
        if !chain.iter().any(|link| bundle.cas.iter().any(|ca| is_issued_by(link, &ca.0))) {
            found.push(format!("has no CA that issued {file}"));
        }
        let uncovered = bundle.addresses.iter().find(|address| !covers(first, address));
        found.extend(uncovered.map(|address| format!("has the address {address}, which {file} does not name")));
    }
    Ok(found)
}
