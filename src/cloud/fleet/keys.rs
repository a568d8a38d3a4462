//! Checks the key of each report. A gateway that was set up by hand is trusted on first use, until the leader has
//! pinned that key in the keys topic (see `membership`). [pure]
//!
//! A process that starts reads the retained reports again, also those from before a name was replaced or removed. It
//! must not trust their keys. Each such change therefore leaves a *mark* in the reports topic, at which the process
//! forgets them. Times cannot give that order, because they come from the gateways' clocks. Retention removes a mark
//! only after all earlier reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::membership::{Gateway, Members, NODES_MAX, Standing};
use super::reports::ReportRejection;
use super::rollout::NodeId;
use tidegate_fleet::artifact::PublicKey;

/// Maximum number of gateway keys in one message of the keys topic. Each takes about 130 bytes.
const BATCH_MAX: usize = 1_000;

/// Records that status reports in a gateway's name were signed with the wrong key.
///
/// The usual cause is a replaced disk or an impostor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyConflict {
    /// The unexpected public key that most recently signed a status report in this gateway's name.
    pub key: PublicKey,
    /// Number of status reports in this gateway's name that were rejected because they were signed with a different
    /// key.
    pub reports: u64,
    /// When the latest status report with the wrong signing key arrived, in Unix milliseconds.
    pub last_seen_ms: u64,
}

/// What this process has learned about keys from reports.
#[derive(Debug, Default)]
pub struct Keys {
    /// The value of `join.required`.
    pub is_join_required: bool,
    /// Keys that were accepted on first use but are not stored in the keys topic yet.
    first: BTreeMap<NodeId, PublicKey>,
    conflicts: BTreeMap<NodeId, KeyConflict>,
    /// The gateway of each mark that has not been read. Only operators add entries.
    marks: BTreeMap<String, NodeId>,
}

impl Keys {
    /// Checks that `key` is the public key known for `node`, or trusts it on first use if none is known. The caller
    /// must verify the signature.
    pub fn check(
        &mut self,
        members: &Members,
        node: &NodeId,
        key: &PublicKey,
        last_seen_ms: u64,
    ) -> Result<(), ReportRejection> {
        if members.is_revoked(key) {
            return Err(ReportRejection::Revoked);
        }
        let gateway = members.get(node);
        let is_manual = members.is_unpinned(node) || gateway.is_some_and(|gateway| gateway.pinned.is_some());
        match gateway.map(|gateway| gateway.standing) {
            Some(Standing::Joined) => {}
            Some(Standing::Revoked | Standing::Retired) => return Err(ReportRejection::Revoked),
            _ if is_manual && !self.is_join_required => {}
            _ => return Err(ReportRejection::NotJoined),
        }
        match self.of(members, node) {
            Some(known) if known == key => Ok(()),
            Some(_) => {
                let fresh = KeyConflict { key: key.clone(), reports: 0, last_seen_ms };
                let conflict = self.conflicts.entry(node.clone()).or_insert(fresh);
                *conflict = KeyConflict { key: key.clone(), reports: conflict.reports.saturating_add(1), last_seen_ms };
                Err(ReportRejection::KeyConflict { key: key.id() })
            }
            None if self.first.len() >= NODES_MAX => Err(ReportRejection::Full),
            None => {
                self.first.insert(node.clone(), key.clone());
                Ok(())
            }
        }
    }

    /// Returns the registered, pinned or provisionally accepted key of `node`.
    pub fn of<'k>(&'k self, members: &'k Members, node: &NodeId) -> Option<&'k PublicKey> {
        members.get(node).and_then(Gateway::key).or_else(|| self.first(node))
    }

    /// Returns the provisionally accepted key of `node`.
    pub fn first(&self, node: &NodeId) -> Option<&PublicKey> {
        self.first.get(node)
    }

    pub fn conflict(&self, node: &NodeId) -> Option<&KeyConflict> {
        self.conflicts.get(node)
    }

    pub fn restore_conflict(&mut self, node: NodeId, conflict: KeyConflict) {
        self.conflicts.insert(node, conflict);
    }

    /// Returns the next batch of gateway keys that were accepted on first use and still need to be stored in the topic.
    pub fn to_pin(&self, members: &Members) -> Vec<(NodeId, PublicKey)> {
        let valid = self.first.iter().filter(|(_, key)| !members.is_full() && !members.is_revoked(key));
        valid.take(BATCH_MAX).map(|(node, key)| (node.clone(), key.clone())).collect()
    }

    /// Forgets and returns the provisionally accepted key of `node`.
    pub fn take_first(&mut self, node: &NodeId) -> Option<PublicKey> {
        self.first.remove(node)
    }

    pub fn forget(&mut self, node: &NodeId) {
        self.first.remove(node);
        self.conflicts.remove(node);
    }

    pub fn expect_mark(&mut self, mark: String, node: NodeId) {
        self.marks.insert(mark, node);
    }

    /// Returns the gateway whose earlier reports `mark` ends.
    ///
    /// An unknown mark has no effect: it is forged, or its record follows in the keys topic.
    pub fn take_mark(&mut self, mark: &str) -> Option<NodeId> {
        self.marks.remove(mark)
    }
}
