//! Decides which trust bundle may follow which, and keeps the bundles that a gateway needs to catch up. `[pure]`
//!
//! A root of the bundle before must sign each bundle. The *everyday root* may change addresses, CAs and the other
//! keys. Whatever its thief signs, the *spare root* can undo it:
//! - A bundle of the spare root wins over every version of the everyday root.
//! - Only the spare root changes the roots, and the addresses at which gateways keep asking for its bundles.
//! - The everyday root cannot take a revocation back.
//!
//! An *epoch* is named after the position of the bundle that starts it. So whenever a gateway accepts such a bundle,
//! the epoch is higher than every one that the gateway has seen, whatever was stolen or restored.

use super::bundle::TrustBundle;
use super::envelope::{Envelope, PayloadKind};
use super::keys::PublicKey;
use super::rejection::Rejection;
use super::trust::TrustStore;

/// The positions from one bundle of the spare root to the next. The Unix time in milliseconds fits until 2286, and
/// 900 bundles of the spare root fit the numbers of JSON.
const POSITIONS_PER_SPARE: u64 = 10_000_000_000_000;

/// The latest time that counts as a version, in the year 2128. A later one would leave no positions.
const CLOCK_MS_MAX: u64 = POSITIONS_PER_SPARE / 2;

/// The highest `spare_version` that a spare root believes without having signed it.
const UNCHECKED_SPARE_VERSION_MAX: u64 = 100;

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

/// The circumstances in which a bundle is signed. See [`TrustBundle::numbered`].
#[derive(Clone, Copy, Debug)]
pub struct Signing<'b> {
    /// The newest bundle in the server's file.
    pub previous: Option<&'b TrustBundle>,
    /// The last bundle in that file which the spare root has signed. No other key may vouch for it.
    pub checked: Option<&'b TrustBundle>,
    pub is_spare: bool,
    /// Starts a new epoch. The spare root always does, and so does a bundle that drops a signing key.
    pub wants_new_epoch: bool,
    /// The signer's Unix time, which may be wrong.
    pub now_ms: u64,
}

impl TrustBundle {
    /// Returns this bundle with its `version`, `spare_version`, `spare_addresses` and `epoch` set.
    ///
    /// The version is at least the time, so that it is also above those that a restore has lost. If a wrong clock
    /// defeats that, the spare root wins. Its own count ignores the clock, and so it passes a lost count after as many
    /// bundles as were lost, or one more.
    #[must_use]
    pub fn numbered(mut self, signing: Signing<'_>) -> Self {
        let Signing { previous, checked, is_spare, wants_new_epoch, now_ms } = signing;
        self.version = now_ms.clamp(1, CLOCK_MS_MAX);
        match previous {
            Some(previous) if !is_spare => {
                self.version = self.version.max(previous.version.saturating_add(1));
                self.spare_version = previous.spare_version;
                self.spare_addresses.clone_from(&previous.spare_addresses);
                self.epoch = previous.epoch;
            }
            _ => {
                self.spare_version = 0;
                self.spare_addresses.clone_from(&self.addresses);
                self.epoch = 0;
            }
        }
        if is_spare {
            // A thief may have chosen the versions in the file.
            let unchecked = previous.map_or(0, |previous| previous.spare_version.min(UNCHECKED_SPARE_VERSION_MAX));
            self.spare_version = checked.map_or(0, |bundle| bundle.spare_version).max(unchecked).saturating_add(1);
        }
        let drops_key = previous.is_some_and(|previous| previous.keys().any(|key| self.keys().all(|kept| kept != key)));
        if is_spare || wants_new_epoch || drops_key {
            self.epoch = self.position();
        }
        self
    }

    /// Returns `spare_version` and `version` as one number. The bundle's epoch is never above it.
    pub fn position(&self) -> u64 {
        let version = self.version.min(POSITIONS_PER_SPARE - 1);
        self.spare_version.saturating_mul(POSITIONS_PER_SPARE).saturating_add(version)
    }

    /// Returns the bundle in `envelope` if it may replace this one.
    pub fn successor(&self, envelope: &Envelope) -> Result<Self, Rejection> {
        let next = Self::signed_by(&self.root_keys, envelope)?;
        if (next.spare_version, next.version) <= (self.spare_version, self.version) || next.epoch < self.epoch {
            return Err(Rejection::BundleOlder { version: next.version, accepted: self.version });
        }
        if Self::signed_by(self.spare_roots(), envelope).is_ok() {
            return Ok(next);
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
                Err(error) => rejection = Some(error),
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
        // If no bundle fits, the error is that of the newest.
        newest.or_else(|error| results.find_map(Result::ok).ok_or(error))
    }

    /// Returns the newest bundle, and the last of its roots from which the chain leads to it. Tokens name that root.
    /// It should be the spare, because a thief of the named root can give a new gateway roots of their own.
    ///
    /// This proves only that the chain is consistent. Anybody can make such a chain with keys of their own.
    pub fn newest(&self) -> Result<(TrustBundle, PublicKey), Rejection> {
        let what = PayloadKind::TrustBundle;
        let last = self.0.last().ok_or(Rejection::Unsigned { what })?;
        let newest = TrustBundle::unverified(last)?;
        let leads_there = |root: &&PublicKey| {
            self.last_signed_by(std::slice::from_ref(root)).is_ok_and(|start| start.follow(self).bundle == newest)
        };
        match newest.root_keys.iter().rfind(leads_there).cloned() {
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
