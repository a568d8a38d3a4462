//! Reads a fleet's directory: its layers, its gateways, its rules and receivers, and its series tables.

pub mod earlier;
pub mod inventory;
pub mod layers;
pub mod secrets;

use std::path::{Path, PathBuf};

use self::earlier::{EarlierRevisions, LAYER_FILES};
use self::inventory::Inventory;
use self::layers::LayerFiles;
use crate::client::descriptions::read_file;
use crate::terminal::error::{CliError, config_error};
use tidegate_api::directories::{Directories, ItemKind};
use tidegate_config::descriptions::{AlertsFile, DescriptionsFile};

pub const GATEWAYS_FILE: &str = "gateways.toml";
pub const ALERTS_FILE: &str = "alerts.toml";
pub const SERIES_FILE: &str = "series.toml";

/// Ends the search in a folder that links to itself.
const FOLDER_DEPTH_MAX: usize = 8;

/// The content of a directory.
pub struct Directory {
    pub layers: LayerFiles,
    /// The gateways in [`GATEWAYS_FILE`].
    pub listed: Option<Inventory>,
    /// Those, and the server's other gateways without what a deleted file has set.
    pub gateways: Inventory,
    pub alerts: Option<AlertsFile>,
    pub series: Option<DescriptionsFile>,
    /// The variables that [`ALERTS_FILE`] names, and that are not set.
    pub unset_for_alerts: Vec<String>,
    /// The files that have settings, and are not read because of their names, such as `gateways/press-7.toml.txt`.
    pub misnamed: Vec<PathBuf>,
    pub earlier: EarlierRevisions,
}

impl Directory {
    /// `known` has the server's gateways. Messages call the documents `version`.
    pub fn read(dir: &Path, known: &Inventory, stored: &Directories, version: u64) -> Result<Self, CliError> {
        let (mut paths, others): (Vec<_>, Vec<_>) = all_files(dir)?.into_iter().partition(|(_, path)| is_toml(path));
        if paths.is_empty() {
            return Err(CliError::usage(format!(
                "{} has no TOML file; check the path, or let `tidegate config export` write the directory",
                dir.display()
            )));
        }
        let misnamed = others.into_iter().map(|(_, path)| path).filter(|path| is_misnamed(path)).collect();
        let mut take = |name: &str| {
            let position = paths.iter().position(|(_, path)| *path == dir.join(name));
            position.map(|position| paths.remove(position).1)
        };
        let [gateways_path, alerts_path, series_path] = [GATEWAYS_FILE, ALERTS_FILE, SERIES_FILE].map(&mut take);
        let files = [
            gateways_path.as_ref().map(|_| GATEWAYS_FILE),
            alerts_path.as_ref().map(|_| ALERTS_FILE),
            series_path.as_ref().map(|_| SERIES_FILE),
            paths.first().map(|_| LAYER_FILES),
        ];
        let earlier = EarlierRevisions::find(stored, &Vec::from_iter(files.into_iter().flatten()));

        let listed = gateways_path.map(|path| Inventory::read(&path, known)).transpose()?;
        let mut gateways = known.clone();
        gateways.0.extend(earlier.stripped_profiles(known).0);
        gateways.0.extend(listed.iter().flat_map(|listed| listed.0.clone()));
        gateways.check_names()?;

        let mut alerts = None;
        let mut unset_for_alerts = Vec::new();
        if let Some(path) = alerts_path {
            let filled = secrets::look_up(&path, &read_file(&path)?, dir)?;
            alerts = Some(AlertsFile::parse(&path.display().to_string(), filled.text).map_err(config_error)?);
            unset_for_alerts = filled.unset;
        }
        let mut series = None;
        if let Some(path) = series_path {
            let file = DescriptionsFile::parse(&path.display().to_string(), read_file(&path)?);
            series = Some(file.map_err(config_error)?);
        }
        let layers = layers::read(dir, paths, &gateways, version)?;
        Ok(Self { layers, listed, gateways, alerts, series, unset_for_alerts, misnamed, earlier })
    }

    /// Returns whether the directory has a say in the rules that gateways get.
    pub fn decides_rules(&self) -> bool {
        let kinds = [ItemKind::Profiles, ItemKind::Rules, ItemKind::Tables, ItemKind::DeviceLabels];
        let has_deleted_file = kinds.into_iter().any(|kind| self.earlier.has_deleted(kind));
        self.listed.is_some() || self.alerts.is_some() || self.series.is_some() || has_deleted_file
    }
}

pub fn is_toml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("toml"))
}

/// Returns the files below `dir` that are not hidden, each with its folder's path from there. A file in a wrong folder must
/// be noticed, because its layer would otherwise be removed.
pub fn all_files(dir: &Path) -> Result<Vec<(String, PathBuf)>, CliError> {
    let mut files = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        let place = dir.join(&folder);
        let cannot_read = |error| CliError::cannot_read(&place, &error);
        for entry in std::fs::read_dir(&place).map_err(cannot_read)? {
            let entry = entry.map_err(cannot_read)?;
            let path = entry.path();
            if entry.file_name().to_string_lossy().starts_with('.') {
                continue;
            }
            if path.is_dir() && folder.components().count() < FOLDER_DEPTH_MAX {
                folders.push(folder.join(entry.file_name()));
            } else {
                files.push((folder.display().to_string(), path));
            }
        }
    }
    Ok(files)
}

/// Returns whether a file with another extension has TOML tables, and is no copy such as `plant.toml~` beside `plant.toml`.
fn is_misnamed(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let original = match name.split_once(".toml") {
        Some((stem, _)) => path.with_file_name(format!("{stem}.toml")),
        None => path.with_extension("toml"),
    };
    // Reading a named pipe would wait for its writer.
    if original.exists() || !path.is_file() {
        return false;
    }
    let Some(content) = read_file(path).ok().and_then(|text| text.parse::<toml::Table>().ok()) else {
        return false;
    };
    content.values().any(|value| value.is_table() || value.is_array())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_in_a_subfolder_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("groups/eu")).unwrap();
        std::fs::write(dir.path().join("groups/eu/stores.toml"), "").unwrap();
        let error = Directory::read(dir.path(), &Inventory::default(), &Directories::default(), 1).err().unwrap();
        assert!(error.message.contains("stores.toml is no layer"), "{error}");
    }

    #[test]
    fn settings_under_another_extension_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let settings = "[log]\nlevel = \"warn\"\n";
        let misnamed = ["groups/north", "groups/south.tml", "groups/west.toml.txt"];
        let copies = ["groups/plant.toml~", "groups/plant.toml.orig", "groups/plant.bak"];
        std::fs::create_dir(dir.path().join("groups")).unwrap();
        for name in misnamed.iter().chain(&copies).chain(&["groups/plant.toml"]) {
            std::fs::write(dir.path().join(name), settings).unwrap();
        }
        std::fs::write(dir.path().join("groups/README.md"), "# Our groups\n").unwrap();
        std::fs::write(dir.path().join("secrets.env"), "BRIDGE_PASSWORD=\"example\"\n").unwrap();

        let mut directory = Directory::read(dir.path(), &Inventory::default(), &Directories::default(), 1).unwrap();
        directory.misnamed.sort();
        assert_eq!(directory.misnamed, misnamed.map(|name| dir.path().join(name)));
    }
}
