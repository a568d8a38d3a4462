//! Defines the state of one name and of one join token, as the keys topic gives it. [pure]

use super::MACHINES_MAX;
use super::record::{Join, Profile, TokenSpec};
use crate::fleet::state::rollout::GatewayName;
use crate::store::senders::{Sender, SenderKey};
use crate::topics::Cut;
pub use tidegate_api::members::{Standing, TokenState};
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_fleet::join::SharedSecret;
use tidegate_pulsar::names::{self, Shard};

#[derive(Clone, Debug, Default)]
pub struct Gateway {
    pub standing: Standing,
    pub profile: Profile,
    /// The join token with which the name's last machine came into the fleet. A rename passes it on.
    pub token: Option<Sha256Digest>,
    /// Set while the gateway is pending, joined or retired.
    pub registration: Option<Registration>,
    pub claim: Option<Box<Claim>>,
    /// When the name last changed hands, in Unix milliseconds. Only a later receipt can claim it. A pending key does
    /// not count.
    pub since_ms: u64,
    /// The operator who last took the name from its key.
    pub excluded_by: String,
    pub(super) shard: Shard,
    pub(super) former_keys: Vec<SenderKey>,
    pub(super) untagged_until: Option<Cut>,
}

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
    /// The name under which the first machine had last joined before, with another key.
    pub former_name: Option<GatewayName>,
    /// The tokens with which its machines take other names.
    pub(super) renames: Vec<Sha256Digest>,
}

/// A receipt for a name that is not free. It comes from a replacement that a restored cloud has forgotten, or from a
/// thief of `join.secret_file`. Only an operator can tell which.
#[derive(Clone, Debug)]
pub struct Claim {
    pub join: Join,
    /// Unix milliseconds.
    pub first_seen_ms: u64,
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

    /// Returns whether any key of this name has received a tag secret. Its events need a tag from then on.
    pub fn has_joined(&self) -> bool {
        !self.former_keys.is_empty() || matches!(self.standing, Standing::Joined | Standing::Retired)
    }

    /// Returns whether the name is listed even if it has neither reports nor an assignment.
    pub fn is_listed(&self) -> bool {
        if self.claim.is_some() {
            return true;
        }
        match self.standing {
            Standing::Free => !self.profile.is_empty(),
            Standing::Retired => false,
            _ => true,
        }
    }

    pub fn needs_approval(&self) -> bool {
        self.standing == Standing::Pending || self.claim.is_some()
    }

    /// Returns whether a receipt is only a [`Claim`] to this name.
    pub(super) fn is_held(&self) -> bool {
        !matches!(self.standing, Standing::Free | Standing::Pending)
    }

    pub fn clones(&self) -> usize {
        self.registration.as_ref().map_or(0, |registration| registration.machines.len().saturating_sub(1))
    }

    /// Returns the one role that should have permissions under this name.
    pub fn role(&self, gateway: &GatewayName) -> Option<String> {
        let registration = self.registration.as_ref().filter(|_| self.standing == Standing::Joined)?;
        Some(names::gateway_role(gateway.as_str(), registration.key.id()))
    }

    /// Returns who may send events under this name, or `None` if it is treated like an unknown name.
    pub fn sender(&self, is_join_required: bool) -> Option<Sender> {
        if !self.has_joined() && (is_join_required || self.standing != Standing::Revoked) {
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

    /// Returns whether `hardware` belongs in the list and is missing. An empty ID counts only beside another one.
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
