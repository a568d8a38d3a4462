//! Shows operators the keys that the cloud does not know, and gives a name to the one that they approve.

use std::sync::{MutexGuard, PoisonError};

use super::Joining;
use super::unknown_keys::{UnknownKey, UnknownKeys};
use crate::fleet::Control;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::state::membership::record::{Change, Join, Permit};
use crate::fleet::state::rollout::GatewayName;
use crate::fleet::views::time;
use tidegate_api::members::{UnknownKeyList, UnknownKeyView};
use tidegate_common::sys::random;
use tidegate_fleet::join::SharedSecret;

impl Joining {
    pub(super) fn unknown_keys(&self) -> MutexGuard<'_, UnknownKeys> {
        self.unknown_keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Control {
    pub(crate) fn unknown_keys(&self) -> UnknownKeyList {
        let dropped = self.0.joining.as_ref().map_or(0, |joining| joining.unknown_keys().dropped);
        let view = |unknown: UnknownKey| UnknownKeyView {
            key: unknown.key.id().to_string(),
            hardware_of: self.with(|state| state.members.of_machine(&unknown.hardware).map(GatewayName::to_string)),
            gateway: unknown.gateway,
            hardware: unknown.hardware,
            from: unknown.from.to_canonical().to_string(),
            last_seen_at: time(unknown.last_seen_ms),
        };
        // A stolen gateway keeps asking, and the list must not suggest to let it in.
        let mut keys = self.unregistered_keys();
        self.with(|state| keys.retain(|own| !state.members.is_revoked(&own.key)));
        let mut items: Vec<UnknownKeyView> = keys.into_iter().map(view).collect();
        items.sort_by_key(|item| item.hardware_of.is_none());
        UnknownKeyList { items, dropped }
    }

    /// Returns the change that gives the name `gateway` to the unknown or revoked key with the ID `id`.
    pub(in crate::fleet) async fn approval_of_key(
        &self,
        gateway: &GatewayName,
        id: &str,
    ) -> Result<Change, RequestError> {
        let unknown = self.unregistered_keys().into_iter().find(|unknown| unknown.key.id().to_string() == id);
        let Some(UnknownKey { key, hardware, .. }) = unknown else {
            let text = "no such key has asked this cloud process since its start; \"tidegate gateways list\" lists those that have";
            return Err(RequestError::NotFound(text.to_owned()));
        };
        let (cut, shard) = (self.cut().await?, self.choose_shard().await?);
        let join = Join {
            gateway: gateway.clone(),
            key,
            hardware,
            tag_secret: SharedSecret::new(random::bytes()),
            permit: Permit::Receipt { profile: Default::default(), joined_ms: self.now_ms(), token: None },
            cut: self.may_have_untagged_events(gateway).then(|| cut.clone()),
            is_assigned: false,
            shard,
        };
        Ok(Change::KeyApproved { join: Box::new(join), cut })
    }

    /// Returns how to undo a revocation, if a revoked key still asks for the name `gateway`.
    pub(in crate::fleet) fn revoked_key_hint(&self, gateway: &GatewayName) -> Option<String> {
        let is_revoked = |own: &UnknownKey| self.with(|state| state.members.is_revoked(&own.key));
        let asker =
            self.unregistered_keys().into_iter().find(|own| own.gateway == gateway.as_str() && is_revoked(own))?;
        let id = asker.key.id();
        Some(format!(
            "the revoked key {id} asks for the name {gateway} from {}; if nobody has stolen it, let it in again with \
             \"tidegate gateways approve {gateway} --key {id}\"",
            asker.from.to_canonical()
        ))
    }

    fn unregistered_keys(&self) -> Vec<UnknownKey> {
        let Some(joining) = &self.0.joining else { return Vec::new() };
        let mut all: Vec<UnknownKey> = joining.unknown_keys().newest_first().cloned().collect();
        self.with(|state| all.retain(|own| state.members.of_key(&own.key).is_none()));
        all
    }
}
