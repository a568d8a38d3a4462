//! Finds the IDs of this machine that the cloud has forgotten, together with the events under them. `[pure]`
//!
//! A gateway reports only the events under its current ID, so no audit would ever miss these.

use std::collections::BTreeSet;

use super::{Asker, Standing, State};
use tidegate_fleet::join::{Fingerprint, JoinRefusal};

impl State {
    /// Notes the IDs that the cloud has passed over, now that it grants `gateway` to `asker`.
    pub(super) fn update_forgotten_ids(&mut self, asker: Asker, gateway: &str) {
        let is_revoked = matches!(self.standing, Standing::Refused { reason: JoinRefusal::Revoked, .. });
        match asker {
            Asker::Predecessor(index) | Asker::SuccessorOfPredecessor(index) => {
                self.forgotten_ids.extend(self.ids_from(index + 1));
            }
            Asker::Current if self.is_unknown() => self.forgotten_ids.extend(self.ids_from(0)),
            Asker::Current if self.has_joined() && !is_revoked => {
                self.forgotten_ids.insert(self.identity.gateway.clone());
            }
            Asker::Current | Asker::Successor => {}
        }
        self.forgotten_ids.remove(gateway);
    }

    /// Returns the forgotten IDs for joining anew. Another fleet must not get the events that this one has had.
    pub(super) fn ids_forgotten_by(&self, root: Fingerprint) -> BTreeSet<String> {
        if !self.fleet.as_ref().is_some_and(|fleet| fleet.has_root(root)) {
            return BTreeSet::new();
        }
        let mut ids = self.forgotten_ids.clone();
        if self.is_unknown() {
            ids.extend(self.ids_from(0));
        }
        ids
    }

    fn is_unknown(&self) -> bool {
        matches!(self.standing, Standing::Refused { reason: JoinRefusal::UnknownKey, .. })
    }

    /// Returns the IDs of the predecessors from `index` on, and the current one.
    fn ids_from(&self, index: usize) -> BTreeSet<String> {
        let predecessors = self.predecessors.iter().skip(index).map(|predecessor| &predecessor.identity);
        predecessors.chain([&self.identity]).map(|identity| identity.gateway.clone()).collect()
    }
}
