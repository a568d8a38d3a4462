//! What the server has, and what its gateways report.

use std::collections::BTreeMap;

use crate::client::cloud::CloudClient;
use crate::commands::config::directory::inventory::Inventory;
use crate::commands::config::layers_of;
use crate::terminal::error::CliError;
use tidegate_api::List;
use tidegate_api::documents::DocumentView;
use tidegate_api::gateways::GatewayView;
use tidegate_api::members::Standing;
use tidegate_api::rollouts::{RolloutView, Stage};
use tidegate_api::routes::Operation;
use tidegate_config::layers::{Layer, Place};
use tidegate_fleet::artifact::Sha256Digest;

/// The documents that the layers have, each named by its digest.
pub type Revision = BTreeMap<Place, Sha256Digest>;

pub struct Fleet {
    /// All gateways but the revoked ones, also those that have yet to join.
    pub listed: Vec<GatewayView>,
    /// The documents that a gateway would get if it joined now.
    pub target: Revision,
    /// The newest rollout of a revision, if it is running.
    pub running: Option<RolloutView>,
    /// The number of the newest completed revision, or 0.
    pub last_revision: u64,
    pub versions: BTreeMap<Sha256Digest, u64>,
}

impl Fleet {
    pub fn load(cloud: &CloudClient) -> Result<Self, CliError> {
        let mut rollouts = cloud.get::<List<RolloutView>>(Operation::ListRollouts)?.items;
        rollouts.retain(|rollout| rollout.progress.model.is_none() && !rollout.audience.is_empty());
        let in_full = |rollout: &RolloutView| cloud.get::<RolloutView>(Operation::GetRollout.at(&[&rollout.id]));
        let revisions = || rollouts.iter().filter(|it| it.progress.layer.is_none() && it.audience.all);
        let newest = revisions().find(|it| matches!(it.progress.stage, Stage::Running | Stage::Completed));
        let last_revision = revisions().find(|it| it.progress.stage == Stage::Completed).map_or(0, |it| it.number);
        let running = newest.filter(|rollout| rollout.progress.stage == Stage::Running).map(in_full).transpose()?;

        // The list begins with the newest rollout.
        rollouts.retain(|rollout| rollout.progress.stage == Stage::Completed && rollout.retired.is_empty());
        let mut target = BTreeMap::new();
        for rollout in &rollouts {
            let Some(layer) = &rollout.progress.layer else {
                for (place, sha256) in in_full(rollout)?.revision {
                    target.entry(place).or_insert(Some(sha256));
                }
                break;
            };
            target.entry(Place::of(layer, "")).or_insert(rollout.progress.target);
        }
        let documents: Vec<DocumentView> = cloud.get_all(Operation::ListDocuments)?;
        let mut listed = cloud.all_gateways()?;
        listed.retain(|gateway| gateway.standing != Standing::Revoked);
        Ok(Self {
            listed,
            target: target.into_iter().filter_map(|(place, sha256)| Some((place, sha256?))).collect(),
            running,
            last_revision,
            versions: documents.iter().map(|document| (document.sha256, document.version)).collect(),
        })
    }

    pub fn inventory(&self) -> Inventory {
        Inventory::of(&self.listed)
    }

    /// Returns the target, and the documents that only gateways have.
    pub fn documents(&self) -> Revision {
        let mut documents = self.target.clone();
        for gateway in self.listed.iter().filter(|gateway| gateway.assignment.is_some()) {
            // A push to one gateway is no part of the target.
            documents.remove(&Place::of(&Layer::Gateway, &gateway.gateway));
            for (layer, sha256) in layers_of(gateway) {
                documents.entry(Place::of(&layer, &gateway.gateway)).or_insert(sha256);
            }
        }
        documents
    }

    /// Returns the gateways that have joined.
    pub fn gateways(&self) -> impl Iterator<Item = &GatewayView> {
        self.listed.iter().filter(|gateway| has_joined(gateway))
    }
}

pub fn has_joined(gateway: &GatewayView) -> bool {
    match gateway.standing {
        Standing::Joined => true,
        Standing::Revoked => false,
        _ => gateway.last_seen_at.is_some(),
    }
}

/// Returns whether `gateway` is assigned the layers that `revision` has for it, if it is in `groups`.
pub fn is_assigned(gateway: &GatewayView, groups: &[String], revision: &Revision) -> bool {
    let places = Place::all_for(&gateway.gateway, groups);
    places.filter_map(|place| Some((place.layer(), *revision.get(&place)?))).eq(layers_of(gateway))
}

pub fn runs_its_assignment(gateway: &GatewayView) -> bool {
    let assigned = gateway.assignment.as_ref().and_then(|assignment| assignment.document.sha256);
    assigned == gateway.committed.as_ref().and_then(|running| running.document.sha256)
}

pub fn has_failed(gateway: &GatewayView) -> bool {
    let is_decided = gateway.assignment.as_ref().is_some_and(|assignment| !assignment.outstanding);
    gateway.present && is_decided && !runs_its_assignment(gateway)
}

/// Lists the first of `gateways`, if there are any.
pub fn name_gateways<'g>(gateways: impl Iterator<Item = &'g GatewayView>) -> Option<String> {
    const NAMED_MAX: usize = 10;
    let name = |gateway: &GatewayView| format!("{}{}", gateway.name, if gateway.present { "" } else { " (offline)" });
    let names = Vec::from_iter(gateways.map(name));
    match names.len() {
        0 => None,
        1..=NAMED_MAX => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..NAMED_MAX].join(", "), count - NAMED_MAX)),
    }
}
