//! Detects from its sections whether a file configures `tidegate edge` or `tidegate cloud`.

use std::cmp::Ordering;
use std::path::Path;

use toml::de::{DeTable, DeValue};

use crate::edge;
use crate::shared::CLOUD_SECTIONS;
use crate::syntax::document::Document;
use crate::syntax::problem::ConfigErrors;
use crate::syntax::suggest::closest;

/// Whether a process runs as a gateway or in the cloud.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Edge,
    Cloud,
}

/// Returns the mode of the file at `path`, whose text is `document`, or `None` if neither shows it.
pub fn detect(path: &Path, document: &Document) -> Result<Option<Mode>, ConfigErrors> {
    let root = document.parse().map_err(ConfigErrors::new)?;
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    Ok(by_sections(&root).or_else(|| by_name(&name)))
}

/// Detects whether a file configures a gateway or the cloud, from the sections and keys that only one of them has.
/// Misspelled sections count too, so that their errors can be reported.
pub fn by_sections(root: &DeTable<'_>) -> Option<Mode> {
    let mut edge_signs = 0;
    let mut cloud_signs = 0;
    for (name, value) in root {
        let Some(section) = closest(name.get_ref(), edge::SECTIONS.into_iter().chain(CLOUD_SECTIONS)) else {
            continue;
        };
        if !CLOUD_SECTIONS.contains(&section) {
            edge_signs += 1;
        } else if !edge::SECTIONS.contains(&section) {
            cloud_signs += 1;
        } else if section == "lane" {
            // Both files have lanes, but with different keys.
            if any_table_has(value.get_ref(), &["types", "mqtt", "priority", "on_full", "max_bytes"]) {
                edge_signs += 1;
            }
            if any_table_has(value.get_ref(), &["partitions"]) {
                cloud_signs += 1;
            }
        }
    }
    match edge_signs.cmp(&cloud_signs) {
        Ordering::Greater => Some(Mode::Edge),
        Ordering::Less => Some(Mode::Cloud),
        Ordering::Equal => None,
    }
}

/// Returns whether `array` is an array in which a table has one of the `keys`.
fn any_table_has(array: &DeValue<'_>, keys: &[&str]) -> bool {
    let DeValue::Array(items) = array else { return false };
    let mut tables = items.iter().filter_map(|item| item.get_ref().as_table());
    tables.any(|table| keys.iter().any(|key| table.contains_key(*key)))
}

/// Guesses from a file's name whether it configures a gateway or the cloud. This is the fallback when the contents are
/// ambiguous.
fn by_name(name: &str) -> Option<Mode> {
    let says_edge = name.contains("edge");
    let says_cloud = name.contains("cloud");
    if says_edge == says_cloud {
        None
    } else if says_edge {
        Some(Mode::Edge)
    } else {
        Some(Mode::Cloud)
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
