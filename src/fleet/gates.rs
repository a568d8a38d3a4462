//! Evaluates rollout gates: limits on what a gateway measures for a new model version. `[pure]`
//!
//! Measurements are per gateway and start when the version begins scoring there. The denominator of a share is never
//! less than [`Gates::events_min`]. One bad event among the first few therefore does not fail a gate, but the gate
//! fails as soon as later events could no longer make up for the bad ones.

use serde::{Deserialize, Serialize};

use crate::artifact::Mode;
use crate::plan::{ALL_PPM, Ppm};

/// Default number of events that a new model must score before its quality limits are checked.
///
/// With fewer, an error rate limit of 1 % is meaningless.
pub const EVENTS_MIN: u64 = 100;

/// Optional quality limits, such as error rate and latency, that a model must meet on a gateway during a rollout.
///
/// If none are set, a gateway succeeds as soon as it reports that it uses the version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Gates {
    /// Minimum number of scored events. Defaults to 100 if a share or latency limit is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events_min: Option<u64>,
    /// Maximum share of events for which scoring failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errors_share_max_ppm: Option<Ppm>,
    /// Maximum share of scored events with a score above the alarm threshold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarms_share_max_ppm: Option<Ppm>,
    /// Maximum share of events for which the model under test and the active model make different alarm decisions.
    ///
    /// Only events that both versions scored count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disagreed_share_max_ppm: Option<Ppm>,
    /// Upper limit on the model's mean scoring latency per event, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_mean_max_us: Option<u64>,
    /// Maximum growth of the gateway's undelivered backlog after the new model version starts, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog_growth_max_bytes: Option<u64>,
}

/// Counters that a gateway reports for one model version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Measurements {
    pub scored: u64,
    /// Number of events for which scoring failed.
    pub failed: u64,
    /// Number of scored events above the alarm threshold.
    pub alarms: u64,
    /// Number of events scored by both the active model version and the version being tested alongside it (the shadow).
    pub compared: u64,
    /// Number of events for which the model under test and the active model made different alarm decisions.
    pub disagreed: u64,
    /// Sum of the model's scoring latencies over all events, in microseconds.
    pub held_us: u64,
    /// Growth of the outbox backlog, in bytes.
    pub backlog_growth: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GateResult {
    /// The model version has not scored enough events yet to be checked against the quality limits.
    Pending,
    Passed,
    /// A limit was exceeded. Contains a human-readable explanation.
    Failed(String),
}

/// The reason why gates do not suit a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GatesError {
    #[error("gates apply only to model rollouts, not to configuration rollouts")]
    NotAModel,
    #[error("gates do not apply to a rollout that removes a model version")]
    ModelRemoved,
    #[error("the disagreement gate applies only to shadow versions; roll the version out as a shadow first")]
    NotAShadow,
}

impl Gates {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn shares(&self) -> impl Iterator<Item = Ppm> {
        [self.errors_share_max_ppm, self.alarms_share_max_ppm, self.disagreed_share_max_ppm].into_iter().flatten()
    }

    /// Checks that these quality limits suit the kind of rollout. For example, a configuration rollout (`mode` is
    /// `None`) cannot have any.
    pub fn check(&self, mode: Option<Mode>) -> Result<(), GatesError> {
        match mode {
            _ if self.is_empty() => Ok(()),
            None => Err(GatesError::NotAModel),
            Some(Mode::Off) => Err(GatesError::ModelRemoved),
            Some(Mode::Active) if self.disagreed_share_max_ppm.is_some() => Err(GatesError::NotAShadow),
            Some(_) => Ok(()),
        }
    }

    pub fn events_min(&self) -> u64 {
        let is_scored = self.shares().next().is_some() || self.held_mean_max_us.is_some();
        self.events_min.unwrap_or(if is_scored { EVENTS_MIN } else { 0 })
    }

    pub fn evaluate(&self, measured: &Measurements) -> GateResult {
        let min = self.events_min();
        let attempted = measured.scored.saturating_add(measured.failed);
        if let Some(max) = self.backlog_growth_max_bytes.filter(|max| measured.backlog_growth > *max) {
            return GateResult::Failed(format!(
                "backlog: grew by {} bytes, the gate is {}",
                thousands(measured.backlog_growth),
                thousands(max)
            ));
        }
        let shares = [
            ("errors", "events", measured.failed, attempted, self.errors_share_max_ppm),
            ("alarms", "events", measured.alarms, measured.scored, self.alarms_share_max_ppm),
            (
                "disagreement",
                "events scored by both",
                measured.disagreed,
                measured.compared,
                self.disagreed_share_max_ppm,
            ),
        ];
        for (gate, unit, count, all, max) in shares {
            let Some(max) = max else { continue };
            if u128::from(count) * u128::from(ALL_PPM) > u128::from(max) * u128::from(all.max(min)) {
                let share = percent(count, all);
                let max = percent(max.into(), ALL_PPM.into());
                return GateResult::Failed(format!(
                    "{gate}: {share} % of {} {unit}, the gate is {max} %",
                    thousands(all)
                ));
            }
        }
        if let Some(max) = self.held_mean_max_us
            && attempted > 0
            && attempted >= min
            && u128::from(measured.held_us) > u128::from(max) * u128::from(attempted)
        {
            return GateResult::Failed(format!(
                "latency: events waited {} µs on average over {} events, the gate is {} µs",
                thousands(measured.held_us / attempted),
                thousands(attempted),
                thousands(max)
            ));
        }
        let is_compared = self.disagreed_share_max_ppm.is_none() || measured.compared >= min;
        if measured.scored >= min && is_compared { GateResult::Passed } else { GateResult::Pending }
    }
}

/// Formats a ratio as a percentage with at most one decimal, or more if it would otherwise round to zero.
fn percent(count: u64, all: u64) -> String {
    let share = (count as f64 / all.max(1) as f64 * 1_000.0).round() / 10.0;
    if share == 0.0 && count > 0 { format!("{}", count as f64 / all.max(1) as f64 * 100.0) } else { format!("{share}") }
}

fn thousands(n: u64) -> String {
    let digits = n.to_string();
    let grouped = digits.as_bytes().rchunks(3).rev().map(|group| String::from_utf8_lossy(group).into_owned());
    grouped.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    fn counts() -> impl Strategy<Value = Measurements> {
        let n = || prop_oneof![4 => 0..400_u64, 1 => any::<u64>()];
        (n(), n(), n(), n(), n(), n(), n()).prop_map(
            |(scored, failed, alarms, compared, disagreed, held_us, growth)| {
                let (alarms, disagreed) = (alarms.min(scored), disagreed.min(compared));
                Measurements { scored, failed, alarms, compared, disagreed, held_us, backlog_growth: growth }
            },
        )
    }

    fn gates() -> impl Strategy<Value = Gates> {
        let share = || prop::option::of(0..=ALL_PPM);
        let n = || prop::option::of(0..400_u64);
        (n(), share(), share(), share(), n(), n()).prop_map(|(events, errors, alarms, disagreed, held, backlog)| {
            Gates {
                events_min: events,
                errors_share_max_ppm: errors,
                alarms_share_max_ppm: alarms,
                disagreed_share_max_ppm: disagreed,
                held_mean_max_us: held,
                backlog_growth_max_bytes: backlog,
            }
        })
    }

    /// Returns whether the limit can still be met if all remaining events up to `min` are good.
    fn can_be_kept(count: u64, all: u64, max: Option<Ppm>, min: u64) -> bool {
        let all = if all < min { min } else { all };
        max.is_none_or(|max| u128::from(count) * 1_000_000 <= u128::from(max) * u128::from(all))
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(4_000))]

        #[test]
        fn rollout_gate_passes_only_with_enough_events_and_measurements_within_limits(
            gates in gates(), m in counts(),
        ) {
            let (min, asked) = (gates.events_min(), m.scored.saturating_add(m.failed));
            let kept = can_be_kept(m.failed, asked, gates.errors_share_max_ppm, min)
                && can_be_kept(m.alarms, m.scored, gates.alarms_share_max_ppm, min)
                && can_be_kept(m.disagreed, m.compared, gates.disagreed_share_max_ppm, min)
                && gates.backlog_growth_max_bytes.is_none_or(|max| m.backlog_growth <= max)
                && gates.held_mean_max_us.is_none_or(|max| asked < min || asked == 0 || m.held_us.div_ceil(asked) <= max);
            let enough = m.scored >= min && (gates.disagreed_share_max_ppm.is_none() || m.compared >= min);
            let judged = gates.evaluate(&m);
            prop_assert_eq!(matches!(judged, GateResult::Failed(_)), !kept, "{:?}", judged);
            prop_assert_eq!(judged == GateResult::Passed, kept && enough);
            // The failure reason must fit in the log.
            if let GateResult::Failed(words) = judged {
                prop_assert!(words.len() <= 512 && words.contains("the gate is"));
            }
        }

        #[test]
        fn failed_rollout_gate_still_fails_when_measurements_get_worse(
            gates in gates(),
            m in counts(),
            more in 0..1_000_u64
        ) {
            let worse = [
                Measurements { alarms: m.alarms.saturating_add(more).min(m.scored), ..m },
                Measurements { disagreed: m.disagreed.saturating_add(more).min(m.compared), ..m },
                Measurements { held_us: m.held_us.saturating_add(more), ..m },
                Measurements { backlog_growth: m.backlog_growth.saturating_add(more), ..m },
            ];
            if matches!(gates.evaluate(&m), GateResult::Failed(_)) {
                for worse in worse {
                    prop_assert!(matches!(gates.evaluate(&worse), GateResult::Failed(_)), "{:?}", worse);
                }
            }
        }
    }

    #[test]
    fn gate_failure_names_the_metric_and_its_limit() {
        let gates = Gates { alarms_share_max_ppm: Some(50_000), ..Gates::default() };
        let measured = |scored, alarms| Measurements { scored, alarms, ..Measurements::default() };
        let words = "alarms: 12.4 % of 1,034 events, the gate is 5 %".to_owned();
        assert_eq!(gates.evaluate(&measured(1_034, 128)), GateResult::Failed(words));
        // Five of the first 100 events may be alarms. After a sixth, good events cannot compensate.
        assert_eq!(gates.evaluate(&measured(7, 5)), GateResult::Pending);
        assert_matches!(gates.evaluate(&measured(7, 6)), GateResult::Failed(_));
        assert_eq!(gates.evaluate(&measured(100, 5)), GateResult::Passed);
        let backlog = Gates { backlog_growth_max_bytes: Some(1 << 20), ..Gates::default() };
        assert_eq!(backlog.evaluate(&Measurements::default()), GateResult::Passed, "of what does not score as well");
        let grown = Measurements { backlog_growth: 1 << 21, ..Measurements::default() };
        let words = "backlog: grew by 2,097,152 bytes, the gate is 1,048,576".to_owned();
        assert_eq!(backlog.evaluate(&grown), GateResult::Failed(words));
        for (gates, mode, is_right) in [
            (backlog, Some(Mode::Active), true),
            (backlog, None, false),
            (backlog, Some(Mode::Off), false),
            (Gates::default(), None, true),
            (Gates { disagreed_share_max_ppm: Some(1), ..Gates::default() }, Some(Mode::Active), false),
            (Gates { disagreed_share_max_ppm: Some(1), ..Gates::default() }, Some(Mode::Shadow), true),
        ] {
            assert_eq!(gates.check(mode).is_ok(), is_right, "{gates:?} {mode:?}");
        }
    }
}
