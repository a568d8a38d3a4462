//! Decides whether a key is registered, and what a registered key gets.

use std::time::Duration;

use super::seal::{Receipt, Seal};
use crate::fleet::state::ControlState;
use crate::fleet::state::membership::record::{Change, Join, Permit};
use crate::fleet::state::membership::{Refused, Standing};
use crate::fleet::state::rollout::GatewayName;
use tidegate_common::sys::random;
use tidegate_fleet::join::{JoinRefusal, JoinReply, JoinRequest, SharedSecret};

/// Shortest and longest interval at which a machine asks whether an operator has decided about it.
const ASK_MIN: Duration = Duration::from_secs(2);
const ASK_MAX: Duration = Duration::from_secs(3600);

/// What a registered key gets.
pub enum Verdict {
    Reply(JoinReply),
    /// The keys topic lacks something that the request shows.
    Record(Change),
    Credentials {
        receipt: Receipt,
        role: String,
        is_clone: bool,
        renew_in: Duration,
    },
}

/// Returns the registration that `request` asks for, or `None` if the keys topic has it. Cut and shard are
/// placeholders.
pub fn admit(
    state: &ControlState,
    request: &JoinRequest,
    receipt: Option<&Receipt>,
    now_ms: u64,
) -> Result<Option<Join>, Refused> {
    let members = &state.members;
    let key = &request.key;
    if members.is_revoked(key) {
        return Err(Refused::revoked());
    }
    if members.of_key(key).is_some() {
        return Ok(None);
    }
    let join = |gateway: GatewayName, hardware: &str, permit| {
        let tag_secret =
            receipt.map_or_else(|| SharedSecret::new(random::bytes()), |receipt| receipt.tag_secret.clone());
        let is_assigned =
            state.rollouts.assignment(&gateway).is_some() || state.rollouts.rollout_of(&gateway).is_some();
        let key = key.clone();
        let hardware = hardware.to_owned();
        let shard = Default::default();
        let join = Join { gateway, key, hardware, tag_secret, permit, cut: None, is_assigned, shard };
        members.check_join(&join, now_ms).map(|()| join)
    };
    match (receipt, &request.secret) {
        // A token does not help a refused receipt. A gateway that gets a new token sends none.
        (Some(Receipt { gateway, hardware, profile, joined_ms, token, .. }), _) => {
            let permit = Permit::Receipt { profile: profile.clone(), joined_ms: *joined_ms, token: *token };
            let join = join(gateway.clone(), hardware, permit)?;
            let has_claimed = members.claim(gateway, key).is_some();
            Ok(if has_claimed { None } else { Some(join) })
        }
        (None, Some(secret)) => {
            join(request.gateway.as_str().into(), &request.hardware, Permit::Token(secret.digest())).map(Some)
        }
        (None, None) => {
            let text =
                "this cloud does not know the gateway's key; approve the key that \"tidegate gateways list\" lists";
            Err(Refused::new(JoinRefusal::UnknownKey, text))
        }
    }
}

impl Verdict {
    /// Decides about a request that [`admit`] has let through. `shown` is its receipt.
    pub fn of(
        seal: &Seal,
        token_lifetime: Duration,
        state: &ControlState,
        request: &JoinRequest,
        shown: Option<&Receipt>,
        now_ms: u64,
    ) -> Self {
        let JoinRequest { key, hardware, .. } = request;
        let ask_in = |since_ms| (Duration::from_millis(now_ms.saturating_sub(since_ms)) / 4).clamp(ASK_MIN, ASK_MAX);
        let pending = |since_ms| Verdict::Reply(JoinReply::Pending { retry_in_s: ask_in(since_ms).as_secs() });
        let Some((gateway_name, gateway, registration)) = state.members.of_key(key) else {
            return match shown.and_then(|receipt| state.members.claim(&receipt.gateway, key)) {
                Some(claim) => pending(claim.first_seen_ms),
                None => Verdict::Reply(Refused::revoked().into()),
            };
        };
        if let Some((name, mover)) = state.members.rename_of(registration, hardware, now_ms) {
            let secret = seal.rename_secret(&mover.nonce);
            let retires_key = mover.hardware.is_none();
            return Verdict::Reply(JoinReply::Renamed { gateway: name.to_string(), secret, retires_key });
        }
        if gateway.standing == Standing::Retired {
            return Verdict::Reply(Refused::revoked().into());
        }
        if registration.lacks(hardware) {
            return Verdict::Record(Change::MachineSeen { key: key.clone(), hardware: hardware.clone() });
        }
        let Some(role) = gateway.role(gateway_name) else {
            // Only an approved key has learned its tag secret, so the backup is older than the approval.
            if shown.is_some_and(|receipt| receipt.tag_secret.digest() == registration.tag_secret.digest()) {
                return Verdict::Record(Change::Approved { key: key.clone(), machine: None, cut: None });
            }
            return pending(registration.joined_ms);
        };
        let is_clone = registration.is_clone(hardware);
        let mut renew_in = token_lifetime / 3;
        if is_clone {
            let first_seen_ms = registration.machine(hardware).map_or(0, |machine| machine.first_seen_ms);
            renew_in = renew_in.min(ask_in(first_seen_ms));
        }
        let receipt = Receipt {
            gateway: gateway_name.clone(),
            key: key.clone(),
            profile: gateway.profile.clone(),
            tag_secret: registration.tag_secret.clone(),
            hardware: registration.machines.first().map(|first| first.hardware.clone()).unwrap_or_default(),
            joined_ms: registration.joined_ms,
            token: gateway.token,
        };
        Verdict::Credentials { receipt, role, is_clone, renew_in }
    }
}

impl From<Refused> for JoinReply {
    fn from(Refused { reason, detail }: Refused) -> Self {
        Self::Refused { reason, detail }
    }
}
