//! Defines the state of one ID and of one join token, as the keys topic gives it. `[pure]`

use super::MACHINES_MAX;
use super::record::{Join, Profile, TokenSpec};
use crate::state::rollout::GatewayName;
pub use tidegate_api::members::{Standing, TokenState};
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_fleet::join::SharedSecret;
use tidegate_pulsar::names::{self, Shard};
use tidegate_store::senders::{Sender, SenderKey};
use tidegate_topics::Cut;

/// The state of one ID.
#[derive(Clone, Debug, Default)]
pub struct Gateway {
    pub standing: Standing,
    /// The name that people see and type, unless that is the ID.
    pub name: Option<String>,
    pub profile: Profile,
    /// Whether an operator has described the gateway. It is then listed even before it joins.
    pub(super) is_described: bool,
    /// The join token with which the ID's last machine came into the fleet. A move passes it on.
    pub token: Option<Sha256Digest>,
    /// Set while the gateway is pending, joined or retired.
    pub registration: Option<Registration>,
    pub claim: Option<Box<Claim>>,
    /// When a key last got or lost the ID, in Unix milliseconds. A key gets it only once it is approved. Only a
    /// receipt with a later time can claim the ID.
    pub since_ms: u64,
    /// The operator who last took the ID from its key.
    pub excluded_by: String,
    pub(super) shard: Shard,
    /// The tag secrets that have ended. Each stays valid for the events before its cut.
    pub(super) former_keys: Vec<SenderKey>,
    /// The end of the events that the gateway sent on its own, without tags. `None` if there is no such cut.
    pub(super) untagged_until: Option<Cut>,
}

/// The key that has an ID, and the machines that use it.
#[derive(Clone, Debug)]
pub struct Registration {
    pub key: PublicKey,
    pub tag_secret: SharedSecret,
    /// Earlier tag secrets that are still valid, each with the index of its generation.
    pub(super) replaced: Vec<(usize, SharedSecret)>,
    /// Unix milliseconds.
    pub joined_ms: u64,
    /// The machines that have used the key. All but the first are clones.
    pub machines: Vec<Machine>,
    /// The ID under which the first machine had last joined before, with another key.
    pub former_name: Option<GatewayName>,
    /// Whether the key came with a move.
    pub has_moved: bool,
    /// The tokens with which its machines take other IDs.
    pub(super) moves: Vec<Sha256Digest>,
}

/// A request to join with a receipt, for an ID that is not free.
///
/// A receipt is a gateway's sealed copy of its registration. This one comes from a replacement that a restored cloud
/// has forgotten, or from a thief of `join.secret_file`. Only an operator can tell which.
#[derive(Clone, Debug)]
pub struct Claim {
    pub join: Join,
    /// Unix milliseconds.
    pub first_seen_ms: u64,
    /// The time of the join according to the receipt, in Unix milliseconds.
    pub(super) joined_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machine {
    pub hardware: String,
    /// Unix milliseconds.
    pub first_seen_ms: u64,
}

#[derive(Clone, Debug)]
pub struct Token {
    pub spec: TokenSpec,
    /// The operator who created the token.
    pub by: String,
    /// Unix milliseconds.
    pub created_ms: u64,
    pub uses: u32,
    pub(super) last_used_ms: u64,
    pub(super) is_revoked: bool,
}

impl Gateway {
    pub fn key(&self) -> Option<&PublicKey> {
        self.registration.as_ref().map(|registration| &registration.key)
    }

    /// Returns whether any key of this ID has received a tag secret. Its events need a tag from then on.
    pub fn has_joined(&self) -> bool {
        !self.former_keys.is_empty() || matches!(self.standing, Standing::Joined | Standing::Retired)
    }

    /// Returns whether the ID is listed even if it has neither reports nor an assignment.
    pub fn is_listed(&self) -> bool {
        if self.claim.is_some() {
            return true;
        }
        match self.standing {
            Standing::Free => self.is_described,
            Standing::Retired => false,
            _ => true,
        }
    }

    pub fn needs_approval(&self) -> bool {
        self.standing == Standing::Pending || self.claim.is_some()
    }

    /// Returns whether the ID is taken, so that a receipt for it only becomes a [`Claim`].
    pub(super) fn is_held(&self) -> bool {
        !matches!(self.standing, Standing::Free | Standing::Pending)
    }

    /// Adds the groups and labels of a join token, unless the result is invalid. The ID's own labels win.
    pub(super) fn add_token_profile(&mut self, of_token: &Profile) {
        let is_metered = self.profile.is_metered || of_token.is_metered;
        let groups = [&self.profile.groups[..], &of_token.groups].concat();
        let merged = of_token.changed(Some(&groups), &self.profile.labels);
        if merged.check().is_ok() {
            self.profile = merged;
        }
        self.profile.is_metered = is_metered;
    }

    pub fn clones(&self) -> usize {
        self.registration.as_ref().map_or(0, |registration| registration.machines.len().saturating_sub(1))
    }

    /// Returns the one role that should have permissions under this ID.
    pub fn role(&self, gateway: &GatewayName) -> Option<String> {
        let registration = self.registration.as_ref().filter(|_| self.standing == Standing::Joined)?;
        Some(names::gateway_role(gateway.as_str(), registration.key.id()))
    }

    /// Returns who may send events under this ID, or `None` if it is treated like an unknown ID.
    pub fn sender(&self, is_join_required: bool) -> Option<Sender> {
        // Unless joining is required, an unknown ID may deliver. A revoked ID must not, even if it never joined.
        let needs_blocking = self.standing == Standing::Revoked && !is_join_required;
        if !self.has_joined() && !needs_blocking {
            return None;
        }
        let mut keys = self.former_keys.clone();
        if self.standing != Standing::Pending
            && let Some(registration) = &self.registration
        {
            let secrets = registration.replaced.iter().map(|(_, secret)| secret).chain([&registration.tag_secret]);
            keys.extend(secrets.map(|secret| SenderKey { secret: secret.clone(), until: None }));
        }
        Some(Sender { keys, untagged_until: self.untagged_until.clone() })
    }
}

impl Registration {
    pub fn machine(&self, hardware: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.hardware == hardware)
    }

    /// Returns whether `hardware` should be added to `machines`. A machine without an ID is never listed first.
    pub fn lacks(&self, hardware: &str) -> bool {
        if hardware.is_empty() && self.machines.is_empty() {
            return false;
        }
        self.machine(hardware).is_none() && self.machines.len() < MACHINES_MAX
    }

    pub fn is_clone(&self, hardware: &str) -> bool {
        self.machines.first().is_some_and(|first| first.hardware != hardware)
    }
}

impl Token {
    pub fn state(&self, now_ms: u64) -> TokenState {
        if self.spec.uses_max.is_some_and(|max| self.uses >= max) {
            TokenState::UsedUp
        } else if self.is_revoked {
            TokenState::Revoked
        } else if self.spec.expires_ms.is_some_and(|expires_ms| now_ms >= expires_ms) {
            TokenState::Expired
        } else {
            TokenState::Valid
        }
    }
}
