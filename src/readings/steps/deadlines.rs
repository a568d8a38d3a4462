//! Decides for how long each value of a series holds. `[pure]`
//!
//! A value with a pace holds until it is overdue. Any value is interrupted while its device is silent, and ends if that
//! silence follows a pause of the series' `silent_after`.

use std::collections::BTreeMap;
use std::ops::Range;

use super::activity::Activity;
use crate::pace::{OVERDUE_AFTER_MS_MAX, OVERDUE_AFTER_MS_MIN};
use crate::series::Definition;

/// The times at which the values of one series stop holding, in Unix milliseconds.
#[derive(Clone, Debug)]
pub struct Deadlines {
    /// When the values with a pace are overdue, by the times of their readings.
    overdue_ms: BTreeMap<i64, i64>,
    /// In order.
    silences: Vec<Silence>,
    silent_after_ms: i64,
}

#[derive(Clone, Debug)]
struct Silence {
    /// From the device's last reading to its next one.
    pause_ms: Range<i64>,
    from_ms: i64,
}

impl Deadlines {
    /// Returns the deadlines of a series for which no pace counts.
    pub fn without_pace(activity: &Activity, definition: &Definition<'_>) -> Self {
        Self::new(activity, definition, BTreeMap::new(), &BTreeMap::new())
    }

    /// `overdue_ms` has deadlines by the times of the series' readings, and `silent_ms` the results of
    /// [`device_silent_ms`] by the starts of the device's pauses. Other pauses take the series' `silent_after`.
    pub fn new(
        activity: &Activity,
        definition: &Definition<'_>,
        overdue_ms: BTreeMap<i64, i64>,
        silent_ms: &BTreeMap<i64, i64>,
    ) -> Self {
        let silent_after_ms = definition.silent_after_ms;
        let mut silences = Vec::new();
        for pause_ms in activity.pauses_ms() {
            let learned_ms = silent_ms.get(&pause_ms.start).copied();
            let from_ms = learned_ms.unwrap_or(pause_ms.start.saturating_add(silent_after_ms));
            if from_ms < pause_ms.end {
                silences.push(Silence { pause_ms, from_ms });
            }
        }
        Self { overdue_ms, silences, silent_after_ms }
    }

    /// Returns the times before `until_ms` in which the value of the reading at `reading_ms` holds, in order.
    pub fn held_ms(&self, reading_ms: i64, until_ms: i64) -> impl Iterator<Item = Range<i64>> {
        let until_ms = self.overdue_ms.get(&reading_ms).map_or(until_ms, |overdue_ms| until_ms.min(*overdue_ms));
        let first = self.silences.partition_point(|silence| silence.pause_ms.start < reading_ms);
        let mut silences = self.silences[first..].iter();
        let mut resumed_ms = Some(reading_ms);
        std::iter::from_fn(move || {
            let from_ms = resumed_ms.take().filter(|from_ms| *from_ms < until_ms)?;
            let Some(Silence { pause_ms, from_ms: silent_ms }) = silences.next() else {
                return Some(from_ms..until_ms.min(from_ms.saturating_add(self.silent_after_ms)));
            };
            if pause_ms.end <= pause_ms.start.saturating_add(self.silent_after_ms) {
                resumed_ms = Some(pause_ms.end);
            }
            Some(from_ms..until_ms.min(*silent_ms))
        })
    }
}

/// Returns when a device is silent if it sends nothing after `last_ms`. `overdue_ms` has the deadlines of its series
/// with a pace.
///
/// A series that was already overdue at `last_ms` is gone, and says nothing about the device. A rare series extends the
/// time beyond [`OVERDUE_AFTER_MS_MAX`] only as far as the most frequent one allows.
pub fn device_silent_ms(last_ms: i64, overdue_ms: &[i64]) -> i64 {
    let default_ms = last_ms.saturating_add(OVERDUE_AFTER_MS_MAX);
    let pending_ms = overdue_ms.iter().copied().filter(|overdue_ms| *overdue_ms > last_ms);
    match pending_ms.clone().min().zip(pending_ms.max()) {
        Some((earliest_ms, latest_ms)) => {
            latest_ms.min(earliest_ms.max(default_ms)).max(last_ms + OVERDUE_AFTER_MS_MIN)
        }
        None => default_ms,
    }
}
