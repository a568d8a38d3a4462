//! Tells what the earlier revisions of a directory have set, so that a deleted file removes that and nothing else.
//! `[pure]`
//!
//! A directory has no name, and a pipeline checks it out anywhere. So it continues each earlier one with which it has a
//! kind of file in common. A directory with only `alerts.toml` and one with only layers leave each other alone.

use std::collections::BTreeSet;

use super::inventory::{Inventory, Profile};
use super::{ALERTS_FILE, Directory, GATEWAYS_FILE, SERIES_FILE};
use tidegate_api::directories::{Directories, DirectoryItems, ItemKind};
use tidegate_config::labels;
use tidegate_config::layers::Place;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_readings::series::SeriesTable;

/// Stands for the files of all layers.
pub const LAYER_FILES: &str = "the layers";

/// One thing that a directory can set. Gateways are named by their IDs.
#[derive(Clone, Copy)]
pub enum Item<'n> {
    Layer(&'n Place),
    Name {
        gateway: &'n str,
    },
    Group {
        gateway: &'n str,
        group: &'n str,
    },
    Label {
        gateway: &'n str,
        label: &'n str,
    },
    Rule(&'n str),
    Receiver(&'n str),
    /// Only its patterns count.
    Table(&'n SeriesTable),
    DeviceLabel {
        gateway: &'n str,
        device: &'n str,
        label: &'n str,
    },
}

/// The items that earlier revisions have set, split into those of this directory and those of others.
pub struct EarlierRevisions {
    /// The items of the files that the directory still has.
    kept: DirectoryItems,
    /// The items of its deleted files.
    deleted: DirectoryItems,
    others: Vec<DirectoryItems>,
}

impl EarlierRevisions {
    /// `files` are the kinds of files that the directory has now.
    pub fn find(stored: &Directories, files: &[&str]) -> Self {
        let has_file = |kind: &ItemKind| files.contains(&file_of(*kind));
        let (continued, others): (Vec<_>, _) =
            stored.items.iter().cloned().partition(|items| items.keys().any(has_file));
        let (kept, deleted) = continued.into_iter().flatten().partition(|(kind, _)| has_file(kind));
        Self { kept, deleted, others }
    }

    /// Returns whether a deleted file has set anything of this kind.
    pub fn has_deleted(&self, kind: ItemKind) -> bool {
        self.deleted.get(&kind).is_some_and(|items| !items.is_empty())
    }

    /// Returns whether a deleted file has set `item`.
    pub fn is_deleted(&self, item: Item<'_>) -> bool {
        let (kind, digest) = item.key();
        self.deleted.get(&kind).is_some_and(|items| items.contains(&digest))
    }

    /// Returns the kinds of files from which other directories have set something.
    pub fn files_of_others(&self) -> BTreeSet<&'static str> {
        self.others.iter().flatten().filter(|(_, items)| !items.is_empty()).map(|(kind, _)| file_of(*kind)).collect()
    }

    /// Returns those of `known` that lose something with a deleted `gateways.toml`, as they are afterward.
    pub fn stripped_profiles(&self, known: &Inventory) -> Inventory {
        let mut stripped = Inventory::default();
        for (gateway, before) in &known.0 {
            let mut after = before.clone();
            after.name.take_if(|_| self.is_deleted(Item::Name { gateway }));
            after.groups.retain(|group| !self.is_deleted(Item::Group { gateway, group }));
            after.labels.retain(|label, _| !self.is_deleted(Item::Label { gateway, label }));
            if after != *before {
                stripped.0.insert(gateway.clone(), after);
            }
        }
        stripped
    }

    /// Returns the record for the time in which the fleet may have the `present` items as well as the earlier ones.
    pub fn during_change(&self, present: &DirectoryItems) -> Vec<DirectoryItems> {
        let mut record = present.clone();
        for (kind, items) in self.kept.iter().chain(&self.deleted) {
            record.entry(*kind).or_default().extend(items.iter().cloned());
        }
        self.with_others(record)
    }

    /// Returns the record for the time after the change. Deleted layers stay in it while a gateway lacks the change.
    pub fn after_change(&self, present: &DirectoryItems, has_reached_all: bool) -> Vec<DirectoryItems> {
        let mut record = self.kept.clone();
        record.extend(present.clone());
        if !has_reached_all && let Some(layers) = self.deleted.get(&ItemKind::Layers) {
            record.insert(ItemKind::Layers, layers.clone());
        }
        self.with_others(record)
    }

    fn with_others(&self, record: DirectoryItems) -> Vec<DirectoryItems> {
        let mut all = self.others.clone();
        all.push(record);
        all.sort();
        all
    }
}

/// Returns what the files of `directory` set. A kind on which they have no say is missing.
pub fn items_of(directory: &Directory) -> DirectoryItems {
    let names = directory.gateways.names();
    let mut all = DirectoryItems::new();
    let mut add = |kind, items: Vec<Item<'_>>| {
        all.entry(kind).or_default().extend(items.into_iter().map(|item| item.key().1));
    };
    if !directory.layers.is_empty() {
        add(ItemKind::Layers, directory.layers.keys().map(Item::Layer).collect());
    }
    if let Some(listed) = &directory.listed {
        add(ItemKind::Profiles, listed.0.iter().flat_map(|(id, profile)| items_in(profile, id)).collect());
    }
    if let Some(file) = &directory.alerts {
        add(ItemKind::Rules, file.rules.iter().map(|rule| Item::Rule(&rule.name)).collect());
        if let Some(receivers) = &file.receivers {
            add(ItemKind::Receivers, receivers.iter().map(|receiver| Item::Receiver(&receiver.name)).collect());
        }
    }
    if let Some(file) = &directory.series {
        let with_id = |table: &SeriesTable| SeriesTable { gateway: names.id_of(&table.gateway), ..table.clone() };
        let tables = Vec::from_iter(file.tables.0.iter().map(with_id));
        add(ItemKind::Tables, tables.iter().map(Item::Table).collect());
        if let Some(listed) = &file.labels {
            add(ItemKind::DeviceLabels, Vec::new());
            for (gateway, device, labels) in labels::devices(listed) {
                let gateway = &names.id_of(gateway);
                let items = labels.keys().map(|label| Item::DeviceLabel { gateway, device, label });
                add(ItemKind::DeviceLabels, items.collect());
            }
        }
    }
    all
}

fn items_in<'p>(profile: &'p Profile, gateway: &'p str) -> impl Iterator<Item = Item<'p>> {
    let name = profile.name.as_ref().map(|_| Item::Name { gateway });
    let groups = profile.groups.iter().map(move |group| Item::Group { gateway, group });
    name.into_iter().chain(groups).chain(profile.labels.keys().map(move |label| Item::Label { gateway, label }))
}

impl Item<'_> {
    /// Returns its kind, and its digest. The server stores both, so they must never change.
    fn key(self) -> (ItemKind, String) {
        let (kind, names) = match self {
            Self::Layer(place) => (ItemKind::Layers, place.to_string()),
            Self::Name { gateway } => (ItemKind::Profiles, gateway.to_owned()),
            Self::Group { gateway, group } => (ItemKind::Profiles, [gateway, "group", group].join("\n")),
            Self::Label { gateway, label } => (ItemKind::Profiles, [gateway, "label", label].join("\n")),
            Self::Rule(name) => (ItemKind::Rules, name.to_owned()),
            Self::Receiver(name) => (ItemKind::Receivers, name.to_owned()),
            Self::Table(table) => (ItemKind::Tables, [&*table.gateway, &table.device, &table.series].join("\n")),
            Self::DeviceLabel { gateway, device, label } => {
                (ItemKind::DeviceLabels, [gateway, device, label].join("\n"))
            }
        };
        let digest = Sha256Digest::of(names.as_bytes()).to_string();
        (kind, format!("{digest:.16}"))
    }
}

fn file_of(kind: ItemKind) -> &'static str {
    match kind {
        ItemKind::Layers => LAYER_FILES,
        ItemKind::Profiles => GATEWAYS_FILE,
        ItemKind::Rules | ItemKind::Receivers => ALERTS_FILE,
        ItemKind::Tables | ItemKind::DeviceLabels => SERIES_FILE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_of_items_never_change() {
        let items = [
            Item::Layer(&Place::Group("north".into())),
            Item::Name { gateway: "g" },
            Item::Group { gateway: "g", group: "north" },
            Item::Label { gateway: "g", label: "line" },
            Item::Rule("warm"),
            Item::Receiver("phone"),
            Item::Table(&SeriesTable::default()),
            Item::DeviceLabel { gateway: "g", device: "oven", label: "place" },
        ];
        assert_eq!(
            items.map(|item| item.key().1),
            [
                "92bdbbe408f52d32",
                "cd0aa9856147b6c5",
                "df13bbef643cbaea",
                "434f40cf1297c730",
                "0f0aa408c1832abe",
                "45569da57f4b7bf4",
                "a81d52fdc419cf6f",
                "27a64891f07e3a6b"
            ]
        );
    }
}
