//! Says which fields in the messages of a preset are series, and their units. [pure]
//!
//! `presets/series.toml` has the rules.

use std::sync::LazyLock;

use serde::Deserialize;

use tidegate_common::event::pattern::matches;

/// How the data of some event types becomes series. All lists hold patterns in which `*` matches any characters.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SeriesRule {
    types: Vec<String>,
    /// Whether the data has no series.
    pub ignore: bool,
    /// The start of the type that is left out of names. The rest names data that is a single value.
    pub type_prefix: String,
    /// Whether that rest also starts the name of each field.
    pub named_by_type: bool,
    /// The only fields that are series, if any are listed.
    keep: Vec<String>,
    skip: Vec<String>,
    /// Starts of field names that are left out.
    strip: Vec<String>,
    /// Pairs of a series and its unit. The first match counts. `$NAME` is the value of the field NAME.
    units: Vec<(String, String)>,
}

#[derive(Default, Deserialize)]
struct Rules {
    series: Vec<SeriesRule>,
}

static RULES: LazyLock<Rules> =
    LazyLock::new(|| toml::from_str(include_str!("presets/series.toml")).unwrap_or_default());

impl SeriesRule {
    /// Returns the first rule for events of `event_type`.
    pub fn of(event_type: &str) -> Option<&'static Self> {
        RULES.series.iter().find(|rule| rule.types.iter().any(|pattern| matches(pattern, event_type)))
    }

    /// Returns the name of the series for `field`, or `None` if the field is not a series.
    pub fn name<'f>(&self, field: &'f str) -> Option<&'f str> {
        let is_in = |patterns: &[String]| patterns.iter().any(|pattern| matches(pattern, field));
        let is_series = (self.keep.is_empty() || is_in(&self.keep)) && !is_in(&self.skip);
        if !is_series {
            return None;
        }
        Some(self.strip.iter().find_map(|start| field.strip_prefix(start.as_str())).unwrap_or(field))
    }

    pub fn unit(&self, series: &str) -> Option<&str> {
        self.units.iter().find(|(pattern, _)| matches(pattern, series)).map(|(_, unit)| unit.as_str())
    }
}
