//! Decides whether a record of the keys topic takes effect. `[pure]`
//!
//! The parent module defines *receipt*, *claim* and *mover*.

use super::name::look_alike;
use super::record::{Change, Cleanup, ExclusionKind, Join, Mover, Permit, Profile, TokenSpec};
use super::{GATEWAYS_MAX, Members, PENDING_MAX, Registration, Standing, TOKENS_MAX, TokenState};
use crate::state::rollout::GatewayName;
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_fleet::join::JoinRefusal;

/// The reason why a change has no effect. An operator's change has the reason `Other`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Refused {
    pub reason: JoinRefusal,
    pub detail: String,
}

impl Refused {
    pub fn new(reason: JoinRefusal, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into() }
    }

    pub fn revoked() -> Self {
        let text = "an operator has revoked, replaced or removed this gateway's key; to use the machine again, join \
                    with a new key and a new token, or undo a mistake with \"tidegate gateways approve\"";
        Self::new(JoinRefusal::Revoked, text)
    }

    pub fn name_taken(gateway: &GatewayName) -> Self {
        let text = format!(
            "the ID {gateway} is taken; choose another one with --id, or get a token for it from \"tidegate gateways \
             replace {gateway}\""
        );
        Self::new(JoinRefusal::NameTaken, text)
    }

    fn other(detail: impl Into<String>) -> Self {
        Self::new(JoinRefusal::Other, detail)
    }
}

impl Members {
    /// Returns whether `change` would take effect at `at_ms`, in Unix milliseconds.
    pub fn check(&self, change: &Change, at_ms: u64) -> Result<(), Refused> {
        match change {
            Change::TokenRevoked(_)
            | Change::GatewaysRevoked { .. }
            | Change::MachineSeen { .. }
            | Change::GenerationBegun { .. }
            | Change::TagSecretTaken { .. }
            | Change::RevokedAgain(_)
            | Change::Restored { .. }
            | Change::Accounted { .. }
            | Change::CleanedUp(_) => Ok(()),
            Change::TokenCreated(spec) => self.check_token(spec, at_ms),
            Change::Joined(join) => self.check_join(join, at_ms),
            Change::Approved { key, machine, .. } => self.check_machine(key, machine.as_deref()).map(drop),
            Change::ClaimApproved { gateway, key, .. } => self.check_claim(gateway, key),
            Change::KeyApproved { join, .. } => self.check_approved_key(join),
            Change::Moved(spec) => match &spec.gateway {
                Some(name) if !self.is_free(name) => {
                    Err(Refused::other(format!("the ID {name} is taken; choose another one")))
                }
                _ => self.check_token(spec, at_ms),
            },
            Change::Described { gateway: id, name, groups, labels } => {
                self.check_capacity(id)?;
                if let Some(name) = name {
                    self.check_name(Some(id), name)?;
                    self.check_not_promised(name, at_ms)?;
                }
                if self.get(id).is_some_and(|gateway| gateway.standing == Standing::Retired) {
                    return Err(Refused::other(format!("{id} has replaced another gateway; use that one")));
                }
                let empty = Profile::default();
                let profile = self.get(id).map_or(&empty, |gateway| &gateway.profile);
                profile.changed(groups.as_deref(), labels).check().map_err(|e| Refused::other(e.to_string()))
            }
            // A full table must not prevent a revocation.
            Change::Excluded(exclusion) => match &exclusion.kind {
                ExclusionKind::Replace(Some(spec)) => self.check_token(spec, at_ms),
                _ => Ok(()),
            },
        }
    }

    /// Like [`Self::check`]. A key that is registered already passes, and its record changes nothing.
    pub fn check_join(&self, join: &Join, at_ms: u64) -> Result<(), Refused> {
        let Join { gateway: name, key, permit, .. } = join;
        if self.is_revoked(key) {
            return Err(Refused::revoked());
        }
        if self.ids_by_key.contains_key(key) {
            return Ok(());
        }
        let is_registered = self.get(name).is_some_and(|gateway| gateway.registration.is_some());
        let is_available = match permit {
            Permit::Token(digest) => match self.valid_token(digest, name, at_ms)?.gateway {
                // A token for this very ID may also take it while it is reserved or revoked.
                Some(_) => !is_registered && !self.is_being_removed(name),
                None => self.is_free(name),
            },
            Permit::Receipt { token: Some(token), .. } if self.leaked_tokens.contains(token) => {
                return Err(Refused::revoked());
            }
            Permit::Receipt { joined_ms, .. } => self.is_open_to_receipt(name, key, *joined_ms)?,
        };
        if !is_available {
            return Err(Refused::name_taken(name));
        }
        if self.pending_keys.len() >= PENDING_MAX && self.needs_approval(join) {
            return Err(Refused::other(format!("{PENDING_MAX} gateways wait for approval; approve or remove some")));
        }
        self.check_capacity(name)
    }

    /// Returns whether a receipt from `joined_ms` may take or claim the ID. Fails if its key was excluded since.
    fn is_open_to_receipt(&self, name: &GatewayName, key: &PublicKey, joined_ms: u64) -> Result<bool, Refused> {
        if let Some(gateway) = self.get(name) {
            // The ID has changed hands since the receipt was made.
            if joined_ms <= gateway.since_ms {
                return match gateway.standing {
                    Standing::Joined | Standing::Retired => Ok(false),
                    _ => Err(Refused::revoked()),
                };
            }
            // Of two keys that claim the ID, the one that joined later wins.
            if gateway.claim.as_ref().is_some_and(|rival| rival.join.key != *key && rival.joined_ms >= joined_ms) {
                return Ok(false);
            }
        }
        Ok(!self.is_being_removed(name))
    }

    /// Fails if `name` belongs to another gateway than `id`, which is `None` for one that has yet to join.
    pub(super) fn check_name(&self, id: Option<&GatewayName>, name: &str) -> Result<(), Refused> {
        let is_taken = |other: &GatewayName, text: &str| Some(other) != id && look_alike(text, name);
        if let Some((_, other)) = self.ids_by_name.iter().find(|(text, other)| is_taken(other, text)) {
            return Err(Refused::other(format!("the name {name} is taken by the gateway {other}; choose another one")));
        }
        if id.is_none_or(|id| name != id.as_str()) && self.gateways.keys().any(|other| is_taken(other, other.as_str()))
        {
            return Err(Refused::other(format!("{name} is the ID of another gateway; choose another name")));
        }
        Ok(())
    }

    fn check_claim(&self, name: &GatewayName, key: &PublicKey) -> Result<(), Refused> {
        if self.claim(name, key).is_none() || self.is_revoked(key) || self.ids_by_key.contains_key(key) {
            return Err(Refused::other(format!("that key no longer claims {name}; see \"tidegate gateways list\"")));
        }
        Ok(())
    }

    fn valid_token(&self, digest: &Sha256Digest, gateway: &GatewayName, at_ms: u64) -> Result<&TokenSpec, Refused> {
        let refused = |fault: &str| {
            let text = format!("the join token {fault}; create a new one with \"tidegate gateways token create\"");
            Err(Refused::new(JoinRefusal::Token, text))
        };
        let Some(token) = self.tokens.get(digest) else { return refused("is unknown to this server") };
        match (token.state(at_ms), &token.spec.gateway) {
            (TokenState::UsedUp, _) => refused("is used up"),
            (TokenState::Revoked, _) => refused("was revoked"),
            (TokenState::Expired, _) => refused("has expired"),
            (TokenState::Valid, Some(only)) if only != gateway => refused(&format!("is only for the name {only}")),
            (TokenState::Valid, _) => Ok(&token.spec),
        }
    }

    fn check_approved_key(&self, Join { gateway, key, .. }: &Join) -> Result<(), Refused> {
        if self.ids_by_key.contains_key(key) {
            return Err(Refused::other("that key has joined meanwhile; see \"tidegate gateways list\""));
        }
        if self.is_being_removed(gateway) {
            return Err(Refused::other(format!("the topics of {gateway} are being deleted; try again in a minute")));
        }
        self.check_capacity(gateway)
    }

    /// Returns whether a gateway may take the ID without a token for it.
    fn is_free(&self, name: &GatewayName) -> bool {
        self.get(name).is_none_or(|gateway| gateway.standing == Standing::Free)
            && !self.is_being_removed(name)
            && self.named(name.as_str()).is_none()
    }

    fn is_being_removed(&self, gateway: &GatewayName) -> bool {
        self.cleanups.contains(&Cleanup::LeaveRollouts(gateway.clone()))
            || self.cleanups.contains(&Cleanup::DeleteTopics(gateway.clone()))
    }

    fn check_capacity(&self, gateway: &GatewayName) -> Result<(), Refused> {
        if self.is_full() && self.get(gateway).is_none() {
            return Err(Refused::other(format!("the fleet has used {GATEWAYS_MAX} IDs; reuse a removed one")));
        }
        Ok(())
    }

    /// Fails if a valid join token holds `name` for the gateway that will use it.
    fn check_not_promised(&self, name: &str, at_ms: u64) -> Result<(), Refused> {
        for token in self.tokens().filter(|token| token.state(at_ms) == TokenState::Valid) {
            if token.spec.name.as_deref().is_some_and(|promised| look_alike(promised, name)) {
                let id = token.spec.id();
                return Err(Refused::other(format!(
                    "the name {name} is taken by the join token {id}; revoke that, or choose another name"
                )));
            }
        }
        Ok(())
    }

    fn check_token(&self, spec: &TokenSpec, at_ms: u64) -> Result<(), Refused> {
        if self.tokens.len() >= TOKENS_MAX && self.tokens().all(|token| token.state(at_ms) == TokenState::Valid) {
            return Err(Refused::other(format!("there are {TOKENS_MAX} valid join tokens; revoke some")));
        }
        if let Some(name) = &spec.name {
            self.check_name(None, name)?;
            self.check_not_promised(name, at_ms)?;
        }
        match &spec.mover {
            Some(mover) => self.check_move(mover, spec.gateway.as_ref(), at_ms),
            None => Ok(()),
        }
    }

    fn check_move(&self, mover: &Mover, new_id: Option<&GatewayName>, at_ms: u64) -> Result<(), Refused> {
        let registration = self.check_machine(&mover.key, mover.hardware.as_deref())?;
        let from = &mover.gateway;
        let mut moves = self.moves(registration, at_ms);
        let text = if new_id == Some(from) {
            format!("{from} cannot replace itself; name another gateway")
        } else if mover.is_whole_gateway() && registration.machines.len() > 1 {
            format!("{from} has several machines; give each its own ID first (\"tidegate gateways show {from}\")")
        } else if let Some((to, _)) =
            moves.find(|(_, other)| other.is_whole_gateway() || other.hardware == mover.hardware)
        {
            format!("this machine was already given the ID {to}; revoke that ID's join token to undo it")
        } else {
            return Ok(());
        };
        Err(Refused::other(text))
    }

    /// Returns the registration of `key`. Fails if its ID is retired, or if it does not list `hardware`.
    fn check_machine(&self, key: &PublicKey, hardware: Option<&str>) -> Result<&Registration, Refused> {
        let known = self.of_key(key).filter(|(_, gateway, _)| gateway.standing != Standing::Retired);
        let Some((name, _, registration)) = known else {
            return Err(Refused::other(
                "the gateway no longer has this ID; \"tidegate gateways list\" shows its state",
            ));
        };
        if hardware.is_some_and(|hardware| registration.machine(hardware).is_none()) {
            let text = format!("{name} has no such machine; \"tidegate gateways show {name}\" lists them");
            return Err(Refused::other(text));
        }
        Ok(registration)
    }
}
