//! The trust bundle: all that a joined gateway knows about its fleet, signed by a root key. `[pure]`
//!
//! It holds what an operator would otherwise write into each `edge.toml`. The cloud only hands it out, so a stolen
//! server can neither add a signing key nor send gateways elsewhere. [`super::chain`] decides which bundle may follow
//! which.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::assignment::NUMBER_MAX;
use super::digest::Sha256Digest;
use super::envelope::{Envelope, PayloadKind, VerifiedPayload};
use super::fingerprint::Fingerprint;
use super::json;
use super::keys::PublicKey;
use super::rejection::Rejection;
use crate::assignment_number::is_zero;
use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::hex::to_hex;
use tidegate_config::overlay::VERSION_MAX;

/// Maximum size of a bundle's JSON in bytes. One with two CAs takes about 2 KB.
pub const BUNDLE_BYTES_MAX: usize = 64 << 10;

/// Maximum length of each list, as for the keys of `edge.toml` that the lists stand for.
const ITEMS_MAX: usize = 16;

/// Maximum number of revoked keys: four per month for five years.
const REVOKED_MAX: usize = 256;

/// Maximum number of kept manifests. They take a quarter of a bundle.
const KEPT_MAX: usize = 256;

/// Unknown fields are ignored, because gateways of earlier releases must be able to read every bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustBundle {
    /// Starts at 1 and increases with every change. Only a higher `spare_version` lets a gateway go back.
    pub version: u64,
    /// Increases with every bundle of the spare root, and is 0 before the first. It counts before `version`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub spare_version: u64,
    /// The addresses in the first bundle or the last one of the spare root. Gateways keep asking them for bundles.
    pub spare_addresses: Vec<String>,
    /// Whatever is numbered in this epoch is newer than all of earlier epochs. A new epoch therefore undoes the numbers
    /// that a thief has used up, or that a restore has lost.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// Where gateways renew their credentials, as `host:port`. They are tried in turn.
    pub addresses: Vec<String>,
    /// The CAs of the servers at `addresses`. The first one signs new certificates. Without a CA, the servers speak
    /// plain HTTP, and every address must be a loopback address.
    pub cas: Vec<CaCertificate>,
    /// Replaced CAs. Nothing trusts them, but the join tokens that name them stay valid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cas: Vec<Fingerprint>,
    pub broker: BrokerAccess,
    /// The everyday root, and then the spare root.
    pub root_keys: Vec<PublicKey>,
    pub artifact_keys: Vec<PublicKey>,
    pub controller_keys: Vec<PublicKey>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub release_keys: Vec<PublicKey>,
    /// The keys of earlier bundles that this one no longer lists. Only the spare root can take one back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked: Vec<PublicKey>,
    /// The manifests of models and releases that stay valid although their key is revoked. A new signature would not
    /// do, because a gateway that was away learns of the revocation first, and would stop its release.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_manifests: Vec<Sha256Digest>,
}

/// Where gateways deliver. The fields stand for the keys of `[uplink]` with the same names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerAccess {
    pub pulsar: Vec<String>,
    pub tenant: String,
    pub cluster: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standby: Vec<String>,
    /// The content of `uplink.ca_file`. If it is empty, gateways trust their system's CAs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cas: Vec<CaCertificate>,
}

/// An X.509 certificate in DER, serialized in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaCertificate(#[serde(with = "json::base64")] pub Vec<u8>);

#[derive(Debug, thiserror::Error)]
enum BundleContentError {
    #[error("its version is {version}, expected 1 to {VERSION_MAX}")]
    Version { version: u64 },
    #[error("its {list} list has {found} entries, expected 1 to {ITEMS_MAX}")]
    RequiredListLength { list: &'static str, found: usize },
    #[error("its cas list has {found} entries, expected {cas_min} to {ITEMS_MAX}")]
    CaCount { found: usize, cas_min: usize },
    #[error("its {list} list has {found} entries, the limit is {max}")]
    ListTooLong { list: &'static str, found: usize, max: usize },
    #[error("its epoch is {epoch}, expected 0 to {epoch_max}")]
    Epoch { epoch: u64, epoch_max: u64 },
    #[error("it both lists and revokes the key {key}")]
    ListedAndRevoked { key: super::KeyId },
    #[error("one of its addresses is not of the form host:port")]
    Address,
}

impl TrustBundle {
    pub fn to_envelope(&self) -> Envelope {
        // Serializing strings and numbers cannot fail.
        Envelope::new(PayloadKind::TrustBundle, serde_json::to_vec(self).unwrap_or_default())
    }

    /// Parses and validates a bundle from a payload signed by a root key.
    pub fn of(verified: &VerifiedPayload) -> Result<Self, Rejection> {
        verified.parse(PayloadKind::TrustBundle, BUNDLE_BYTES_MAX, Self::validate)
    }

    /// Parses a bundle without checking who signed it.
    pub fn unverified(envelope: &Envelope) -> Result<Self, Rejection> {
        json::read(envelope.unverified_payload(), BUNDLE_BYTES_MAX)
            .map_err(|e| Rejection::Malformed { what: PayloadKind::TrustBundle, why: e.to_string() })
    }

    /// Returns the fingerprint by which new tokens name the CA.
    pub fn ca(&self) -> Fingerprint {
        self.cas.first().map_or(Fingerprint::NO_CA, CaCertificate::fingerprint)
    }

    /// Returns the text by which gateways and the cloud compare their bundles: the versions and a short digest. A
    /// restored server or a thief can sign other content with the same versions.
    pub fn full_version(&self) -> String {
        // A field that a later release adds must stay out, because earlier gateways do not know it.
        let broker = (&self.broker.pulsar, &self.broker.tenant, &self.broker.standby, &self.broker.cas);
        let keys = (&self.root_keys, &self.artifact_keys, &self.controller_keys, &self.release_keys, &self.revoked);
        let content = (self.epoch, &self.addresses, &self.spare_addresses, &self.cas, broker, keys);
        // Serializing strings and numbers cannot fail.
        let digest = to_hex(&sha256(&serde_json::to_vec(&content).unwrap_or_default())[..4]);
        match self.spare_version {
            0 => format!("{}-{digest}", self.version),
            spare => format!("{spare}.{}-{digest}", self.version),
        }
    }

    /// Returns the keys of all roles.
    pub fn keys(&self) -> impl Iterator<Item = &PublicKey> {
        [&self.root_keys, &self.artifact_keys, &self.controller_keys, &self.release_keys].into_iter().flatten()
    }

    pub fn spare_roots(&self) -> &[PublicKey] {
        self.root_keys.get(1..).unwrap_or_default()
    }

    fn validate(&self) -> Result<(), BundleContentError> {
        if !(1..=VERSION_MAX).contains(&self.version) {
            return Err(BundleContentError::Version { version: self.version });
        }
        for (list, found) in [
            ("addresses", self.addresses.len()),
            ("broker.pulsar", self.broker.pulsar.len()),
            ("root_keys", self.root_keys.len()),
            ("artifact_keys", self.artifact_keys.len()),
            ("controller_keys", self.controller_keys.len()),
        ] {
            if !(1..=ITEMS_MAX).contains(&found) {
                return Err(BundleContentError::RequiredListLength { list, found });
            }
        }
        let cas_min = usize::from(!self.addresses.iter().all(|address| is_loopback(address)));
        if !(cas_min..=ITEMS_MAX).contains(&self.cas.len()) {
            return Err(BundleContentError::CaCount { found: self.cas.len(), cas_min });
        }
        for (list, found, max) in [
            ("spare_addresses", self.spare_addresses.len(), ITEMS_MAX),
            ("release_keys", self.release_keys.len(), ITEMS_MAX),
            ("revoked", self.revoked.len(), REVOKED_MAX),
            ("kept_manifests", self.kept_manifests.len(), KEPT_MAX),
        ] {
            if found > max {
                return Err(BundleContentError::ListTooLong { list, found, max });
            }
        }
        let epoch_max = self.position().min(NUMBER_MAX);
        if self.epoch > epoch_max {
            return Err(BundleContentError::Epoch { epoch: self.epoch, epoch_max });
        }
        if let Some(key) = self.keys().find(|key| self.revoked.contains(key)) {
            return Err(BundleContentError::ListedAndRevoked { key: key.id() });
        }
        if self.addresses.iter().chain(&self.spare_addresses).any(|address| split_address(address).is_none()) {
            return Err(BundleContentError::Address);
        }
        Ok(())
    }
}

#[cfg(any(test, feature = "testing"))]
impl TrustBundle {
    /// Returns a valid first bundle. Its keys have the seeds `[N; 32]`: 1 and 11 are the roots, 2 is the artifact key
    /// and 3 the controller key.
    pub fn example() -> Self {
        let keys = |seeds: &[u8]| {
            let secrets = seeds.iter().filter_map(|seed| super::SecretKey::from_seed(&[*seed; 32]).ok());
            secrets.map(|key| key.public().clone()).collect()
        };
        Self {
            version: 1,
            spare_version: 0,
            spare_addresses: vec!["cloud.example:443".to_owned()],
            epoch: 0,
            addresses: vec!["cloud.example:443".to_owned()],
            cas: vec![CaCertificate(b"CA".to_vec())],
            former_cas: Vec::new(),
            broker: BrokerAccess {
                pulsar: vec!["pulsar://broker.example".to_owned()],
                tenant: "tidegate".to_owned(),
                cluster: "standalone".to_owned(),
                standby: Vec::new(),
                cas: Vec::new(),
            },
            root_keys: keys(&[1, 11]),
            artifact_keys: keys(&[2]),
            controller_keys: keys(&[3]),
            release_keys: Vec::new(),
            kept_manifests: Vec::new(),
            revoked: Vec::new(),
        }
    }
}

impl CaCertificate {
    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.0)
    }

    /// Returns the certificate as a PEM block (RFC 7468 §5).
    pub fn to_pem(&self) -> String {
        let lines: String = self.0.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    }
}

/// Splits `host:port`. An IPv6 address must be in brackets, and is returned without them.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid = match ipv6 {
        Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|c| c.is_ascii_alphanumeric() || b"-._".contains(&c)),
    };
    let port: u16 = port.parse().ok()?;
    if !is_valid || port == 0 {
        return None;
    }
    Some((ipv6.unwrap_or(host), port))
}

/// Returns whether `host:port` has a loopback IP address. A name does not count, because it could resolve to any.
pub fn is_loopback(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}
