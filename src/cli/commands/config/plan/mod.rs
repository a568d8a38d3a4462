//! Compares a fleet's directory with what the server has, and with what its gateways report.

mod descriptions;
pub mod fleet;
mod layers;

use std::path::Path;

use toml::Table;

use self::descriptions::DescriptionsPlan;
use self::fleet::{Fleet, is_assigned, name_gateways};
use self::layers::LayerPlan;
use super::difference::Difference;
use super::directory::inventory::Inventory;
use super::directory::layers::check_results;
use super::directory::{Directory, GATEWAYS_FILE};
use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::text::pluralize;
use tidegate_api::directories::Directories;
use tidegate_api::documents::DocumentPage;
use tidegate_api::gateways::GatewayView;
use tidegate_api::members::ProfileChanges;
use tidegate_api::rollouts::RolloutView;
use tidegate_api::routes::Operation;
use tidegate_config::layers::Place;

pub struct Plan {
    /// The server's record of what each directory has set.
    pub directories: Directories,
    pub fleet: Fleet,
    pub directory: Directory,
    pub layers: LayerPlan,
    pub profiles: ProfileChanges,
    pub descriptions: DescriptionsPlan,
    pub difference: Difference,
}

impl Plan {
    /// Fails if a file is invalid, or if a gateway could not run the result.
    pub fn make(cloud: &CloudClient, dir: &Path) -> Result<Self, CliError> {
        // This comes first, so that its version shows whether another command has begun to change the rest.
        let directories = cloud.get(Operation::GetDirectories)?;
        let fleet = Fleet::load(cloud)?;
        let known = fleet.inventory();
        let directory = Directory::read(dir, &known, &directories, next_version(cloud)?)?;
        // A gateway that has yet to join may still get labels from its token, unless the directory describes it.
        let mut checked = directory.listed.clone().unwrap_or_default();
        for gateway in fleet.gateways() {
            checked
                .0
                .extend(directory.gateways.0.get(&gateway.gateway).map(|it| (gateway.gateway.clone(), it.clone())));
        }
        check_results(&directory.layers, &checked)?;

        let (profiles, mut difference) = compare_profiles(&known, &directory.gateways);
        let layers = LayerPlan::compare(cloud, &fleet, &directory)?;
        let descriptions = DescriptionsPlan::compare(cloud, &directory)?;
        difference.append(&layers.difference);
        difference.append(&descriptions.difference);
        Ok(Self { directories, fleet, directory, layers, profiles, descriptions, difference })
    }

    /// Names what differs, such as "3 layers, alerts.toml". It is empty if nothing does.
    pub fn summary(&self) -> String {
        let count = self.layers.changed.len();
        let layers = (count > 0).then(|| pluralize(count, "layer"));
        Vec::from_iter(layers.as_deref().into_iter().chain(self.changed_files())).join(", ")
    }

    /// Returns the files that differ, apart from the layers.
    pub fn changed_files(&self) -> Vec<&'static str> {
        let gateways = (!self.profiles.is_empty()).then_some(GATEWAYS_FILE);
        gateways.into_iter().chain(self.descriptions.changed.iter().copied()).collect()
    }

    pub fn warnings(&self) -> Vec<String> {
        let Directory { layers, listed, gateways, misnamed, earlier, .. } = &self.directory;
        let mut warnings = Vec::from_iter(layers.values().flat_map(|file| file.warnings.clone()));
        for file in earlier.files_of_others() {
            warnings.push(format!("another directory has set {file}, which this one leaves alone"));
        }
        for path in misnamed {
            warnings.push(format!("{} has settings, but is not read; let its name end in .toml", path.display()));
        }
        for (place, file) in layers.iter().filter(|(place, _)| self.layers.changed.contains(place)) {
            if let Place::Gateway(id) = place
                && !gateways.0.contains_key(&**id)
            {
                warnings.push(format!("{}: {}", file.name, gateways.describe_unknown(id)));
            }
        }
        let is_left_out =
            |gateway: &&GatewayView| listed.as_ref().is_some_and(|it| !it.0.contains_key(&gateway.gateway));
        if let Some(names) = name_gateways(self.fleet.listed.iter().filter(is_left_out)) {
            warnings
                .push(format!("these gateways are not in {GATEWAYS_FILE}, and keep their groups and labels: {names}"));
        }
        warnings
    }

    /// Returns the running rollout, if it brings these layers to each gateway that is online and lacks them.
    pub fn own_rollout(&self) -> Option<&RolloutView> {
        let revision = &self.layers.stored;
        let rollout =
            self.fleet.running.as_ref().filter(|running| self.layers.is_decided && running.revision == *revision)?;
        let is_served = |gateway: &GatewayView| {
            let groups = self.directory.gateways.0.get(&gateway.gateway).map_or(&gateway.groups, |it| &it.groups);
            !gateway.present || gateway.rollout.as_ref() == Some(&rollout.id) || is_assigned(gateway, groups, revision)
        };
        let is_all_stored = self.directory.layers.keys().all(|place| revision.contains_key(place));
        (is_all_stored && self.fleet.gateways().all(is_served)).then_some(rollout)
    }
}

pub fn next_version(cloud: &CloudClient) -> Result<u64, CliError> {
    Ok(cloud.get::<DocumentPage>(Operation::ListDocuments.with("limit", "1"))?.version_max + 1)
}

fn compare_profiles(known: &Inventory, wanted: &Inventory) -> (ProfileChanges, Difference) {
    let mut changes = ProfileChanges::new();
    let mut difference = Difference::default();
    for (id, new) in &wanted.0 {
        let old = known.0.get(id);
        if old == Some(new) {
            continue;
        }
        if old.is_none() {
            difference.text += &format!("  + {}\n", known.describe_unknown(id));
        }
        let old = old.cloned().unwrap_or_default();
        let [old_keys, new_keys] = [&old, new].map(|it| Table::from_iter([(id.clone(), it.keys().into())]));
        difference.append(&Difference::between(&old_keys, &new_keys));
        changes.insert(id.clone(), new.change_from(&old, id));
    }
    if !changes.is_empty() {
        difference.text.insert_str(0, &format!("{GATEWAYS_FILE}:\n"));
    }
    (changes, difference)
}
