//! Describes the events that a follower has skipped because of damage, so that it can read exactly those later.
//!
//! A gap names rows, and not bytes, because the healed file may be merged before the follower looks again.

use std::ops::RangeInclusive;

use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use super::day::Day;
use super::loss::Loss;
use super::row::Row;
use super::row_range::RowRange;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The damaged file, by its name in the lane.
    pub file: String,
    /// Describes the events for the operator.
    pub text: String,
    pub rows: UnreadRows,
}

/// Some rows of one folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnreadRows {
    pub day: Day,
    pub logs: RangeInclusiveSet<u64>,
    /// The logs whose first frames were read before their conversion, each with the number of those.
    pub read_frames: Vec<(u64, u64)>,
    pub range: RowRange,
}

impl UnreadRows {
    pub fn contains(&self, day: Day, row: &Row<'_>) -> bool {
        let id = row.stored_in();
        day == self.day
            && self.logs.contains(&id.log)
            && !self.read_frames.iter().any(|(log, frames)| *log == id.log && id.frame < *frames)
            && self.range.contains(row)
    }

    pub fn within(&self, logs: &RangeInclusive<u64>) -> Self {
        let logs = self.logs.intersection(&RangeInclusiveSet::from_iter([logs.clone()])).collect();
        Self { logs, ..self.clone() }
    }

    /// Returns the rows that `loss` can have taken, which is of the same folder.
    pub fn gap_of(&self, loss: &Loss) -> Option<Gap> {
        let rows = Self { range: self.range.intersection(&loss.rows)?, ..self.within(&loss.file.logs) };
        (!rows.logs.is_empty()).then(|| Gap { file: loss.file.name_in_lane(), text: loss.to_string(), rows })
    }
}
