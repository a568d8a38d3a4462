//! The set of entries that a subscription has acknowledged. `[pure]`

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::entry::Offset;

/// Maximum number of acknowledged ranges behind unacknowledged entries. An acknowledgment that needs another range is
/// ignored, so its entry is delivered again after a reconnect.
const RANGES_MAX: usize = 100_000;

/// Maximum number of ranges that are saved, as in Pulsar. The others are delivered again after a restart.
const RANGES_SAVED_MAX: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The first entry that is not acknowledged.
    floor: Offset,
    /// Start and end of each acknowledged range above the floor. No two touch.
    ranges: BTreeMap<Offset, Offset>,
}

impl Cursor {
    pub fn at(floor: Offset) -> Self {
        Self { floor, ranges: BTreeMap::new() }
    }

    pub fn floor(&self) -> Offset {
        self.floor
    }

    /// Returns the offset that follows the last acknowledged entry.
    pub fn top(&self) -> Offset {
        self.ranges.last_key_value().map_or(self.floor, |(_, end)| *end)
    }

    pub fn acknowledge(&mut self, Range { mut start, mut end }: Range<Offset>) {
        if start >= end || end <= self.floor {
            return;
        }
        while let Some((&from, &to)) = self.ranges.range(..=end).next_back().filter(|(_, to)| **to >= start) {
            self.ranges.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        if start <= self.floor {
            self.floor = end;
        } else if self.ranges.len() < RANGES_MAX {
            self.ranges.insert(start, end);
        }
    }

    /// Returns the first offset from `from` on that is not acknowledged.
    pub fn next_unacknowledged(&self, from: Offset) -> Offset {
        let from = from.max(self.floor);
        self.ranges.range(..=from).next_back().map_or(from, |(_, end)| from.max(*end))
    }

    /// Returns the number of unacknowledged entries below `end`.
    pub fn backlog(&self, end: Offset) -> u64 {
        end.saturating_sub(self.floor + self.ranges.iter().map(|(start, end)| end - start).sum::<u64>())
    }

    pub fn to_save(&self) -> Self {
        Self { floor: self.floor, ranges: self.ranges.iter().take(RANGES_SAVED_MAX).map(|(a, b)| (*a, *b)).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn broker_cursor_yields_correct_backlog_after_acknowledgments_in_any_order(
            acks in proptest::collection::vec((0_u64..40, 0_u64..5), 0..30)
        ) {
            let (mut cursor, mut is_acknowledged) = (Cursor::at(0), [false; 50]);
            for (start, length) in acks {
                cursor.acknowledge(start..start + length);
                is_acknowledged[start as usize..][..length as usize].fill(true);
            }
            let cursor: Cursor = serde_json::from_str(&serde_json::to_string(&cursor.to_save()).unwrap()).unwrap();
            let next = |from: u64| (from..50).find(|offset| !is_acknowledged[*offset as usize]).unwrap();
            assert_eq!(cursor.floor(), next(0));
            (0..50).for_each(|from| assert_eq!(cursor.next_unacknowledged(from), next(from)));
            assert_eq!(cursor.backlog(50), is_acknowledged.iter().filter(|is| !**is).count() as u64);
        }
    }
}
