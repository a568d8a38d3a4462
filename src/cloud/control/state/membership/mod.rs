//! Tracks which key has which ID, as a fold over the topic `rollouts/keys`. `[pure]`
//!
//! ```text
//!  Free ─── token ─┬─► Pending ─ approve ─► Joined ─ its machine takes another ID ─► Retired
//!  (or unknown)    └──────────────────────►  ▲
//!                                            │ the token for that ID
//!  any ─┬─ replace ─► Reserved ──────────────┘
//!       ├─ revoke ──► Revoked
//!       └─ remove ──► Free
//! ```
//! Only the cloud writes the topic, and its order decides. A writer calls [`Members::check`] first, and the fold
//! checks each record again. Two requests can therefore neither register an ID twice nor overuse a token, and a
//! refused record changes nothing.
//!
//! - A *cut* is the end of all lanes at one moment. A secret that ends at a cut stays valid for the events before it.
//! - A *receipt* is a gateway's sealed copy of its registration. It lets the gateway join again after the cloud was
//!   restored from an older backup.
//! - A *claim* is a receipt for an ID that is not free. It waits for an operator's approval.
//! - A *mover* is a machine that an operator has moved. The move starts with a token for the new ID, and finishes
//!   when the machine joins with it. The mover is either one of several machines that share a key, or a whole gateway.
//!
//! Architecture invariant: the fold never forgets a tag secret, and only an operator's approval of that very key ends
//! a revocation.
//!
//! Architecture invariant: a name belongs to one gateway, and equals no other gateway's ID. That includes the IDs of
//! removed gateways, because their events stay. Nothing else stores a name, so renaming changes no behavior.

mod check;
mod gateway;
mod generations;
pub mod name;
pub mod record;
mod revocations;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use self::record::{
    Change, Cleanup, Exclusion, ExclusionKind, Generation, Join, Mover, Permit, Profile, Record, TokenSpec,
};
use crate::state::rollout::{self, GatewayName};
use tidegate_api::gateways::Names;
use tidegate_config::labels::Labels;
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_pulsar::names::{Shard, gateway_role};
use tidegate_store::senders::SenderKey;
use tidegate_topics::Cut;

pub use check::Refused;
pub use gateway::{Claim, Gateway, Machine, Registration, Standing, Token, TokenState};
pub use revocations::revocation_by;

/// Maximum number of IDs, including removed ones. Each takes less than 1 KB of memory.
pub const GATEWAYS_MAX: usize = rollout::GATEWAYS_MAX;

/// Maximum number of machines listed per gateway. Further clones deliver too, and are listed when there is room.
const MACHINES_MAX: usize = 16;

/// Maximum number of gateways that wait for approval. Their tokens are not trusted, and must not use up the IDs.
const PENDING_MAX: usize = 1_000;

/// Maximum number of join tokens. Invalid ones are kept until then, so that a gateway learns why it is refused.
const TOKENS_MAX: usize = 10_000;

/// Time for which a clone's move counts as recent after it has joined under its new ID, in milliseconds.
const MOVE_RECENT_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Default)]
pub struct Members {
    gateways: BTreeMap<GatewayName, Gateway>,
    ids_by_key: BTreeMap<PublicKey, GatewayName>,
    ids_by_name: BTreeMap<String, GatewayName>,
    /// The ID under which each hardware ID has last joined.
    machines: BTreeMap<String, GatewayName>,
    pending_keys: BTreeSet<PublicKey>,
    revoked_keys: BTreeSet<PublicKey>,
    tokens: BTreeMap<Sha256Digest, Token>,
    /// The tokens that were revoked with their gateways. A receipt that names one is refused.
    leaked_tokens: BTreeSet<Sha256Digest>,
    cleanups: BTreeSet<Cleanup>,
    /// All generations of tag secrets, oldest first.
    generations: Vec<Generation>,
    /// The number of IDs that have joined each shard.
    shards: BTreeMap<Shard, usize>,
    unheard: BTreeMap<GatewayName, UnheardMachine>,
    accepted_held: BTreeMap<GatewayName, String>,
    /// The time of the backup that was restored last, in Unix milliseconds.
    backup_ms: Option<u64>,
    /// The effects of the record that is being applied.
    effects: Effects,
}

/// The machine that had an ID at the time of a backup, and has not reported since that was restored.
#[derive(Debug)]
pub struct UnheardMachine {
    /// `None` if no report can tell. A machine reports nothing about its clones, or about an ID that it has left.
    pub key: Option<PublicKey>,
    pub backup_ms: u64,
}

/// The IDs that a record has changed.
#[derive(Debug, Default)]
pub struct Effects {
    pub changed: Vec<GatewayName>,
    /// The IDs among `changed` that have lost their key, so that their reports no longer count.
    pub excluded: Vec<GatewayName>,
}

impl Members {
    /// Applies the next record of the keys topic.
    pub fn apply(&mut self, Record { at_ms, by, change, .. }: Record) -> Result<Effects, Refused> {
        self.check(&change, at_ms)?;
        match change {
            Change::TokenCreated(spec) | Change::Moved(spec) => self.add_token(spec, by, at_ms),
            Change::TokenRevoked(digest) => self.revoke_tokens(|spec| spec.digest == digest),
            Change::GatewaysRevoked { token, cut } => self.revoke_gateways(token, &cut, &by, at_ms),
            Change::Joined(join) => self.join(join, at_ms),
            Change::MachineSeen { key, hardware } => self.add_machine(&key, hardware, at_ms),
            Change::Approved { key, machine, cut } => self.approve(&key, machine.as_deref(), cut),
            Change::ClaimApproved { gateway: name, cut, .. } => {
                if let Some(claim) = self.edit(&name).claim.take() {
                    self.revoke_key(&name, &cut);
                    self.register(Join { cut: None, ..claim.join }, at_ms);
                }
            }
            Change::KeyApproved { join, cut } => {
                self.revoke_key(&join.gateway, &cut);
                self.revoked_keys.remove(&join.key);
                self.register(*join, at_ms);
            }
            Change::Described { gateway: id, name, groups, labels } => {
                if let Some(name) = name {
                    self.set_name(&id, name);
                }
                self.take_name_from_label(&id, &labels);
                let gateway = self.edit(&id);
                gateway.is_described = true;
                gateway.profile = gateway.profile.changed(groups.as_deref(), &labels);
            }
            Change::Excluded(exclusion) => self.exclude(*exclusion, by, at_ms),
            Change::RevokedAgain(revocation) => revocations::revoke_again(self, *revocation),
            Change::CleanedUp(cleanup) => {
                self.cleanups.remove(&cleanup);
            }
            Change::GenerationBegun { generation, cut } => self.begin_generation(generation, cut),
            Change::TagSecretTaken { key, generation, cut } => self.end_replaced_tag_secrets(&key, &generation, cut),
            Change::Restored { backup_ms } => {
                self.backup_ms = Some(backup_ms);
                for (name, gateway) in self.gateways.iter().filter(|(_, gateway)| gateway.standing == Standing::Joined)
                {
                    let key = gateway.key().filter(|_| gateway.clones() == 0).cloned();
                    self.unheard.entry(name.clone()).or_insert(UnheardMachine { key, backup_ms });
                }
            }
            Change::Accounted { gateways, held } => {
                self.accepted_held.extend(held);
                for name in &gateways {
                    self.unheard.remove(name);
                }
            }
        }
        Ok(std::mem::take(&mut self.effects))
    }

    pub fn get(&self, gateway: &GatewayName) -> Option<&Gateway> {
        self.gateways.get(gateway)
    }

    /// Returns the ID of the newest message that `gateway` held when an operator last accepted that.
    pub fn accepted_held(&self, gateway: &GatewayName) -> Option<&str> {
        self.accepted_held.get(gateway).map(String::as_str)
    }

    /// Returns the ID of the gateway that an operator has given `name`.
    pub fn named(&self, name: &str) -> Option<&GatewayName> {
        self.ids_by_name.get(name)
    }

    /// Returns the name that people see, which is the ID until the gateway is renamed.
    pub fn name_of<'m>(&'m self, id: &'m GatewayName) -> &'m str {
        self.get(id).and_then(|gateway| gateway.name.as_deref()).unwrap_or(id.as_str())
    }

    pub fn names(&self) -> Names {
        let by_id = self.ids_by_name.iter().map(|(name, id)| (id.to_string(), name.clone())).collect();
        Names { by_id }
    }

    pub fn unheard(&self) -> &BTreeMap<GatewayName, UnheardMachine> {
        &self.unheard
    }

    /// Returns the key that is registered under the ID.
    pub fn key(&self, gateway: &GatewayName) -> Option<&PublicKey> {
        self.get(gateway)?.key()
    }

    /// Returns the ID under which the machine has last joined.
    pub fn of_machine(&self, hardware: &str) -> Option<&GatewayName> {
        self.machines.get(hardware)
    }

    /// Returns the gateways whose keys came with `token`, and are not revoked.
    pub fn of_token(&self, token: &Sha256Digest) -> Vec<GatewayName> {
        let has_token = |gateway: &Gateway| gateway.registration.is_some() && gateway.token.as_ref() == Some(token);
        self.gateways.iter().filter(|(_, gateway)| has_token(gateway)).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the gateways in ID order, starting after `after`.
    pub fn after(&self, after: Option<&GatewayName>) -> impl Iterator<Item = (&GatewayName, &Gateway)> {
        self.gateways.range::<GatewayName, _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    pub fn groups(&self, name: &GatewayName) -> &[String] {
        self.get(name).map_or(&[], |gateway| &gateway.profile.groups)
    }

    pub fn shard(&self, name: &GatewayName) -> Shard {
        self.get(name).filter(|gateway| gateway.has_joined()).map_or(Shard::FIRST, |gateway| gateway.shard)
    }

    /// Returns the last shard that a gateway has joined.
    pub fn last_shard(&self) -> Shard {
        self.shards.last_key_value().map_or(Shard::FIRST, |(shard, _)| *shard)
    }

    /// Returns the emptier of two random shards from 1 to `last`, or shard 0 if there is no other. Always taking the
    /// emptiest would send all gateways that join at the same time to one namespace.
    pub fn choose_shard(&self, last: Shard, random: u64) -> Shard {
        if last == Shard::FIRST {
            return Shard::FIRST;
        }
        let pick = |bits: u64| Shard(1 + (bits % u64::from(last.0)) as u16);
        let from_high_bits = pick(random >> 32);
        let from_low_bits = pick(random & 0xffff_ffff);
        std::cmp::min_by_key(from_high_bits, from_low_bits, |shard| self.shards.get(shard))
    }

    /// Returns the number of keys that are registered.
    pub fn registered(&self) -> usize {
        self.ids_by_key.len()
    }

    /// Returns the gateway for which `key` is registered.
    pub fn of_key(&self, key: &PublicKey) -> Option<(&GatewayName, &Gateway, &Registration)> {
        let name = self.ids_by_key.get(key)?;
        let gateway = self.get(name)?;
        Some((name, gateway, gateway.registration.as_ref()?))
    }

    /// Returns the gateway under whose ID the first machine of `registration` ran before. Returns `None` unless that
    /// gateway is still joined, and still lists the machine.
    pub fn former_gateway<'m>(&'m self, registration: &'m Registration) -> Option<(&'m GatewayName, &'m Registration)> {
        let name = registration.former_name.as_ref()?;
        let former = self.get(name).filter(|gateway| gateway.standing == Standing::Joined)?.registration.as_ref()?;
        let hardware = &registration.machines.first()?.hardware;
        former.machine(hardware).map(|_| (name, former))
    }

    /// Returns the claim of `key` to the ID `gateway`.
    pub fn claim(&self, gateway: &GatewayName, key: &PublicKey) -> Option<&Claim> {
        self.get(gateway)?.claim.as_deref().filter(|claim| claim.join.key == *key)
    }

    pub fn is_revoked(&self, key: &PublicKey) -> bool {
        self.revoked_keys.contains(key)
    }

    /// Returns whether several machines report under this ID, or did until a recent move.
    pub fn is_shared(&self, name: &GatewayName, now_ms: u64) -> bool {
        let registration = self.get(name).and_then(|gateway| gateway.registration.as_ref());
        let Some(registration) = registration else { return false };
        registration.machines.len() > 1 || self.moves(registration, now_ms).next().is_some()
    }

    pub fn is_full(&self) -> bool {
        self.gateways.len() >= GATEWAYS_MAX
    }

    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values()
    }

    /// Returns the work that is still to be done, the withdrawals of permissions first.
    pub fn cleanups(&self) -> &BTreeSet<Cleanup> {
        &self.cleanups
    }

    /// Returns the new ID of the machine `hardware`, if an operator has given it one.
    pub fn move_of(&self, registration: &Registration, hardware: &str, now_ms: u64) -> Option<(&GatewayName, &Mover)> {
        let is_reserved = |name| self.get(name).is_some_and(|gateway| gateway.standing == Standing::Reserved);
        self.moves(registration, now_ms).find(|&(new_id, mover)| {
            // Once the machine has joined under its new ID, the old key on that hardware counts as a new clone.
            mover.is_whole_gateway() || (mover.hardware.as_deref() == Some(hardware) && is_reserved(new_id))
        })
    }

    /// Returns the new IDs that operators have given to the machines of `registration`.
    ///
    /// The move of a whole gateway stays listed. That of one machine ends a day after it has joined under the ID.
    pub fn moves(&self, registration: &Registration, now_ms: u64) -> impl Iterator<Item = (&GatewayName, &Mover)> {
        registration.moves.iter().filter_map(move |digest| {
            let token = self.tokens.get(digest).filter(|token| !token.is_revoked)?;
            let new_id = token.spec.gateway.as_ref()?;
            let mover = token.spec.mover.as_ref()?;
            let is_unused = token.uses == 0;
            let is_recent = now_ms.abs_diff(token.last_used_ms) < MOVE_RECENT_MS;
            (is_unused || is_recent || mover.is_whole_gateway()).then_some((new_id, mover))
        })
    }

    /// Returns the ID's state, and notes that the record changes it.
    fn edit(&mut self, gateway: &GatewayName) -> &mut Gateway {
        // A gateway that returns after a restore keeps its ID, even if another one has got that as its name.
        if let Some(namesake) = self.named(gateway.as_str()).cloned() {
            self.clear_name(&namesake);
        }
        self.effects.changed.push(gateway.clone());
        self.gateways.entry(gateway.clone()).or_default()
    }

    fn set_name(&mut self, id: &GatewayName, name: String) {
        self.clear_name(id);
        if name != id.as_str() {
            self.edit(id).name = Some(name.clone());
            self.ids_by_name.insert(name, id.clone());
        }
    }

    /// Gives a gateway the name from its join token, unless it has one, or another gateway has taken it since.
    fn offer_name(&mut self, id: &GatewayName, name: String) {
        if self.name_of(id) == id.as_str() && self.check_name(Some(id), &name).is_ok() {
            self.set_name(id, name);
        }
    }

    /// Makes the label `name`, which people saw in data format 1, the gateway's name. No later record has that label.
    ///
    /// A name that operators have typed in their commands stays. Call it before `labels` join the profile.
    fn take_name_from_label(&mut self, id: &GatewayName, labels: &Labels) {
        let former_label = self.get(id).and_then(|gateway| gateway.profile.labels.get("name"));
        let Some(label) = labels.get("name") else { return };
        if former_label.is_some_and(|former| former == self.name_of(id)) && !label.is_empty() {
            self.clear_name(id);
        }
        if name::check(label).is_ok() {
            self.offer_name(id, label.clone());
        }
    }

    fn clear_name(&mut self, id: &GatewayName) {
        if let Some(name) = self.gateways.get_mut(id).and_then(|gateway| gateway.name.take()) {
            self.ids_by_name.remove(&name);
        }
    }

    fn registration_mut(&mut self, key: &PublicKey) -> Option<&mut Registration> {
        self.gateways.get_mut(self.ids_by_key.get(key)?)?.registration.as_mut()
    }

    fn add_token(&mut self, spec: TokenSpec, by: String, at_ms: u64) {
        // A write with an unknown outcome may be stored twice.
        if self.tokens.contains_key(&spec.digest) {
            return;
        }
        if self.tokens.len() >= TOKENS_MAX {
            self.tokens.retain(|_, token| token.state(at_ms) == TokenState::Valid);
        }
        if let (Some(gateway), Some(mover)) = (&spec.gateway, &spec.mover) {
            self.start_move(gateway, mover, spec.digest);
        }
        let token = Token { spec, by, created_ms: at_ms, uses: 0, last_used_ms: 0, is_revoked: false };
        self.tokens.insert(token.spec.digest, token);
    }

    fn revoke_tokens(&mut self, is_meant: impl Fn(&TokenSpec) -> bool) {
        for token in self.tokens.values_mut().filter(|token| is_meant(&token.spec)) {
            token.is_revoked = true;
        }
    }

    /// Reserves `new_id` for the mover. An ID that has neither joined nor a profile gets the mover's profile.
    fn start_move(&mut self, new_id: &GatewayName, mover: &Mover, token: Sha256Digest) {
        let Some((_, from, registration)) = self.of_key(&mover.key) else { return };
        let profile = from.profile.clone();
        // The machine learns its new ID when it next asks for credentials. Clones and pending gateways ask often. Any
        // other machine asks only when the broker refuses it, so its permissions are withdrawn.
        let is_clone = mover.hardware.as_ref().is_some_and(|hardware| registration.is_clone(hardware));
        if !is_clone && let Some(role) = from.role(&mover.gateway) {
            self.cleanups.insert(Cleanup::Withdraw { gateway: mover.gateway.clone(), role });
        }
        if let Some(registration) = self.registration_mut(&mover.key) {
            registration.moves.push(token);
        }
        let to = self.edit(new_id);
        let is_metered = to.profile.is_metered || profile.is_metered;
        if to.profile.is_empty() && !to.has_joined() {
            to.profile = profile;
        }
        to.profile.is_metered = is_metered;
        to.standing = Standing::Reserved;
    }

    /// Takes the mover out of its old gateway. If the whole gateway has moved, its old ID is retired.
    fn finish_move(&mut self, mover: &Mover, by: &str) {
        let Some(registration) = self.registration_mut(&mover.key) else { return };
        if let Some(hardware) = &mover.hardware {
            registration.machines.retain(|machine| machine.hardware != *hardware);
            return;
        }
        let gateway = self.edit(&mover.gateway);
        gateway.standing = Standing::Retired;
        gateway.excluded_by = by.to_owned();
        self.effects.excluded.push(mover.gateway.clone());
        self.clean_up(&mover.gateway);
    }

    /// Registers a new key, or stores its receipt as a claim if the ID is not free.
    fn join(&mut self, join: Join, at_ms: u64) {
        if self.ids_by_key.contains_key(&join.key) {
            return;
        }
        match join.permit {
            Permit::Receipt { joined_ms, .. } if self.get(&join.gateway).is_some_and(Gateway::is_held) => {
                let gateway = join.gateway.clone();
                self.edit(&gateway).claim = Some(Box::new(Claim { join, first_seen_ms: at_ms, joined_ms }));
            }
            _ => self.register(join, at_ms),
        }
    }

    /// Returns whether the key must wait for an operator.
    ///
    /// The holder of an ordinary token chooses the gateway's ID. That choice alone must not bring groups or a document.
    fn needs_approval(&self, join: &Join) -> bool {
        let Permit::Token(digest) = &join.permit else { return false };
        let Some(Token { spec, .. }) = self.tokens.get(digest) else { return false };
        let has_profile = self.get(&join.gateway).is_some_and(|gateway| !gateway.profile.is_empty());
        let is_prepared = join.is_assigned || has_profile;
        spec.needs_approval || (is_prepared && spec.gateway.is_none())
    }

    /// Returns the token with which the machine first came into the fleet. A mover keeps that of its old gateway.
    fn origin(&self, permit: &Permit) -> Option<Sha256Digest> {
        match permit {
            Permit::Token(digest) => match &self.tokens.get(digest)?.spec.mover {
                Some(mover) => self.get(&mover.gateway)?.token,
                None => Some(*digest),
            },
            Permit::Receipt { token, .. } => *token,
        }
    }

    /// Registers the key as pending, and approves it at once unless it must wait for an operator.
    fn register(&mut self, join: Join, at_ms: u64) {
        // This comes first, because the permit gives the ID a profile.
        let needs_approval = self.needs_approval(&join);
        let Join { gateway: gateway_name, key, hardware, tag_secret, permit, cut, shard, .. } = join;
        let token = self.origin(&permit);
        let has_moved = match &permit {
            Permit::Token(digest) => self.tokens.get(digest).is_some_and(|token| token.spec.mover.is_some()),
            Permit::Receipt { has_moved, .. } => *has_moved,
        };
        let Some(joined_ms) = self.redeem(&gateway_name, permit, at_ms) else { return };
        self.pending_keys.insert(key.clone());
        self.ids_by_key.insert(key.clone(), gateway_name.clone());
        let former_name = self.record_machine_name(&hardware, &gateway_name);

        let gateway = self.edit(&gateway_name);
        if !gateway.has_joined() {
            gateway.shard = shard;
        }
        gateway.token = token;
        gateway.standing = Standing::Pending;
        gateway.registration = Some(Registration {
            key: key.clone(),
            tag_secret,
            replaced: Vec::new(),
            joined_ms,
            machines: Vec::new(),
            former_name,
            has_moved,
            moves: Vec::new(),
        });
        self.add_machine(&key, hardware, at_ms);
        if !needs_approval {
            self.approve(&key, None, cut);
        }
    }

    /// Uses a token or a receipt for `name`. Returns the time of the join, or `None` if the token is unknown.
    fn redeem(&mut self, name: &GatewayName, permit: Permit, at_ms: u64) -> Option<u64> {
        match permit {
            Permit::Token(digest) => {
                let spec = self.use_token(&digest, at_ms)?;
                if let Some(wanted) = spec.name {
                    self.offer_name(name, wanted);
                }
                self.take_name_from_label(name, &spec.profile.labels);
                let gateway = self.edit(name);
                gateway.add_token_profile(&spec.profile);
                // This time goes into the gateway's receipt, which counts only if it is later than `since_ms`. The
                // writer's clock may be behind that.
                let earliest_ms = gateway.since_ms.saturating_add(1);
                Some(at_ms.max(earliest_ms))
            }
            Permit::Receipt { profile, joined_ms, has_moved, .. } => {
                if has_moved && let Some(backup_ms) = self.backup_ms {
                    self.unheard.insert(name.clone(), UnheardMachine { key: None, backup_ms });
                }
                self.accept_receipt(name, profile);
                Some(joined_ms)
            }
        }
    }

    /// Records that the machine has joined under `name`. Returns the ID that it had before, if that is another one.
    fn record_machine_name(&mut self, hardware: &str, name: &GatewayName) -> Option<GatewayName> {
        // Machines without a hardware ID cannot be told apart.
        if hardware.is_empty() {
            return None;
        }
        self.machines.insert(hardware.to_owned(), name.clone()).filter(|former| former != name)
    }

    /// Frees the ID for the key of a receipt. The receipt's `profile` replaces an empty one, or a pending key's.
    fn accept_receipt(&mut self, name: &GatewayName, profile: Profile) {
        let gateway = self.edit(name);
        // Only a pending key can still have the ID. That key is not revoked, so it may join under another ID.
        let pending = gateway.registration.take();
        let is_metered = profile.is_metered || (pending.is_none() && gateway.profile.is_metered);
        if pending.is_some() || gateway.profile.is_empty() {
            gateway.profile = profile;
        }
        gateway.profile.is_metered = is_metered;
        if let Some(Registration { key, .. }) = &pending {
            self.ids_by_key.remove(key);
            self.pending_keys.remove(key);
        }
    }

    /// Counts one use of a token, and finishes the move that it is for.
    fn use_token(&mut self, digest: &Sha256Digest, at_ms: u64) -> Option<TokenSpec> {
        let token = self.tokens.get_mut(digest)?;
        token.uses = token.uses.saturating_add(1);
        token.last_used_ms = at_ms;
        let Token { spec, by, .. } = token.clone();
        if let Some(mover) = &spec.mover {
            self.finish_move(mover, &by);
        }
        Some(spec)
    }

    fn add_machine(&mut self, key: &PublicKey, hardware: String, first_seen_ms: u64) {
        if let Some(registration) = self.registration_mut(key)
            && registration.lacks(&hardware)
        {
            registration.machines.push(Machine { hardware, first_seen_ms });
        }
    }

    /// Lets `key` in. `machine` becomes the gateway's only machine, and `cut` ends the events that it sent on its own.
    fn approve(&mut self, key: &PublicKey, machine: Option<&str>, cut: Option<Cut>) {
        let Some(name) = self.ids_by_key.get(key).cloned() else { return };
        self.pending_keys.remove(key);
        if let Some(new) = self.gateways.get(&name).filter(|gateway| !gateway.has_joined()) {
            *self.shards.entry(new.shard).or_default() += 1;
        }
        let gateway = self.edit(&name);
        if !gateway.has_joined() {
            gateway.untagged_until = cut;
        }
        gateway.standing = Standing::Joined;
        gateway.claim = None;
        if let Some(registration) = &mut gateway.registration {
            gateway.since_ms = registration.joined_ms;
            if let Some(hardware) = machine {
                registration.machines.retain(|machine| machine.hardware == hardware);
            }
        }
    }

    /// Revokes a leaked token, with all gateways and claims that came with it.
    fn revoke_gateways(&mut self, token: Sha256Digest, cut: &Cut, by: &str, at_ms: u64) {
        self.leaked_tokens.insert(token);
        self.revoke_tokens(|spec| spec.digest == token);
        for name in self.of_token(&token) {
            self.exclude(
                Exclusion { gateway: name, kind: ExclusionKind::Revoke, cut: cut.clone() },
                by.to_owned(),
                at_ms,
            );
        }
        let came_with_token = |claim: &mut Box<Claim>| match claim.join.permit {
            Permit::Receipt { token: origin, .. } => origin == Some(token),
            Permit::Token(_) => false,
        };
        for gateway in self.gateways.values_mut() {
            gateway.claim.take_if(came_with_token);
        }
    }

    fn exclude(&mut self, Exclusion { gateway: name, kind, cut }: Exclusion, by: String, at_ms: u64) {
        self.revoke_key(&name, &cut);
        let gateway = self.edit(&name);
        gateway.since_ms = gateway.since_ms.max(at_ms);
        gateway.excluded_by = by.clone();
        match kind {
            ExclusionKind::Revoke => gateway.standing = Standing::Revoked,
            ExclusionKind::Replace(token) => {
                gateway.standing = Standing::Reserved;
                if let Some(spec) = token {
                    self.add_token(*spec, by, at_ms);
                }
            }
            ExclusionKind::Remove => {
                gateway.standing = Standing::Free;
                gateway.profile = Profile::default();
                gateway.is_described = false;
                gateway.token = None;
                self.clean_up(&name);
            }
        }
    }

    /// Ends the ID's current key at `cut`, with its permissions and the tokens that lead to or from the ID.
    fn revoke_key(&mut self, name: &GatewayName, cut: &Cut) {
        let gateway = self.edit(name);
        gateway.claim = None;
        // A gateway that has not joined may deliver on its own, without tags. That ends at the cut too.
        let may_deliver_untagged = !gateway.has_joined() && gateway.standing != Standing::Revoked;
        if may_deliver_untagged {
            gateway.untagged_until = Some(cut.clone());
        }
        let mut roles = Vec::new();
        if gateway.untagged_until.is_some() {
            // A gateway on its own has its ID as its role in the broker.
            roles.push(name.to_string());
        }
        if let Some(Registration { key, tag_secret, replaced, .. }) = gateway.registration.take() {
            // A pending key has received neither a tag secret nor permissions.
            if gateway.standing != Standing::Pending {
                let until = Some(Arc::new(cut.clone()));
                let secrets = replaced.into_iter().map(|(_, secret)| secret).chain([tag_secret]);
                gateway.former_keys.extend(secrets.map(|secret| SenderKey { secret, until: until.clone() }));
                roles.push(gateway_role(name.as_str(), key.id()));
            }
            self.ids_by_key.remove(&key);
            self.pending_keys.remove(&key);
            self.revoked_keys.insert(key);
        }
        self.cleanups.extend(roles.into_iter().map(|role| Cleanup::Withdraw { gateway: name.clone(), role }));
        self.revoke_tokens(|spec| spec.involves(name));
        self.effects.excluded.push(name.clone());
    }

    fn clean_up(&mut self, gateway: &GatewayName) {
        self.clear_name(gateway);
        self.cleanups.extend([Cleanup::LeaveRollouts(gateway.clone()), Cleanup::DeleteTopics(gateway.clone())]);
    }
}
