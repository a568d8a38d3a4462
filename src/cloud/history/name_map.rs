//! A map from names to values that is fast if the names come in the same order again and again. `[pure]`
//!
//! A device sends the same series in each event, and stored events are sorted by device.

use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Debug)]
pub struct NameMap<T> {
    /// In the order in which they were added.
    entries: Vec<(Arc<str>, T)>,
    positions: BTreeMap<Arc<str>, usize>,
    /// The position of the entry that was asked for last.
    last: usize,
}

impl<T> NameMap<T> {
    /// Returns the value of `name`. If there is none, `new` makes it.
    pub fn get_or_add(&mut self, name: &str, new: impl FnOnce() -> T) -> &mut T {
        let next = if self.last + 1 < self.entries.len() { self.last + 1 } else { 0 };
        if self.is_at(next, name) {
            self.last = next;
        } else if !self.is_at(self.last, name) {
            self.last = self.positions.get(name).copied().unwrap_or_else(|| self.add(name, new()));
        }
        &mut self.entries[self.last].1
    }

    /// Returns the entries, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.positions.iter().map(|(name, position)| (&**name, &self.entries[*position].1))
    }

    fn is_at(&self, position: usize, name: &str) -> bool {
        self.entries.get(position).is_some_and(|(known, _)| **known == *name)
    }

    /// Returns the position of the new entry.
    fn add(&mut self, name: &str, value: T) -> usize {
        let name = Arc::<str>::from(name);
        let position = self.entries.len();
        self.positions.insert(name.clone(), position);
        self.entries.push((name, value));
        position
    }
}

impl<T> Default for NameMap<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), positions: BTreeMap::new(), last: 0 }
    }
}
