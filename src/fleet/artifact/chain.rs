//! Decides which trust bundle may follow which, and keeps the bundles that a gateway needs to catch up. [pure]
//!
//! A root of the bundle before must sign each bundle. The *everyday root* may change addresses, CAs and the other
//! keys. Whatever its thief signs, the *spare root* can undo it:
//! - A bundle of the spare root wins over every version of the everyday root.
//! - Only the spare root changes the roots, and the addresses at which gateways keep asking for its bundles.
//! - The everyday root cannot use up the epochs, and cannot take a revocation back.

use super::bundle::TrustBundle;
use super::envelope::{Envelope, PayloadKind};
use super::keys::PublicKey;
use super::rejection::Rejection;
use super::trust::TrustStore;

/// The everyday root raises the epoch only up to the next multiple of this. The spare root continues there.
pub const EPOCHS_PER_SPARE: u64 = 1000;

/// Maximum number of bundles in a chain, which has one for each root key that has ever signed.
pub const CHAIN_BUNDLES_MAX: usize = 32;

/// Maximum size of a chain in bytes. With the quotes of JSON, it fits a greeting.
pub const CHAIN_BYTES_MAX: usize = 120 << 10;

/// The last bundle that each root key has signed, oldest first. Nothing in it is verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BundleChain(Vec<Envelope>);

/// The result of [`TrustBundle::follow`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainVerdict {
    /// The newest bundle that was accepted, which may be the one from before.
    pub bundle: TrustBundle,
    /// Why the chain's last bundle is not that one.
    pub rejection: Option<Rejection>,
}

impl TrustBundle {
    /// Returns the bundle in `envelope` if it may replace this one.
    pub fn successor(&self, envelope: &Envelope) -> Result<Self, Rejection> {
        let next = Self::signed_by(&self.root_keys, envelope)?;
        if next.spare_version > self.spare_version && Self::signed_by(self.spare_roots(), envelope).is_ok() {
            return Ok(next);
        }
        if (next.spare_version, next.version) <= (self.spare_version, self.version) {
            return Err(Rejection::BundleOlder { version: next.version, accepted: self.version });
        }
        match self.change_that_needs_spare(&next) {
            Some(change) => Err(Rejection::BundleNeedsSpare { version: next.version, change }),
            None => Ok(next),
        }
    }

    /// Accepts each bundle of `chain` that may replace the one accepted before, starting with this one.
    pub fn follow(&self, chain: &BundleChain) -> ChainVerdict {
        let mut bundle = self.clone();
        let mut rejection = None;
        for envelope in &chain.0 {
            rejection = None;
            match bundle.successor(envelope) {
                Ok(next) => bundle = next,
                Err(_) if Self::unverified(envelope).is_ok_and(|offered| offered == bundle) => {}
                Err(why) => rejection = Some(why),
            }
        }
        ChainVerdict { bundle, rejection }
    }

    /// Returns the bundle in `envelope` if one of `roots` has signed it.
    pub fn signed_by(roots: &[PublicKey], envelope: &Envelope) -> Result<Self, Rejection> {
        Self::of(&TrustStore::of_roots(roots).verify(envelope.clone(), PayloadKind::TrustBundle)?)
    }

    fn change_that_needs_spare(&self, next: &Self) -> Option<&'static str> {
        if next.root_keys != self.root_keys {
            return Some("changes the root keys");
        }
        if next.spare_version != self.spare_version || next.spare_addresses != self.spare_addresses {
            return Some("changes the version or the addresses of the spare root");
        }
        // Without a CA, a gateway asks only loopback addresses.
        if next.cas.is_empty() && !self.cas.is_empty() {
            return Some("removes all CAs");
        }
        if next.epoch < self.epoch {
            return Some("lowers the epoch");
        }
        if next.epoch / EPOCHS_PER_SPARE != self.epoch / EPOCHS_PER_SPARE {
            return Some("raises the epoch into the next thousand");
        }
        if self.revoked.iter().any(|key| !next.revoked.contains(key)) {
            return Some("takes a revocation back");
        }
        None
    }
}

impl BundleChain {
    /// Parses one envelope per line.
    pub fn decode(text: &str) -> Result<Self, Rejection> {
        let malformed = |why: String| Rejection::Malformed { what: PayloadKind::TrustBundle, why };
        let count = text.lines().count();
        if count > CHAIN_BUNDLES_MAX || text.len() > CHAIN_BYTES_MAX {
            return Err(malformed(format!(
                "its chain has {count} bundles in {} bytes, the limits are {CHAIN_BUNDLES_MAX} and {CHAIN_BYTES_MAX}",
                text.len()
            )));
        }
        let envelopes = text.lines().map(|line| Envelope::decode(line.as_bytes()));
        envelopes.collect::<Result<_, _>>().map(Self).map_err(|e| malformed(e.to_string()))
    }

    pub fn encode(&self) -> String {
        self.0.iter().map(|envelope| envelope.encode() + "\n").collect()
    }

    pub fn envelopes(&self) -> &[Envelope] {
        &self.0
    }

    /// Adds the newest bundle, and drops those whose signers have all signed a later one.
    pub fn push(&mut self, newest: Envelope) {
        let mut later_signers = Vec::new();
        let mut kept = Vec::new();
        for envelope in std::mem::take(&mut self.0).into_iter().chain([newest]).rev() {
            let signers: Vec<_> = envelope.signatures().iter().map(|signature| signature.key_id.clone()).collect();
            if signers.iter().any(|signer| !later_signers.contains(signer)) {
                later_signers.extend(signers);
                kept.push(envelope);
            }
        }
        self.0 = kept.into_iter().rev().collect();
    }

    /// Returns the last bundle that one of `roots` has signed.
    pub fn last_signed_by(&self, roots: &[PublicKey]) -> Result<TrustBundle, Rejection> {
        let mut results = self.0.iter().rev().map(|envelope| TrustBundle::signed_by(roots, envelope));
        let newest = results.next().unwrap_or(Err(Rejection::Unsigned { what: PayloadKind::TrustBundle }));
        newest.or_else(|why| results.find_map(Result::ok).ok_or(why))
    }

    /// Returns the newest bundle, and the first of its roots from which the chain leads to it. Tokens name that root.
    ///
    /// This proves only that the chain is consistent. Anybody can make such a chain with keys of their own.
    pub fn newest(&self) -> Result<(TrustBundle, PublicKey), Rejection> {
        let what = PayloadKind::TrustBundle;
        let last = self.0.last().ok_or(Rejection::Unsigned { what })?;
        let newest = TrustBundle::unverified(last)?;
        let leads_there = |root: &&PublicKey| {
            self.last_signed_by(std::slice::from_ref(root)).is_ok_and(|start| start.follow(self).bundle == newest)
        };
        match newest.root_keys.iter().find(leads_there).cloned() {
            Some(root) => Ok((newest, root)),
            None => Err(Rejection::Malformed { what, why: "none of its root keys vouches for it".to_owned() }),
        }
    }
}

impl From<Vec<Envelope>> for BundleChain {
    fn from(envelopes: Vec<Envelope>) -> Self {
        Self(envelopes)
    }
}
