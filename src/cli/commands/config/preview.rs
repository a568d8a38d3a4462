//! Shows what a push would change on its gateways, and asks before it removes anything.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use toml::Value;

use super::difference::Difference;
use super::replaced_tables::{ASKED_MAX, ask, claimed_paths, includes, overridden, path};
use super::{document_in, fetch, layers_of};
use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::output::confirm;
use crate::terminal::text::pluralize;
use tidegate_api::gateways::GatewayView;
use tidegate_config::layers::{Layer, LayerDocument, Place};
use tidegate_fleet::artifact::Sha256Digest;

/// Maximum number of gateways that a note names.
const NAMED_MAX: usize = 10;

/// Remarks about other layers and the local file, each with the gateways that it concerns.
type Notes<'g> = BTreeMap<String, BTreeSet<&'g str>>;

/// The server's documents, each fetched once and not verified.
pub(super) struct Documents<'c> {
    cloud: &'c CloudClient,
    fetched: BTreeMap<Sha256Digest, LayerDocument>,
    /// Number of gateways that may still be asked for their local tables.
    questions_left: usize,
    /// If several layers change together, the documents that stay. Remarks about other layers concern only those.
    pub staying: Option<BTreeSet<Sha256Digest>>,
}

impl<'c> Documents<'c> {
    pub fn new(cloud: &'c CloudClient) -> Self {
        Self { cloud, fetched: BTreeMap::new(), questions_left: ASKED_MAX, staying: None }
    }

    pub fn get(&mut self, sha256: Sha256Digest) -> Result<&LayerDocument, CliError> {
        Ok(match self.fetched.entry(sha256) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(missing) => missing.insert(fetch(self.cloud, sha256)?),
        })
    }

    fn stays(&self, sha256: Sha256Digest) -> bool {
        self.staying.as_ref().is_none_or(|staying| staying.contains(&sha256))
    }

    /// Describes what changes on `gateways` if `new` replaces their `layer`. Without `new`, the layer is removed.
    pub fn preview(
        &mut self,
        gateways: &[&GatewayView],
        layer: &Layer,
        new: Option<&LayerDocument>,
    ) -> Result<Difference, CliError> {
        // Gateways with the same documents up to this layer see the same change.
        let mut by_documents = BTreeMap::<_, Vec<&GatewayView>>::new();
        for gateway in gateways {
            let lower = layers_of(gateway).into_iter().filter(|(other, _)| other < layer).map(|(_, sha256)| sha256);
            let documents =
                (document_in(gateway, layer), lower.filter(|sha256| self.stays(*sha256)).collect::<Vec<_>>());
            by_documents.entry(documents).or_default().push(gateway);
        }
        let mut all = Difference::default();
        let mut notes = Notes::new();
        // The tables that `new` starts to replace or remove, and that no lower layer has.
        let mut claims = BTreeSet::new();
        for ((current, lower), members) in by_documents {
            let names: Vec<String> = members.iter().map(|gateway| gateway.name_and_id()).collect();
            let old = current.map(|sha256| self.get(sha256).cloned()).transpose()?;
            let Some(change) = change_between(old.as_ref(), new) else { continue };
            let targets = if *layer == Layer::Gateway { names.join(", ") } else { pluralize(names.len(), "gateway") };
            all.text += &format!("{layer} layer: {change} for {targets}\n");
            let new_settings = new.map(|new| new.settings().clone()).unwrap_or_default();
            let mut old_settings = old.as_ref().map(|old| old.settings().clone()).unwrap_or_default();
            if let Some(new) = new {
                let mut added = &claimed_paths(new) - &old.as_ref().map(claimed_paths).unwrap_or_default();
                for LowerTable { layer, section, table } in self.tables_below(&lower, old.as_ref())? {
                    if !new.displaces(&section, &table) {
                        continue;
                    }
                    let path = path(&section, &table);
                    added.remove(&path);
                    notes
                        .entry(format!("{} {path} of the {layer} layer", verb(new, &path)))
                        .or_default()
                        .extend(members.iter().map(|gateway| gateway.name.as_str()));
                    // The difference then shows the keys that the table loses.
                    if let Value::Array(tables) = old_settings.entry(section).or_insert(Value::Array(Vec::new())) {
                        tables.push(table);
                    }
                }
                claims.extend(added);
                self.note_higher_layers(&members, new, &mut notes)?;
            }
            all.append(&Difference::between(&old_settings, &new_settings));
            if let Some((_, new)) = old.as_ref().zip(new).filter(|(old, new)| old.scope.needs != new.scope.needs) {
                let needs = Vec::from_iter(new.scope.needs.iter().map(Layer::to_string));
                all.text += &match needs.as_slice() {
                    [] => "  ! from now on, this layer also runs without any other\n".to_owned(),
                    needs => format!("  ! from now on, this layer runs only together with {}\n", needs.join(" and ")),
                };
            }
        }
        if let Some(new) = new.filter(|_| !claims.is_empty()) {
            self.note_local_tables(gateways, new, &claims, &mut all, &mut notes);
        }
        for (note, names) in notes {
            let names = Vec::from_iter(names);
            let shown = if names.len() > NAMED_MAX { pluralize(names.len(), "gateway") } else { names.join(", ") };
            all.text += &format!("  ! {note} on {shown}\n");
        }
        Ok(all)
    }

    /// Describes what changes for the gateways that join `place` later, if `new` replaces its `current` document.
    pub fn preview_for_later(
        &mut self,
        place: &Place,
        current: Option<Sha256Digest>,
        new: Option<&LayerDocument>,
    ) -> Result<Difference, CliError> {
        let old = current.map(|sha256| self.get(sha256)).transpose()?;
        let Some(change) = change_between(old, new) else { return Ok(Difference::default()) };
        let [old, new] = [old, new].map(|document| document.map(|it| it.settings().clone()).unwrap_or_default());
        let mut difference = Difference::between(&old, &new);
        difference.text.insert_str(0, &format!("{place} layer: {change} for gateways that join later\n"));
        Ok(difference)
    }

    /// Returns the tables of the `lower` layers that apply below the `current` document.
    fn tables_below(
        &mut self,
        lower: &[Sha256Digest],
        current: Option<&LayerDocument>,
    ) -> Result<Vec<LowerTable>, CliError> {
        let mut tables: Vec<LowerTable> = Vec::new();
        for sha256 in lower {
            let document = self.get(*sha256)?;
            tables.retain(|lower| !document.displaces(&lower.section, &lower.table));
            for (section, table) in document.tables() {
                let layer = document.scope.layer.clone();
                tables.push(LowerTable { layer, section: section.to_owned(), table: table.clone() });
            }
        }
        tables.retain(|lower| current.is_none_or(|current| !current.displaces(&lower.section, &lower.table)));
        Ok(tables)
    }

    /// Notes the settings of `new` that a higher layer overrides.
    fn note_higher_layers<'g>(
        &mut self,
        gateways: &[&'g GatewayView],
        new: &LayerDocument,
        notes: &mut Notes<'g>,
    ) -> Result<(), CliError> {
        for &gateway in gateways {
            for (layer, sha256) in layers_of(gateway).into_iter().filter(|(layer, _)| *layer > new.scope.layer) {
                if !self.stays(sha256) {
                    continue;
                }
                for path in overridden(new, self.get(sha256)?) {
                    notes
                        .entry(format!("the {layer} layer overrides {path}"))
                        .or_default()
                        .insert(gateway.name.as_str());
                }
            }
        }
        Ok(())
    }

    /// Notes the tables of the local files that are among the `claims` of `new`.
    fn note_local_tables<'g>(
        &mut self,
        gateways: &[&'g GatewayView],
        new: &LayerDocument,
        claims: &BTreeSet<String>,
        all: &mut Difference,
        notes: &mut Notes<'g>,
    ) {
        let mut unmatched: Vec<&String> = new.header.remove.iter().filter(|item| claims.contains(*item)).collect();
        all.removals.extend(unmatched.iter().copied().cloned());
        for (&gateway, tables) in gateways.iter().zip(ask(self.cloud, gateways, &mut self.questions_left)) {
            let mut note = |text: String| {
                notes.entry(text).or_default().insert(gateway.name.as_str());
            };
            let Some(tables) = tables else {
                note("local tables of the same names would no longer apply; the local file is unknown".to_owned());
                unmatched.clear();
                continue;
            };
            unmatched.retain(|item| !tables.all.iter().any(|path| includes(item, path)));
            for path in tables.local.iter().filter(|path| claims.iter().any(|item| includes(item, path))) {
                note(format!("{} {path} of the local file", verb(new, path)));
            }
        }
        if let Some(item) = unmatched.pop() {
            all.text += &format!("  ! document.remove: {item} matches no table now\n");
            all.useless_removal = Some(item.clone());
        }
    }
}

/// A table of an array in a lower layer.
struct LowerTable {
    layer: Layer,
    section: String,
    table: Value,
}

/// Returns the word for what happens to a layer, or `None` if it stays the same.
fn change_between(old: Option<&LayerDocument>, new: Option<&LayerDocument>) -> Option<&'static str> {
    match (old, new) {
        (None, None) => None,
        (Some(old), Some(new)) if old.is_equivalent(new) => None,
        (None, Some(_)) => Some("new"),
        (Some(_), None) => Some("removed"),
        (Some(_), Some(_)) => Some("changed"),
    }
}

/// Returns what `new` does to the lower table at `path`.
fn verb(new: &LayerDocument, path: &str) -> &'static str {
    if new.header.remove.iter().any(|item| includes(item, path)) { "removes" } else { "replaces" }
}

/// Fails if `difference` removes something, unless the operator agrees. `alternative` ends the error's remedy.
pub(super) fn confirm_removals(difference: &Difference, alternative: &str) -> Result<(), CliError> {
    if difference.removals.is_empty() || confirm("Remove or replace what is marked with -?")? {
        return Ok(());
    }
    Err(CliError::usage(format!(
        "nothing was pushed, because it would remove the marked settings; confirm it or pass --yes{alternative}"
    )))
}
