//! Applies alert rules to readings. docs/reference/alerts.md has the behavior for users. `[pure]`
//!
//! A *condition* is one rule's finding about one series. It is *pending* until it has lasted for the rule's `for`.
//! From then on it is an [`Episode`], whose start and end are its two *transitions*. A rule that cannot judge a
//! series, because that has no value, raises a *warning*.
//!
//! Architecture invariants:
//! - The same events with the same arrivals give the same episodes with the same IDs, wherever the [`Evaluator`] was
//!   saved and restored in between.
//! - An episode is [resolved](EpisodeState::Resolved) only if its condition was seen to end, or if it is late.
//! - A late reading neither begins nor ends a live episode of its series.
//! - No device can use up the memory or the episodes of another. [`Limit`] says what was left out.

pub use self::episode::{CloseReason, EVENT_TYPE, Episode, EpisodeState, TimeCorrection, WordedEpisode};
pub use self::evaluator::{Arrival, Evaluator};
pub use self::limits::Limit;
pub use self::models::{ModelFlaw, ModelFlawKind, ScoringModel, UnusualSeries};
pub use self::observation::{
    Observation, ObservedSeries, ObservedValue, UNUSUAL_SERIES_MAX, quantity, rounded_quantity,
};
pub use self::precondition::{ParsePreconditionError, Precondition};
pub use self::rule::{Labels, RULES_MAX, Rule, RuleError, Severity, When, has_labels};
pub use self::rule_set::{GatewayFacts, RuleSet};
pub use self::silence::extend_silence;

mod episode;
mod evaluator;
mod gates;
mod late;
mod lateness;
mod life;
mod limits;
mod models;
mod observation;
mod omissions;
mod precondition;
mod rule;
mod rule_set;
mod sample;
mod saved;
mod silence;
mod step;
mod unjudged;
mod watched_series;

#[cfg(test)]
mod late_tests;
#[cfg(test)]
mod precondition_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod unjudged_tests;
