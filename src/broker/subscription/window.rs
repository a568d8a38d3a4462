//! The entries that a subscription holds in memory, from the latest commit or from a disk read. `[pure]`

use std::collections::VecDeque;
use std::ops::Range;

use crate::entry::{Entry, Offset};

/// Size at which a window takes no more entries from commits. A slower subscription reads them from disk.
const BYTES_MAX: usize = 2 << 20;

/// All entries that exist in a range of offsets. Others in that range are damaged or deleted.
#[derive(Debug, Default)]
pub struct Window {
    range: Range<Offset>,
    entries: VecDeque<Entry>,
    bytes: usize,
}

pub enum Lookup {
    Found(Entry),
    /// No entry exists from the requested offset up to this one.
    MissingUntil(Offset),
    /// The offset is outside the window.
    OnDisk,
}

impl Window {
    pub fn new(range: Range<Offset>, entries: Vec<Entry>) -> Self {
        Self { range, bytes: entries.iter().map(size).sum(), entries: entries.into() }
    }

    pub fn first(&self) -> Option<&Entry> {
        self.entries.front()
    }

    pub fn get(&self, offset: Offset) -> Lookup {
        if !self.range.contains(&offset) {
            return Lookup::OnDisk;
        }
        match self.entries.get(self.entries.partition_point(|entry| entry.offset < offset)) {
            Some(entry) if entry.offset == offset => Lookup::Found(entry.clone()),
            next => Lookup::MissingUntil(next.map_or(self.range.end, |entry| entry.offset)),
        }
    }

    /// Adds newly committed entries, if they continue the window or start at `wanted`.
    pub fn extend(&mut self, entries: &[Entry], wanted: Offset) {
        if entries.first().is_some_and(|first| first.offset == wanted && wanted != self.range.end) {
            *self = Self::new(wanted..wanted, Vec::new());
        }
        for entry in entries {
            if entry.offset != self.range.end || self.bytes >= BYTES_MAX {
                break;
            }
            self.range.end += 1;
            self.bytes += size(entry);
            self.entries.push_back(entry.clone());
        }
    }

    /// Drops entries from the front for as long as `is_done` holds for their offsets.
    pub fn release(&mut self, is_done: impl Fn(Offset) -> bool) {
        while let Some(entry) = self.entries.front().filter(|entry| is_done(entry.offset)) {
            self.range.start = entry.offset + 1;
            self.bytes -= size(entry);
            self.entries.pop_front();
        }
    }
}

fn size(entry: &Entry) -> usize {
    size_of::<Entry>() + entry.bytes.len()
}
