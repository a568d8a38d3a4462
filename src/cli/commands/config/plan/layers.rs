//! Compares the layers in a directory with those of the fleet.

use std::collections::{BTreeMap, BTreeSet};

use super::fleet::{Fleet, Revision, has_joined, name_gateways};
use crate::client::cloud::CloudClient;
use crate::commands::config::difference::Difference;
use crate::commands::config::directory::Directory;
use crate::commands::config::directory::earlier::Item;
use crate::commands::config::directory::layers::LayerFile;
use crate::commands::config::preview::Documents;
use crate::commands::config::{document_in, layers_of};
use crate::terminal::error::CliError;
use tidegate_api::gateways::GatewayView;
use tidegate_config::layers::{Layer, Place};
use tidegate_fleet::artifact::Sha256Digest;

#[derive(Default)]
pub struct LayerPlan {
    /// Whether the directory has a say in the layers, because it has files for some, or has lost its last one.
    pub is_decided: bool,
    /// The stored documents that say the same as a file, or that stay without one. The other files must be signed.
    pub stored: Revision,
    pub changed: BTreeSet<Place>,
    pub difference: Difference,
}

/// The gateways that a place concerns.
#[derive(Default)]
struct Members<'g> {
    /// Those that are in it after the change.
    staying: Vec<&'g GatewayView>,
    /// Those that have its layer, and leave it.
    leaving: Vec<&'g GatewayView>,
}

impl LayerPlan {
    pub fn compare(cloud: &CloudClient, fleet: &Fleet, directory: &Directory) -> Result<Self, CliError> {
        let files = &directory.layers;
        let mut plan = Self { is_decided: true, ..Self::default() };
        let is_deleted = |place: &Place| directory.earlier.is_deleted(Item::Layer(place));
        if files.is_empty() {
            plan.stored = fleet.documents();
            let running = fleet.running.iter().flat_map(|running| running.revision.keys());
            if !plan.stored.keys().chain(fleet.target.keys()).chain(running).any(is_deleted) {
                return Ok(Self::default());
            }
            plan.stored.retain(|place, _| !is_deleted(place));
        }
        refuse_former_names(fleet, directory)?;
        let mut documents = Documents::new(cloud);
        let members = members_of(fleet, directory);
        let nobody = Members::default();
        for (place, file) in files {
            let running = fleet.running.as_ref().and_then(|running| running.revision.get(place));
            let gateways = members.get(place).unwrap_or(&nobody).staying.iter();
            let assigned = BTreeSet::from_iter(gateways.filter_map(|it| document_in(it, &place.layer())));
            let mut candidates = running.into_iter().chain(fleet.target.get(place)).copied().chain(assigned);
            let stored = candidates.find(|sha256| says_the_same(file, *sha256, fleet, &mut documents));
            plan.stored.extend(stored.map(|sha256| (place.clone(), sha256)));
        }
        let targets = fleet.running.as_ref().map_or(&fleet.target, |running| &running.revision);
        documents.staying = Some(plan.stored.values().copied().collect());
        let mut places = BTreeSet::from_iter(files.keys().chain(targets.keys()).chain(members.keys()));
        places.retain(|place| !files.is_empty() || is_deleted(place));
        for place in places {
            let members = members.get(place).unwrap_or(&nobody);
            let target = targets.get(place).copied();
            // A revision must be able to replace a document that the server has lost.
            let difference = plan
                .compare_place(place, files.get(place), members, target, &mut documents)
                .unwrap_or_else(|error| Difference {
                    text: format!("{place} layer: changed; cannot show the keys: {error}\n"),
                    removals: vec![place.to_string()],
                    ..Difference::default()
                });
            if !difference.text.is_empty() {
                plan.difference.append(&difference);
                plan.changed.insert(place.clone());
            }
        }
        Ok(plan)
    }

    /// `target` is the document that gateways would get in this place if they joined it now.
    fn compare_place(
        &self,
        place: &Place,
        file: Option<&LayerFile>,
        Members { staying, leaving }: &Members<'_>,
        target: Option<Sha256Digest>,
        documents: &mut Documents<'_>,
    ) -> Result<Difference, CliError> {
        let layer = place.layer();
        let stored = self.stored.get(place).copied();
        let is_wanted = |present: Option<Sha256Digest>| present == stored && present.is_some() == file.is_some();
        let new = file.map(|file| &file.document);
        let mut changing = staying.clone();
        changing.retain(|gateway| !is_wanted(document_in(gateway, &layer)));
        let mut difference = documents.preview(&changing, &layer, new)?;
        let may_get_gateways = layer != Layer::Gateway || staying.is_empty();
        if may_get_gateways && !is_wanted(target) && difference.text.is_empty() {
            difference = documents.preview_for_later(place, target, new)?;
        }
        difference.append(&documents.preview(leaving, &layer, None)?);
        Ok(difference)
    }
}

fn members_of<'g>(fleet: &'g Fleet, directory: &Directory) -> BTreeMap<Place, Members<'g>> {
    let mut members = BTreeMap::<_, Members<'g>>::new();
    // A push can also be for a gateway that has yet to join.
    for gateway in fleet.listed.iter().filter(|it| has_joined(it) || it.assignment.is_some()) {
        let id = &gateway.gateway;
        let places = directory.gateways.0.get(id).map(|profile| profile.places(id)).unwrap_or_default();
        for (layer, _) in layers_of(gateway) {
            let place = Place::of(&layer, id);
            if !places.contains(&place) {
                members.entry(place).or_default().leaving.push(gateway);
            }
        }
        for place in places {
            if has_joined(gateway) || place.layer() == Layer::Gateway {
                members.entry(place).or_default().staying.push(gateway);
            }
        }
    }
    members
}

/// Returns whether the stored document `sha256` differs from `file` at most in its version, comments and layout.
fn says_the_same(file: &LayerFile, sha256: Sha256Digest, fleet: &Fleet, documents: &mut Documents<'_>) -> bool {
    let text = fleet.versions.get(&sha256).and_then(|version| file.complete(*version).ok());
    text.is_some_and(|text| Sha256Digest::of(text.as_bytes()) == sha256)
        || documents.get(sha256).is_ok_and(|stored| file.is_stored_as(stored))
}

/// Fails if a file is for no known gateway while a gateway loses its own layer. That file may have its former name.
fn refuse_former_names(fleet: &Fleet, directory: &Directory) -> Result<(), CliError> {
    let is_unknown = |place: &Place| {
        matches!(place, Place::Gateway(id) if !directory.gateways.0.contains_key(&**id))
            && !fleet.target.contains_key(place)
    };
    let unknown = directory.layers.iter().find(|(place, _)| is_unknown(place));
    let loses_layer = |gateway: &&GatewayView| {
        document_in(gateway, &Layer::Gateway).is_some()
            && !directory.layers.contains_key(&Place::of(&Layer::Gateway, &gateway.gateway))
    };
    match (unknown, name_gateways(fleet.gateways().filter(loses_layer))) {
        (Some((_, file)), Some(names)) => Err(CliError::usage(format!(
            "{} is for no known gateway, and these gateways would lose their own layer: {names}; rename the file, or \
             apply the two changes one after the other",
            file.name
        ))),
        _ => Ok(()),
    }
}
