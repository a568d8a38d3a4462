//! Compares the device lists in a gateway's last heartbeat with those that it should have. `[pure]`
//!
//! Each list has an *owner*, which is a group or a gateway. A gateway should have its own list and those of its groups.

use super::documents::Documents;
use super::membership::Members;
use super::reports::Fleet;
use super::rollout::GatewayName;
use tidegate_fleet::artifact::device_list::{ListOwner, ListVersion};

/// The parts of the state that show which lists a gateway has, and which it should have.
pub struct DeviceListCheck<'s> {
    pub(super) members: &'s Members,
    pub(super) documents: &'s Documents,
    pub(super) fleet: &'s Fleet,
}

/// The owners whose lists apply to a gateway, and the versions of those lists that it lacks.
#[derive(Clone)]
pub struct Shortfall {
    pub owners: Vec<ListOwner>,
    pub lists: Vec<(ListOwner, ListVersion)>,
    /// Without the newest trust bundle, the gateway may reject a list that it accepts a moment later.
    lacks_bundle: bool,
}

impl DeviceListCheck<'_> {
    /// Returns whether `gateway` has other device lists than it should have.
    pub fn differ(&self, gateway: &GatewayName) -> bool {
        self.shortfall(gateway).is_some() || !self.unknown(gateway).is_empty()
    }

    /// Returns the owners for which `gateway` reports a list that this cloud has lost or never had.
    pub fn unknown(&self, gateway: &GatewayName) -> Vec<ListOwner> {
        let Some(health) = self.fleet.get(gateway).and_then(|reported| reported.health.as_ref()) else {
            return Vec::new();
        };
        let is_unknown = |owner: &ListOwner| {
            let Some(version) = health.device_lists.get(owner) else { return false };
            self.documents.device_list(owner).is_none_or(|stored| stored.conflicts_with(*version))
        };
        self.owners(gateway).into_iter().filter(is_unknown).collect()
    }

    /// Returns `None` if `gateway` has all lists of its owners, and no others.
    pub fn shortfall(&self, gateway: &GatewayName) -> Option<Shortfall> {
        let reported = self.fleet.get(gateway)?;
        let versions = &reported.health.as_ref()?.device_lists;
        let owners = self.owners(gateway);
        let mut lists = Vec::new();
        for owner in &owners {
            let Some(stored) = self.documents.device_list(owner) else { continue };
            let is_older = |version: &ListVersion| *version != stored.version && !stored.conflicts_with(*version);
            if versions.get(owner).is_none_or(is_older) {
                lists.push((owner.clone(), stored.version));
            }
        }
        if lists.is_empty() && versions.keys().all(|owner| owners.contains(owner)) {
            return None;
        }
        Some(Shortfall { owners, lists, lacks_bundle: reported.lacks_bundle(self.documents.trust()) })
    }

    fn owners(&self, gateway: &GatewayName) -> Vec<ListOwner> {
        let groups = self.members.groups(gateway).iter().cloned().map(ListOwner::Group);
        groups.chain([ListOwner::Gateway(gateway.to_string())]).collect()
    }
}

impl Shortfall {
    /// Returns whether the lists that were sent for this shortfall also fix the `later` one, so that none must be sent.
    pub fn covers(&self, later: &Self) -> bool {
        self.owners == later.owners
            && self.lacks_bundle == later.lacks_bundle
            && later.lists.iter().all(|list| self.lists.contains(list))
    }
}
