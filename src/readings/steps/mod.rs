//! Sums up the readings of one series in *steps* of time. `[pure]`
//!
//! A value *holds* until the next one, until the device says that it has none, until it is overdue, or until the device
//! is dead or silent. Means are weighted by that time, so a device may send only changes.
//!
//! ```text
//! samples ─► summaries ─┬──────────────────────────┬─► steps
//!                       └─► past pace ─► deadlines ┘
//! activity ─────────────────────────────────┘
//! ```
//! A [`Summary`] describes only the time from its first sample to its last one. [`sum_up`] adds what holds between
//! summaries. A late sample therefore changes no summary but its own.

mod activity;
mod counter;
mod deadlines;
mod deaths;
mod past_pace;
mod sum;
mod summary;
#[cfg(test)]
mod tests;
mod units;

pub use self::activity::{Activity, TimeSpan};
pub(crate) use self::counter::increase_within;
pub use self::counter::{COMPARED_HOURS, summarize_counter, unclear_times_ms};
pub use self::deadlines::{Deadlines, device_silent_ms};
pub use self::deaths::Deaths;
pub use self::past_pace::{has_enough_hours, paces_at};
pub use self::sum::{Bounds, Step, StepNumbers, Steps, sum_up};
pub use self::summary::{Falls, Numbers, STATE_BYTES_MAX, STATES_MAX, Sample, StateChange, Summary, summarize};
pub use self::units::{MIXED_UNITS, UnitPeriod, UnitPeriods};
