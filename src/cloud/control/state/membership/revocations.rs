//! Says what a record forbids, and forbids that again after the topic has lost the record. `[pure]`

use super::record::{Change, Exclusion, ExclusionKind, Record, Revocation};
use super::{Members, Standing};
use crate::state::rollout::GatewayName;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_topics::Cut;

/// Returns what `record`, which is stored as `bytes`, forbids if it is applied next.
pub fn revocation_by(members: &Members, record: &Record, bytes: &[u8]) -> Option<Revocation> {
    let of_gateways = |ids: &[GatewayName], cut: &Cut| {
        let tokens = members.tokens().filter(|token| ids.iter().any(|id| token.spec.involves(id)));
        Revocation {
            record: Sha256Digest::of(bytes),
            at_ms: record.at_ms,
            by: record.by.clone(),
            keys: ids.iter().filter_map(|id| members.key(id)).cloned().collect(),
            gateway: None,
            tokens: tokens.map(|token| token.spec.digest).collect(),
            leaked_token: None,
            cut: cut.clone(),
        }
    };
    let of_gateway = |id: &GatewayName, cut: &Cut| of_gateways(std::slice::from_ref(id), cut);
    Some(match &record.change {
        Change::TokenRevoked(token) => Revocation { tokens: vec![*token], ..of_gateways(&[], &Cut::default()) },
        Change::GatewaysRevoked { token, cut } => {
            Revocation { leaked_token: Some(*token), ..of_gateways(&members.of_token(token), cut) }
        }
        Change::Excluded(exclusion) => Revocation {
            gateway: (exclusion.kind == ExclusionKind::Revoke).then(|| exclusion.gateway.clone()),
            ..of_gateway(&exclusion.gateway, &exclusion.cut)
        },
        Change::ClaimApproved { gateway, cut, .. } => of_gateway(gateway, cut),
        Change::KeyApproved { join, cut } => of_gateway(&join.gateway, cut),
        Change::RevokedAgain(revocation) => (**revocation).clone(),
        _ => return None,
    })
}

/// Applying the same revocation twice changes nothing more.
pub(super) fn revoke_again(members: &mut Members, revocation: Revocation) {
    let Revocation { at_ms, by, keys, gateway, tokens, leaked_token, cut, .. } = revocation;
    let mut ids: Vec<GatewayName> = keys.iter().filter_map(|key| members.ids_by_key.get(key)).cloned().collect();
    ids.extend(gateway.filter(|id| members.get(id).is_none_or(|gateway| gateway.standing == Standing::Free)));
    for gateway in ids {
        members.exclude(Exclusion { gateway, kind: ExclusionKind::Revoke, cut: cut.clone() }, by.clone(), at_ms);
    }
    members.revoked_keys.extend(keys);
    members.revoke_tokens(|spec| tokens.contains(&spec.digest));
    if let Some(token) = leaked_token {
        members.revoke_gateways(token, &cut, &by, at_ms);
    }
}
