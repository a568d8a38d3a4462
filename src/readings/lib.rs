//! The one definition of a reading. Charts, exports and alerts all use it, so they cannot disagree. `[pure]`
//!
//! An *event* is what a device sent. A *reading* is one value in it, with its series, time and unit.
//!
//! 1. [`series`] turns an event into readings.
//! 2. [`steps`] sums up the readings of a series over time.
//! 3. [`summaries`] sums up those of a device in a window, for a gateway to send in their place.
//! 4. [`rules`] applies alert rules to them.
//! 5. [`windows`] computes the inputs of models from the recent ones.
//!
//! [`pace`] decides for steps and rules alike when a value is overdue.
//!
//! Architecture invariant: a reading depends only on its event and on the `[[series]]` tables, never on the time at
//! which somebody asks for it.

pub mod pace;
pub mod rules;
pub mod series;
pub mod steps;
pub mod summaries;
pub mod testing;
pub mod windows;
