//! Turns growing counters into losses, and ends each once the center has had time to see it. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::kinds::{KINDS, Series};
use crate::samples::Samples;
use tidegate_fleet::problem::Problem;

/// Time online for which a loss stays a problem after it last grew. The default alert waits for five minutes.
const SHOWN_S: u64 = 3600;

/// Unbroken time online before a loss may end, because the alert starts its wait again after each outage.
const STEADY_S_MIN: u64 = 600;

/// Time offline from which the default alert may have missed a problem.
const OUTAGE_S_MIN: u64 = 300;

/// The current losses. A key is the counter, a space and the name, if any.
pub type OpenLosses = BTreeMap<String, Loss>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    count: u64,
    /// Time online since `count` last grew.
    pub shown_s: u64,
}

#[derive(Default)]
pub struct Tally {
    pub open: OpenLosses,
    /// Time since the start for which the center could see the gateway's problems.
    pub online_s: u64,
    /// The last value of each counter, with the keys of `open`.
    counted: BTreeMap<String, u64>,
    uptime_s: u64,
    was_online: bool,
    steady_s: u64,
    outage_s: u64,
}

impl Tally {
    pub fn resume(open: OpenLosses) -> Self {
        Self { open, ..Self::default() }
    }

    /// Lets the time since the last call pass. It counts as online only if the gateway was online at both ends.
    pub fn advance(&mut self, uptime_s: u64, is_online: bool) {
        let passed_s = uptime_s.saturating_sub(self.uptime_s);
        if is_online && self.was_online {
            self.outage_s = 0;
            self.steady_s += passed_s;
            self.online_s += passed_s;
            self.open.retain(|_, loss| {
                loss.shown_s = loss.shown_s.saturating_add(passed_s);
                loss.shown_s < SHOWN_S || self.steady_s < STEADY_S_MIN
            });
        } else {
            self.steady_s = 0;
            self.outage_s += passed_s;
        }
        self.uptime_s += passed_s;
        self.was_online = is_online;
    }

    /// Adds what the counters have gained since the last call.
    pub fn count(&mut self, samples: &Samples) {
        for kind in KINDS {
            let metric = format!("{}_total", kind.counter);
            let mut totals = BTreeMap::<&str, u64>::new();
            for (labels, value) in samples.of(&metric) {
                let label = labels.split('"').nth(1).unwrap_or_default();
                let name = match kind.series {
                    Series::ByName => label,
                    Series::Only(values) if !values.contains(&label) => continue,
                    _ => "",
                };
                *totals.entry(name).or_default() += value as u64;
            }
            let is_watched = !matches!(kind.series, Series::DuringOutage) || self.outage_s >= OUTAGE_S_MIN;
            for (name, total) in totals {
                let key = format!("{} {name}", kind.counter);
                let before = self.counted.insert(key.clone(), total).unwrap_or(0);
                if is_watched && total > before {
                    let loss = self.open.entry(key).or_default();
                    *loss = Loss { count: loss.count.saturating_add(total - before), shown_s: 0 };
                }
            }
        }
    }

    pub fn problems(&self) -> Vec<Problem> {
        let problem = |(key, loss): (&String, &Loss)| {
            let (counter, name) = key.split_once(' ')?;
            Some(KINDS.iter().find(|kind| kind.counter == counter)?.problem(name, loss.count))
        };
        self.open.iter().filter_map(problem).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::problem::ProblemCode;

    const WEEK_S: u64 = 7 * 86_400;

    fn counter(name: &str, label: &str, value: u64) -> Samples {
        Samples(format!("tidegate_{name}_total{{label=\"{label}\"}} {value}\n"))
    }

    #[test]
    fn loss_ends_only_after_an_hour_online() {
        let mut tally = Tally::default();
        for (uptime_s, is_online, problems) in [
            (0, true, 1),
            (WEEK_S, false, 1),
            (2 * WEEK_S, true, 1),
            (2 * WEEK_S + SHOWN_S - 1, true, 1),
            (2 * WEEK_S + SHOWN_S, true, 0),
        ] {
            tally.advance(uptime_s, is_online);
            tally.count(&counter("bridge_dropped", "old", 7));
            assert_eq!(tally.problems().len(), problems, "after {uptime_s} s");
        }
    }

    #[test]
    fn loss_outlasts_a_link_that_is_never_up_for_long() {
        let mut tally = Tally::default();
        tally.count(&counter("bridge_dropped", "old", 7));
        for minute in 0..1000 {
            tally.advance(minute * 60, minute % 5 > 0);
        }
        assert_eq!(tally.problems().len(), 1);
    }

    #[test]
    fn losses_add_up_across_a_restart() {
        let mut tally = Tally::default();
        tally.count(&counter("bridge_dropped", "old", 7));
        let mut tally = Tally::resume(tally.open);
        tally.count(&counter("bridge_dropped", "old", 2));
        assert!(tally.problems()[0].detail.starts_with("9 with QoS 0"));
    }

    #[test]
    fn expired_message_is_no_loss() {
        let mut tally = Tally::default();
        tally.count(&counter("mqtt_dropped", "expired", 1));
        assert!(tally.problems().is_empty());
        tally.count(&counter("mqtt_dropped", "slow", 1));
        assert_eq!(tally.problems()[0].code, ProblemCode::MqttDropping);
    }

    #[test]
    fn failed_polls_count_only_during_an_outage() {
        let mut tally = Tally::default();
        tally.count(&counter("modbus_incomplete_polls", "meter", 5));
        assert!(tally.problems().is_empty());
        tally.advance(OUTAGE_S_MIN, false);
        tally.count(&counter("modbus_incomplete_polls", "meter", 8));
        assert!(tally.problems()[0].detail.starts_with("3 lacked"));
    }
}
