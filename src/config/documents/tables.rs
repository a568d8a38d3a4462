//! Merges arrays of tables, such as `[[alert]]`, in the same way for layers and for the local file. `[pure]`
//!
//! The tables of both sides add up. A lower table goes away only if a higher one replaces it, or if `document.remove`
//! names it. `[[lane]]` is replaced as a whole, because its order matters.

use toml::de::DeValue;
use toml::{Spanned, Value};

use tidegate_common::event::pattern::matches;

/// An array whose tables add up.
pub struct TableArray {
    section: &'static str,
    /// The keys by whose value `document.remove` selects a table. The first one that the table has counts.
    pub selectors: &'static [&'static str],
    kind: Kind,
}

#[derive(PartialEq, Eq)]
enum Kind {
    /// The selector is a unique name.
    Named,
    /// The first table that matches a topic applies.
    Mapping,
    /// The first table that matches a device applies.
    Summary,
    /// For each key, the last table that matches applies.
    Series,
}

static ARRAYS: [TableArray; 7] = [
    TableArray { section: "alert", selectors: &["name"], kind: Kind::Named },
    TableArray { section: "bridge", selectors: &["name"], kind: Kind::Named },
    TableArray { section: "modbus", selectors: &["name"], kind: Kind::Named },
    TableArray { section: "inference", selectors: &["model"], kind: Kind::Named },
    TableArray { section: "mapping", selectors: &["topic", "preset"], kind: Kind::Mapping },
    TableArray { section: "summary", selectors: &["device"], kind: Kind::Summary },
    TableArray { section: "series", selectors: &["series"], kind: Kind::Series },
];

/// One table of an array, as it is written.
pub trait WrittenTable {
    /// Returns the value of `key` if it is a string.
    fn text(&self, key: &str) -> Option<&str>;
}

impl WrittenTable for Value {
    fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }
}

impl WrittenTable for Spanned<DeValue<'_>> {
    fn text(&self, key: &str) -> Option<&str> {
        self.get_ref().as_table()?.get(key)?.get_ref().as_str()
    }
}

impl TableArray {
    /// Returns `None` for `[[lane]]`, and for a section that is no array.
    pub fn of(section: &str) -> Option<&'static Self> {
        ARRAYS.iter().find(|array| array.section == section)
    }

    /// Returns the array that an item of `document.remove` refers to.
    pub fn of_removal(item: &str) -> Option<&'static Self> {
        Self::of(item.split_once('.').map_or(item, |(section, _)| section))
    }

    pub fn has_names(&self) -> bool {
        self.kind == Kind::Named
    }

    /// Returns the name of `table`, or else its topic, preset or pattern.
    pub fn selector<'t>(&self, table: &'t impl WrittenTable) -> &'t str {
        self.selectors.iter().find_map(|key| table.text(key)).unwrap_or("*")
    }

    /// Returns how `document.remove` names `table`, such as `alert.siren`.
    pub fn path(&self, table: &impl WrittenTable) -> String {
        format!("{}.{}", self.section, self.selector(table))
    }

    /// Returns whether the items of `document.remove` name `table`, or its whole array.
    pub fn is_removed(&self, table: &impl WrittenTable, remove: &[String]) -> bool {
        let path = self.path(table);
        remove.iter().any(|item| item == self.section || *item == path)
    }

    /// Returns whether one of the `higher` tables has the name of `lower`, or leaves it nothing to match.
    pub fn is_replaced<T: WrittenTable>(&self, lower: &T, higher: &[T]) -> bool {
        higher.iter().any(|higher| match self.kind {
            Kind::Named => self.selector(higher) == self.selector(lower),
            Kind::Mapping => ["topic", "preset", "base_topic"].iter().all(|key| higher.text(key) == lower.text(key)),
            Kind::Summary => matches(self.selector(higher), self.selector(lower)),
            Kind::Series => false,
        })
    }

    /// Returns the tables of both sides, in the order in which the `higher` ones win.
    pub(super) fn merge<T: WrittenTable>(&self, lower: Vec<T>, higher: Vec<T>) -> Vec<T> {
        let mut merged = Vec::new();
        let mut place = if self.kind == Kind::Series { lower.len() } else { 0 };
        for table in lower {
            if !self.is_replaced(&table, &higher) {
                merged.push(table);
            } else if self.has_names() {
                // A model for all devices must stay behind the models for single ones.
                place = merged.len();
            }
        }
        merged.splice(place..place, higher);
        merged
    }
}
