//! Shows operators the keys that the cloud does not know, and gives an ID to the one that they approve.

use std::net::IpAddr;
use std::sync::Arc;

use super::permissions::Permissions;
use super::unknown_keys::{UnknownKey, UnknownKeys};
use crate::state::membership::record::{Change, Join, Permit};
use crate::state::rollout::GatewayName;
use crate::state::time;
use crate::topics::{ControlTopics, KeysTopic, Replica, RequestError};
use parking_lot::{Mutex, MutexGuard};
use tidegate_api::members::{UnknownKeyList, UnknownKeyView};
use tidegate_common::sys::random;
use tidegate_fleet::join::{JoinReply, JoinRequest, SharedSecret};

/// The keys that this process has refused, and that an operator may still approve.
pub struct KeyApprovals {
    replica: Arc<Replica>,
    keys: Arc<KeysTopic>,
    permissions: Arc<Permissions>,
    refused: Mutex<UnknownKeys>,
}

impl KeyApprovals {
    pub fn new(topics: &ControlTopics, permissions: Arc<Permissions>) -> Self {
        Self { replica: topics.replica.clone(), keys: topics.keys.clone(), permissions, refused: Mutex::default() }
    }

    /// Lists the key of `request` if `reply` refuses it.
    pub(super) fn note(&self, request: &JoinRequest, reply: &JoinReply, from: IpAddr) {
        self.lock_refused().note(request, reply, from, self.replica.now_ms());
    }

    pub fn unknown_keys(&self) -> UnknownKeyList {
        let dropped = self.lock_refused().dropped;
        let view = |unknown: UnknownKey| UnknownKeyView {
            key: unknown.key.id().to_string(),
            hardware_of: self
                .replica
                .with(|state| state.members.of_machine(&unknown.hardware).map(GatewayName::to_string)),
            gateway: unknown.gateway,
            hardware: unknown.hardware,
            from: unknown.from.to_canonical().to_string(),
            last_seen_at: time(unknown.last_seen_ms),
        };
        // A stolen gateway keeps asking, and the list must not suggest to let it in.
        let mut keys = self.unregistered_keys();
        self.replica.with(|state| keys.retain(|unknown| !state.members.is_revoked(&unknown.key)));
        let mut items: Vec<UnknownKeyView> = keys.into_iter().map(view).collect();
        // Keys from machines that the fleet knows come first.
        items.sort_by_key(|item| item.hardware_of.is_none());
        UnknownKeyList { items, dropped }
    }

    /// Returns the change that gives the ID `gateway` to the unknown or revoked key with the ID `id`.
    pub(super) async fn approval_of_key(&self, gateway: &GatewayName, id: &str) -> Result<Change, RequestError> {
        let unknown = self.unregistered_keys().into_iter().find(|unknown| unknown.key.id().to_string() == id);
        let Some(UnknownKey { key, hardware, .. }) = unknown else {
            let text = "no such key has asked this server process since its start; \"tidegate gateways list\" lists \
                those that have";
            return Err(RequestError::NotFound(text.to_owned()));
        };
        // The cut is the current end of the lanes. Later events need a tag of the new key.
        let cut = self.keys.cut().await?;
        let shard = self.permissions.choose_shard().await?;
        let join = Join {
            gateway: gateway.clone(),
            key,
            hardware,
            tag_secret: SharedSecret::new(random::bytes()),
            // The key has no valid token, so it joins as if it had shown a receipt that was made just now.
            permit: Permit::Receipt {
                profile: Default::default(),
                joined_ms: self.replica.now_ms(),
                token: None,
                has_moved: false,
            },
            cut: self.keys.may_have_untagged_events(gateway).then(|| cut.clone()),
            is_assigned: false,
            shard,
        };
        Ok(Change::KeyApproved { join: Box::new(join), cut })
    }

    /// Returns how to undo a revocation, if a revoked key still asks for the ID `gateway`.
    pub(super) fn revoked_key_hint(&self, gateway: &GatewayName) -> Option<String> {
        let is_revoked = |unknown: &UnknownKey| self.replica.with(|state| state.members.is_revoked(&unknown.key));
        let asker = self
            .unregistered_keys()
            .into_iter()
            .find(|unknown| unknown.gateway == gateway.as_str() && is_revoked(unknown))?;
        let id = asker.key.id();
        Some(format!(
            "the revoked key {id} asks for the name {gateway} from {}; if nobody has stolen it, let it in again with \
             \"tidegate gateways approve {gateway} --key {id}\"",
            asker.from.to_canonical()
        ))
    }

    fn unregistered_keys(&self) -> Vec<UnknownKey> {
        let mut all: Vec<UnknownKey> = self.lock_refused().newest_first().cloned().collect();
        self.replica.with(|state| all.retain(|unknown| state.members.of_key(&unknown.key).is_none()));
        all
    }

    fn lock_refused(&self) -> MutexGuard<'_, UnknownKeys> {
        self.refused.lock()
    }
}
