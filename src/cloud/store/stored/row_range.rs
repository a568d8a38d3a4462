//! Names some rows by their place in the order of all rows, which no merge changes. `[pure]`

use serde::{Deserialize, Serialize};

use super::row::{Column, Row};

/// The rows between two others. An end that is not set is open.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRange {
    pub after: Option<RowKey>,
    pub before: Option<RowKey>,
}

/// The cells of a row that [`super::row::compare`] uses, in the same order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowKey {
    gateway: Option<String>,
    device: Option<String>,
    time_and_frame: Vec<Option<i64>>,
    run: Option<String>,
    seq: Option<i64>,
    position: Vec<Option<u64>>,
}

impl RowRange {
    /// Returns the rows of a device, and all later ones.
    pub fn from_device(gateway: Option<String>, device: Option<String>) -> Self {
        Self { after: Some(RowKey { gateway, device, ..RowKey::default() }), before: None }
    }

    pub fn contains(&self, row: &Row<'_>) -> bool {
        self.after.as_ref().is_none_or(|after| RowKey::of(row) > *after)
            && self.before.as_ref().is_none_or(|before| RowKey::of(row) < *before)
    }

    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let after = self.after.as_ref().max(other.after.as_ref());
        let before = self.before.iter().chain(&other.before).min();
        let is_empty = after.zip(before).is_some_and(|(after, before)| after >= before);
        (!is_empty).then(|| Self { after: after.cloned(), before: before.cloned() })
    }
}

impl RowKey {
    pub fn of(row: &Row<'_>) -> Self {
        let text = |column| row.text(column).map(str::to_owned);
        let numbers = [Column::Time, Column::TimeNanos, Column::Log, Column::Frame].map(|column| row.number(column));
        let position = row.text(Column::Position).unwrap_or_default();
        Self {
            gateway: text(Column::Gateway),
            device: text(Column::Device),
            time_and_frame: numbers.to_vec(),
            run: text(Column::Run),
            seq: row.number(Column::Seq),
            position: position.split(':').map(|number| number.parse().ok()).collect(),
        }
    }
}
