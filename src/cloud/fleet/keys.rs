//! Pins each gateway's report key on first use, and rejects reports signed with another key. [pure]
//!
//! Pins are stored in the topic `rollouts/keys`, which only cloud processes write, so all readers at the same position
//! agree. A gateway's first pin holds until an operator releases it. This also resolves two processes pinning at the
//! same time.
//!
//! A process that starts reads the retained reports again, also those from before a release. Each release therefore
//! leaves a *mark* in the reports topic, at which the process repeats it. Times cannot give that order, because they
//! come from the gateways' clocks. Retention removes a mark only after all earlier reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::reports::ReportRejection;
use super::rollout::{self, NodeId};
use tidegate_fleet::artifact::{KeyId, PublicKey};

/// Maximum number of pinned gateway public keys. Each takes about 150 bytes of memory.
pub const NODES_MAX: usize = rollout::NODES_MAX;

/// Maximum number of gateway keys in one message of the keys topic. Each takes about 130 bytes.
pub const BATCH_MAX: usize = 1_000;

/// A change to the gateways' pinned public keys, stored as a message in a Pulsar topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Event {
    /// Records the public key that each listed gateway must use from now on. A gateway that already has a pinned key
    /// keeps it.
    Pinned {
        /// Time of the event, in Unix milliseconds.
        at_ms: u64,
        /// The gateways and the public key to pin for each, at most [`BATCH_MAX`] per message.
        nodes: Vec<(NodeId, PublicKey)>,
    },
    /// Removes the pinned keys of these nodes, so that each node can register a new key.
    Released {
        /// Time of the event, in Unix milliseconds.
        at_ms: u64,
        /// Name of the operator who removed the pinned keys.
        by: String,
        /// The gateways whose pinned keys are removed, at most [`BATCH_MAX`] per message.
        nodes: Vec<NodeId>,
        /// Random ID of this release's mark in the reports topic. A gateway cannot guess it, so it cannot forge a mark.
        mark: String,
        /// Whether the gateways are also removed from the fleet.
        is_removal: bool,
    },
}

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

/// The public key that each gateway must sign its status reports with, pinned on first use.
#[derive(Debug, Default)]
pub struct Keys {
    pinned: BTreeMap<NodeId, PublicKey>,
    /// Keys that were accepted on first use but are not stored in the keys topic yet.
    first: BTreeMap<NodeId, PublicKey>,
    conflicts: BTreeMap<NodeId, KeyConflict>,
    /// The gateways and `is_removal` of each release whose mark has not been read. Only operators add entries.
    marks: BTreeMap<String, (Vec<NodeId>, bool)>,
}

impl Keys {
    /// Pins or removes gateways' public keys.
    ///
    /// Returns the gateways whose newly pinned key differs from the one that this process had trusted on first use.
    pub fn apply(&mut self, event: Event) -> BTreeSet<NodeId> {
        let mut wrong = BTreeSet::new();
        match event {
            Event::Pinned { nodes, .. } => {
                for (node, key) in nodes.into_iter().take(BATCH_MAX) {
                    if self.pinned.contains_key(&node) || self.pinned.len() >= NODES_MAX {
                        continue;
                    }
                    if self.first.remove(&node).is_some_and(|first| first != key) {
                        wrong.insert(node.clone());
                    }
                    self.pinned.insert(node, key);
                }
            }
            Event::Released { mut nodes, mark, is_removal, .. } => {
                nodes.truncate(BATCH_MAX);
                for node in &nodes {
                    self.pinned.remove(node);
                    self.forget_reports(node);
                }
                self.marks.insert(mark, (nodes, is_removal));
            }
        }
        wrong
    }

    /// Repeats a release for the reports before its mark, and returns the gateways that it removed from the fleet.
    ///
    /// An unknown mark has no effect: it is forged, or its release follows in the keys topic.
    pub fn apply_mark(&mut self, mark: &str) -> Vec<NodeId> {
        let (nodes, is_removal) = self.marks.remove(mark).unwrap_or_default();
        nodes.iter().for_each(|node| self.forget_reports(node));
        if is_removal { nodes } else { Vec::new() }
    }

    fn forget_reports(&mut self, node: &NodeId) {
        self.first.remove(node);
        self.conflicts.remove(node);
    }

    /// Checks that `key` is the public key known for `node`, or trusts it on first use if none is known. The caller
    /// must verify the signature.
    pub fn check(&mut self, node: &NodeId, key: &PublicKey, last_seen_ms: u64) -> Result<(), ReportRejection> {
        match self.of(node) {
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

    /// Returns the pinned or provisionally accepted key of `node`.
    pub fn of(&self, node: &NodeId) -> Option<&PublicKey> {
        self.pinned.get(node).or_else(|| self.first.get(node))
    }

    pub fn id_of(&self, node: &NodeId) -> Option<KeyId> {
        self.of(node).map(PublicKey::id)
    }

    pub fn conflict(&self, node: &NodeId) -> Option<&KeyConflict> {
        self.conflicts.get(node)
    }

    /// Returns the next batch of gateway keys that were accepted on first use and still need to be stored in the topic.
    pub fn to_pin(&self) -> Vec<(NodeId, PublicKey)> {
        if self.pinned.len() >= NODES_MAX {
            return Vec::new();
        }
        self.first.iter().take(BATCH_MAX).map(|(node, key)| (node.clone(), key.clone())).collect()
    }

    /// Forgets the key of a gateway that has stopped reporting, unless the key has already been pinned in Pulsar.
    pub fn forget(&mut self, node: &NodeId) {
        self.first.remove(node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::artifact::SecretKey;

    fn key(n: u8) -> PublicKey {
        SecretKey::from_seed(&[n; 32]).unwrap().public().clone()
    }

    fn released() -> Event {
        let nodes = vec![NodeId::from("press-7")];
        Event::Released { at_ms: 5, by: "anna".into(), nodes, mark: "00ff".into(), is_removal: true }
    }

    #[test]
    fn replayed_gateway_key_release_takes_effect_once_and_only_if_genuine() {
        let (mut keys, node) = (Keys::default(), NodeId::from("press-7"));
        keys.apply(released());
        keys.check(&node, &key(1), 1).unwrap();
        assert_eq!((keys.apply_mark("guess"), keys.of(&node)), (vec![], Some(&key(1))));
        assert_eq!((keys.apply_mark("00ff"), keys.of(&node)), (vec![node.clone()], None));
        keys.check(&node, &key(2), 2).unwrap();
        assert_eq!((keys.apply_mark("00ff"), keys.of(&node)), (vec![], Some(&key(2))));
    }

    #[test]
    fn first_gateway_key_stays_pinned_until_released() {
        let (mut keys, node) = (Keys::default(), NodeId::from("press-7"));
        assert_eq!(keys.check(&node, &key(1), 1), Ok(()));
        let stranger = Err(ReportRejection::KeyConflict { key: key(2).id() });
        assert_eq!(keys.check(&node, &key(2), 2), stranger);
        assert_eq!(keys.to_pin(), [(node.clone(), key(1))]);
        let pin = |n| Event::Pinned { at_ms: 1, nodes: vec![(node.clone(), key(n))] };
        // Another process saw a different key and pinned it first.
        assert_eq!(keys.apply(pin(2)), BTreeSet::from([node.clone()]));
        assert!(keys.apply(pin(1)).is_empty() && keys.to_pin().is_empty());
        assert_eq!(keys.check(&node, &key(2), 3), Ok(()));
        assert_eq!(keys.check(&node, &key(1), 4), Err(ReportRejection::KeyConflict { key: key(1).id() }));
        let seen = keys.conflict(&node).unwrap();
        assert_eq!((seen.key.id(), seen.reports, seen.last_seen_ms), (key(1).id(), 2, 4));
        keys.apply(released());
        assert_eq!((keys.check(&node, &key(1), 6), keys.conflict(&node)), (Ok(()), None));
    }

    #[test]
    fn gateway_key_pin_and_release_records_round_trip_through_json() {
        for event in [Event::Pinned { at_ms: 1, nodes: vec![(NodeId::from("press-7"), key(1))] }, released()] {
            let text = serde_json::to_string(&event).unwrap();
            assert_eq!(serde_json::from_str::<Event>(&text).unwrap(), event, "{text}");
        }
    }
}
