//! Detects from its sections whether a file configures `tidegate edge` or `tidegate cloud`.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::document::Document;
use super::env::Env;
use super::problem::{ConfigErrors, Warning};
use super::suggest::closest;
use super::{CloudConfig, LocalConfig, cloud, edge};

/// Whether a process runs as a gateway or in the cloud.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Edge,
    Cloud,
}

#[derive(Clone, Debug)]
pub enum LoadedConfig {
    Edge(Box<LocalConfig>),
    Cloud(Box<CloudConfig>),
}

/// Loads the file at `path` in the `given` mode, or else in the mode detected from the file. Returns `Ok(None)` if the
/// mode cannot be detected.
///
/// The file is read only once, because it may be a pipe.
pub fn load(path: &Path, given: Option<Mode>, env: &Env) -> Result<Option<(LoadedConfig, Vec<Warning>)>, ConfigErrors> {
    let document = Document::load(Some(path))?;
    let mode = match given {
        Some(mode) => Some(mode),
        None => detect(path, &document)?,
    };
    mode.map(|mode| read(document, mode, env)).transpose()
}

/// Loads the file at `path`, or the defaults if there is no path, in `mode`.
pub fn load_as(path: Option<&Path>, mode: Mode, env: &Env) -> Result<(LoadedConfig, Vec<Warning>), ConfigErrors> {
    read(Document::load(path)?, mode, env)
}

fn read(document: Document, mode: Mode, env: &Env) -> Result<(LoadedConfig, Vec<Warning>), ConfigErrors> {
    match mode {
        Mode::Edge => LocalConfig::of(document, env.clone()).map(|local| {
            let warnings = local.warnings().to_vec();
            (LoadedConfig::Edge(Box::new(local)), warnings)
        }),
        Mode::Cloud => CloudConfig::read(&document, env)
            .map(|(config, warnings)| (LoadedConfig::Cloud(Box::new(config)), warnings)),
    }
}

fn detect(path: &Path, document: &Document) -> Result<Option<Mode>, ConfigErrors> {
    let root = document.parse().map_err(ConfigErrors::new)?;
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    Ok(by_sections(&root).or_else(|| by_name(&name)))
}

/// Detects whether a file configures a gateway or the cloud, from the sections and keys that only one of them has.
/// Misspelled sections count too, so that their errors can be reported.
fn by_sections(root: &DeTable<'_>) -> Option<Mode> {
    let only = |sections: &[&'static str], others: &[&str]| -> Vec<&'static str> {
        sections.iter().copied().filter(|section| !others.contains(section)).collect()
    };
    let of_edge = only(&edge::SECTIONS, &cloud::SECTIONS);
    let of_cloud = only(&cloud::SECTIONS, &edge::SECTIONS);
    let (mut edge, mut cloud) = (0, 0);
    for (key, value) in root {
        let near = closest(key.get_ref(), edge::SECTIONS.into_iter().chain(cloud::SECTIONS));
        edge += usize::from(near.is_some_and(|section| of_edge.contains(&section)));
        cloud += usize::from(near.is_some_and(|section| of_cloud.contains(&section)));
        if let (Some("lane"), DeValue::Array(lanes)) = (near, value.get_ref()) {
            let has = |key: &str| {
                let has =
                    |lane: &DeValue<'_>| lane.as_table().is_some_and(|lane| lane.keys().any(|k| k.get_ref() == key));
                lanes.iter().any(|lane| has(lane.get_ref()))
            };
            edge += usize::from(["types", "mqtt", "priority", "on_full", "max_bytes"].into_iter().any(has));
            cloud += usize::from(has("partitions"));
        }
    }
    match edge.cmp(&cloud) {
        std::cmp::Ordering::Greater => Some(Mode::Edge),
        std::cmp::Ordering::Less => Some(Mode::Cloud),
        std::cmp::Ordering::Equal => None,
    }
}

/// Guesses from a file's name whether it configures a gateway or the cloud. This is the fallback when the contents are
/// ambiguous.
fn by_name(name: &str) -> Option<Mode> {
    match (name.contains("edge"), name.contains("cloud")) {
        (true, false) => Some(Mode::Edge),
        (false, true) => Some(Mode::Cloud),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_file_is_recognized_as_gateway_or_cloud_by_sections_then_name() {
        for (name, text, mode) in [
            ("a.toml", "[uplink]\n[http]\n", Some(Mode::Edge)),
            ("a.toml", "[uplnk]\n", Some(Mode::Edge)),
            ("a.toml", "[http]\n[pulsar]\n[[sink]]\n[gateway]\n", Some(Mode::Cloud)),
            ("a.toml", "[[lane]]\nname = \"a\"\n[[lane]]\npartitions = 4\n", Some(Mode::Cloud)),
            ("a.toml", "[[lane]]\npriority = 4\n", Some(Mode::Edge)),
            ("edge.toml", "[pulsar]\n", Some(Mode::Cloud)),
            ("cloud.toml", "[http]\n", Some(Mode::Cloud)),
            ("press-7-edge.toml", "", Some(Mode::Edge)),
            ("a.toml", "[http]\n[log]\n", None),
            ("a.toml", "[uplink]\n[pulsar]\n", None),
        ] {
            let document = Document::new(name, text.to_owned());
            assert_eq!(detect(Path::new(name), &document).unwrap(), mode, "{name}: {text}");
        }
    }
}
