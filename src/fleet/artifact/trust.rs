//! The keys that a gateway or the cloud trusts, and the verification of signatures against them. `[pure]`

use std::collections::BTreeSet;

use strum::VariantArray as _;

use super::bundle::TrustBundle;
use super::digest::Sha256Digest;
use super::envelope::{Envelope, PayloadKind, Signature, VerifiedPayload};
use super::keys::{KeyError, KeyId, PublicKey};
use super::rejection::Rejection;
use super::role::Role;
use tidegate_config::edge::Downlink;

/// Maximum number of characters of untrusted input quoted in a rejection.
pub(crate) const ECHO_MAX: usize = 64;

/// The trusted keys of a gateway by role, and the IDs of revoked keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustStore {
    roots: Vec<PublicKey>,
    artifact: Vec<PublicKey>,
    controller: Vec<PublicKey>,
    release: Vec<PublicKey>,
    revoked: BTreeSet<KeyId>,
    kept_manifests: BTreeSet<Sha256Digest>,
    epoch: u64,
    bundle_version: Option<String>,
}

impl TrustStore {
    /// Creates a trust store from the keys that joining has put into `downlink`.
    pub fn new(downlink: &Downlink) -> Result<Self, KeyError> {
        let keys = |texts: &[String]| texts.iter().map(|text| PublicKey::parse(text)).collect::<Result<Vec<_>, _>>();
        Ok(Self {
            roots: keys(&downlink.root_keys)?,
            artifact: keys(&downlink.artifact_keys)?,
            controller: keys(&downlink.controller_keys)?,
            release: keys(&downlink.release_keys)?,
            revoked: downlink.revoked.iter().map(|text| KeyId::parse(text)).collect::<Result<_, _>>()?,
            kept_manifests: downlink.kept_manifests.iter().filter_map(|text| Sha256Digest::parse(text)).collect(),
            epoch: downlink.epoch,
            bundle_version: downlink.bundle_version.clone(),
        })
    }

    /// `bundle` must be verified.
    pub fn of_bundle(bundle: &TrustBundle) -> Self {
        Self {
            roots: bundle.root_keys.clone(),
            artifact: bundle.artifact_keys.clone(),
            controller: bundle.controller_keys.clone(),
            release: bundle.release_keys.clone(),
            revoked: bundle.revoked.iter().map(PublicKey::id).collect(),
            kept_manifests: bundle.kept_manifests.iter().copied().collect(),
            epoch: bundle.epoch,
            bundle_version: Some(bundle.full_version()),
        }
    }

    pub fn of_roots(roots: &[PublicKey]) -> Self {
        Self { roots: roots.to_vec(), ..Self::default() }
    }

    pub fn of_artifact_keys(keys: Vec<PublicKey>) -> Self {
        Self { artifact: keys, ..Self::default() }
    }

    pub fn of_controller(key: &PublicKey) -> Self {
        Self { controller: vec![key.clone()], ..Self::default() }
    }

    /// Returns the [`TrustBundle::full_version`] of the bundle that the keys are from.
    pub fn bundle_version(&self) -> Option<&str> {
        self.bundle_version.as_deref()
    }

    /// Returns the only epoch whose assignments are accepted.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns the keys of `role`, including revoked ones.
    pub fn keys(&self, role: Role) -> impl Iterator<Item = &PublicKey> {
        match role {
            Role::Root => self.roots.iter(),
            Role::Artifact => self.artifact.iter(),
            Role::Controller => self.controller.iter(),
            Role::Release => self.release.iter(),
        }
    }

    pub fn is_revoked(&self, id: KeyId) -> bool {
        self.revoked.contains(&id)
    }

    /// Returns whether the manifest with this digest stays valid although its key is revoked.
    pub fn keeps(&self, manifest: Sha256Digest) -> bool {
        self.kept_manifests.contains(&manifest)
    }

    /// Returns whether the key `id` may sign for `role`.
    pub fn trusts(&self, role: Role, id: KeyId) -> bool {
        !self.is_revoked(id) && self.keys(role).any(|key| key.id() == id)
    }

    /// Returns the payload if a key that may sign `kind` has signed it.
    ///
    /// A signature's key ID is only a hint that selects the keys to try (DSSE protocol.md, KEYID). Without an ID, all
    /// keys are tried.
    pub fn verify(&self, envelope: Envelope, kind: PayloadKind) -> Result<VerifiedPayload, Rejection> {
        if envelope.kind() != Some(kind) {
            let found = envelope.payload_type().chars().take(ECHO_MAX).collect();
            return Err(Rejection::WrongType { wanted: kind, found });
        }
        let signed = envelope.signed_bytes();
        let mut closest: Option<Failure> = None;
        for signature in envelope.signatures() {
            match self.check(&signed, signature, kind) {
                Ok(signer) => return Ok(envelope.into_verified(kind, signer)),
                Err(failure) => closest = closest.max(Some(failure)),
            }
        }
        let hints = envelope.signatures().iter().filter_map(|signature| signature.key_id.as_deref());
        Err(match closest {
            None => Rejection::Unsigned { what: kind },
            Some(Failure::Unknown) => {
                let keys = hints.map(|hint| hint.chars().take(ECHO_MAX).collect()).collect();
                Rejection::UnknownKey { what: kind, keys }
            }
            Some(Failure::OtherRole(is, key)) => Rejection::WrongRole { what: kind, key, is },
            Some(Failure::Revoked(key)) => Rejection::RevokedKey { what: kind, key },
            Some(Failure::BadSignature(key)) => Rejection::BadSignature { what: kind, key },
        })
    }

    /// Verifies a signature against each trusted key of `role` that matches its key ID. Returns the signer's ID, or one
    /// failure per key tried, in key order.
    pub(crate) fn try_keys(&self, signed: &[u8], signature: &Signature, role: Role) -> Result<KeyId, Vec<Failure>> {
        // `Some(None)` is an ID in another format, which matches no key.
        let hint = signature.key_id.as_deref().map(|text| KeyId::parse(text).ok());
        if let Some(id) = hint.flatten().filter(|id| self.is_revoked(*id)) {
            return Err(vec![Failure::Revoked(id)]);
        }
        let mut failures = Vec::new();
        for key in self.keys(role).filter(|key| hint.is_none_or(|hint| hint == Some(key.id()))) {
            if self.is_revoked(key.id()) {
                failures.push(Failure::Revoked(key.id()));
            } else if key.verifies(signed, &signature.bytes) {
                return Ok(key.id());
            } else if hint.is_some() {
                failures.push(Failure::BadSignature(key.id()));
            }
        }
        Err(failures)
    }

    fn check(&self, signed: &[u8], signature: &Signature, kind: PayloadKind) -> Result<KeyId, Failure> {
        let failure = match self.try_keys(signed, signature, Role::of(kind)) {
            Ok(signer) => return Ok(signer),
            Err(failures) => failures.into_iter().max().unwrap_or(Failure::Unknown),
        };
        // Verification has failed. This lookup only makes the error more specific.
        if let Some(Ok(id)) = signature.key_id.as_deref().map(KeyId::parse)
            && failure == Failure::Unknown
        {
            let other = Role::VARIANTS.iter().copied().find(|role| self.keys(*role).any(|key| key.id() == id));
            return Err(other.map_or(failure, |role| Failure::OtherRole(role, id)));
        }
        Err(failure)
    }
}

/// The reason why a signature failed verification. Variants are ordered so that the most informative one can be
/// reported if several signatures fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Failure {
    Unknown,
    OtherRole(Role, KeyId),
    Revoked(KeyId),
    BadSignature(KeyId),
}
