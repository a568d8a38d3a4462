//! Shows what a push would change on its gateways, and asks before it removes anything.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use toml::Table;

use super::difference::Difference;
use super::{document_in, fetch, layers_of};
use crate::shared::cloud_client::CloudClient;
use crate::shared::error::CliError;
use crate::shared::terminal::confirm;
use crate::shared::text::pluralize;
use tidegate_api::gateways::GatewayView;
use tidegate_config::layers::{Layer, LayerDocument};
use tidegate_fleet::artifact::Sha256Digest;

/// The cloud's documents, each fetched once and not verified.
pub(super) struct Documents<'c> {
    cloud: &'c CloudClient,
    fetched: BTreeMap<Sha256Digest, LayerDocument>,
}

impl<'c> Documents<'c> {
    pub fn new(cloud: &'c CloudClient) -> Self {
        Self { cloud, fetched: BTreeMap::new() }
    }

    pub fn get(&mut self, sha256: Sha256Digest) -> Result<&LayerDocument, CliError> {
        Ok(match self.fetched.entry(sha256) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(missing) => missing.insert(fetch(self.cloud, sha256)?),
        })
    }

    /// Describes what changes on `gateways` if `new` replaces their `layer`. Without `new`, the layer is removed.
    pub fn preview(
        &mut self,
        gateways: &[&GatewayView],
        layer: &Layer,
        new: Option<&LayerDocument>,
    ) -> Result<Difference, CliError> {
        // Gateways with the same documents up to this layer see the same change.
        let mut by_documents = BTreeMap::<_, Vec<&str>>::new();
        for gateway in gateways {
            let lower = layers_of(gateway).into_iter().filter(|(other, _)| other < layer).map(|(_, sha256)| sha256);
            let documents = (document_in(gateway, layer), lower.collect::<Vec<_>>());
            by_documents.entry(documents).or_default().push(&gateway.gateway);
        }
        let mut all = Difference::default();
        for ((current, lower), names) in by_documents {
            let old = current.map(|sha256| self.get(sha256).cloned()).transpose()?;
            let change = match (&old, new) {
                (None, None) => continue,
                (Some(old), Some(new)) if old.is_equivalent(new) => continue,
                (None, Some(_)) => "new",
                (Some(_), None) => "removed",
                (Some(_), Some(_)) => "changed",
            };
            let targets = if *layer == Layer::Gateway { names.join(", ") } else { pluralize(names.len(), "gateway") };
            all.text += &format!("{layer} layer: {change} for {targets}\n");
            let new_settings = new.map(|new| new.settings().clone()).unwrap_or_default();
            let mut old_settings = old.map(|old| old.settings().clone()).unwrap_or_default();
            self.add_replaced_tables(&mut old_settings, &new_settings, &lower)?;
            all.append(&Difference::between(&old_settings, &new_settings));
        }
        Ok(all)
    }

    /// Adds to `old` the arrays of tables of the `lower` layers that `new` would replace from now on.
    fn add_replaced_tables(&mut self, old: &mut Table, new: &Table, lower: &[Sha256Digest]) -> Result<(), CliError> {
        for (section, _) in new.iter().filter(|(_, value)| value.is_array()) {
            for sha256 in lower.iter().rev() {
                if !old.contains_key(section)
                    && let Some(tables) = self.get(*sha256)?.settings().get(section)
                {
                    old.insert(section.clone(), tables.clone());
                }
            }
        }
        Ok(())
    }
}

/// Fails if `difference` removes something, unless the operator agrees.
pub(super) fn confirm_removals(difference: &Difference) -> Result<(), CliError> {
    if !difference.has_removals || confirm("Remove the settings that are marked as removed?")? {
        return Ok(());
    }
    Err(CliError::usage(
        "nothing was pushed, because it would remove the marked settings; confirm it or pass --yes, or change single \
         keys with `tidegate config set`",
    ))
}
