//! Checks that each report is signed with the key under which its gateway has joined. `[pure]`

use std::collections::BTreeMap;

use crate::state::membership::{Members, Standing};
use crate::state::reports::rejection::ReportRejection;
use crate::state::rollout::GatewayName;
use tidegate_fleet::artifact::PublicKey;

/// Records that status reports in a gateway's name were signed with the wrong key.
///
/// The usual cause is a replaced disk or an impostor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyConflict {
    /// The unexpected public key that most recently signed a status report in this gateway's name.
    pub key: PublicKey,
    /// Number of status reports in this gateway's name that were rejected because they were signed with a different
    /// key.
    pub reports: u64,
    /// When the latest status report with the wrong signing key arrived, in Unix milliseconds.
    pub last_seen_ms: u64,
}

/// The wrong keys that this process has seen in the reports of joined gateways.
#[derive(Debug, Default)]
pub struct Keys {
    conflicts: BTreeMap<GatewayName, KeyConflict>,
}

impl Keys {
    /// Checks that the gateway `name` has joined with `key`. The caller must verify the signature.
    pub fn check(
        &mut self,
        members: &Members,
        name: &GatewayName,
        key: &PublicKey,
        last_seen_ms: u64,
    ) -> Result<(), ReportRejection> {
        if members.is_revoked(key) {
            return Err(ReportRejection::Revoked);
        }
        match members.get(name).map(|gateway| gateway.standing) {
            Some(Standing::Joined) => {}
            Some(Standing::Revoked | Standing::Retired) => return Err(ReportRejection::Revoked),
            _ => return Err(ReportRejection::NotJoined),
        }
        if members.key(name) == Some(key) {
            return Ok(());
        }
        let reports = self.conflict(name).map_or(0, |conflict| conflict.reports).saturating_add(1);
        self.conflicts.insert(name.clone(), KeyConflict { key: key.clone(), reports, last_seen_ms });
        Err(ReportRejection::KeyConflict { key: key.id() })
    }

    pub fn conflict(&self, gateway: &GatewayName) -> Option<&KeyConflict> {
        self.conflicts.get(gateway)
    }

    pub fn restore_conflict(&mut self, gateway: GatewayName, conflict: KeyConflict) {
        self.conflicts.insert(gateway, conflict);
    }

    pub fn forget(&mut self, gateway: &GatewayName) {
        self.conflicts.remove(gateway);
    }
}
