//! Scoring statistics for the active and shadow versions of a model, as reported to the cloud. `[pure]`

use super::failure::ScoreError;
use super::worker::Outcome;
use tidegate_fleet::report::{ModelScores, VersionScores};

#[derive(Clone, Copy, Debug)]
pub struct ScoreRecord {
    pub version: u64,
    pub outcome: Outcome,
    /// Time that the event waited for the score, in microseconds.
    pub latency_us: u64,
}

/// Scoring statistics for a model's active and shadow versions. The totals of each are reset when that version is
/// replaced.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScoreStats(ModelScores);

impl ScoreStats {
    /// Records the results for one event. `above` is the alarm threshold.
    pub fn count(&mut self, active: Option<ScoreRecord>, shadow: Option<ScoreRecord>, above: Option<f32>) {
        let before = self.pair();
        let scores = &mut self.0;
        let above_threshold =
            [(&mut scores.active, active), (&mut scores.shadow, shadow)].map(|(run, ran)| record(run, ran, above));
        if self.pair() != before {
            self.0.compared = 0;
            self.0.disagreed = 0;
        }
        if let [Some(active), Some(shadow)] = above_threshold {
            self.0.compared += 1;
            self.0.disagreed += u64::from(active != shadow);
        }
    }

    /// Returns the scoring statistics for the given active and shadow model versions. They are all zero for a version
    /// that has not scored any events.
    pub fn of(&self, active: Option<u64>, shadow: Option<u64>) -> ModelScores {
        let run = |run: Option<VersionScores>, version: Option<u64>| {
            let new = VersionScores { version: version?, ..VersionScores::default() };
            Some(run.filter(|run| run.version == new.version).unwrap_or(new))
        };
        let is_pair = self.pair() == (active, shadow);
        let (compared, disagreed) = if is_pair { (self.0.compared, self.0.disagreed) } else { (0, 0) };
        ModelScores { active: run(self.0.active, active), shadow: run(self.0.shadow, shadow), compared, disagreed }
    }

    fn pair(&self) -> (Option<u64>, Option<u64>) {
        let version = |run: Option<VersionScores>| run.map(|run| run.version);
        (version(self.0.active), version(self.0.shadow))
    }
}

fn record(run: &mut Option<VersionScores>, result: Option<ScoreRecord>, above: Option<f32>) -> Option<bool> {
    let ScoreRecord { version, outcome, latency_us } = result?;
    let new = VersionScores { version, ..VersionScores::default() };
    let run = run.get_or_insert(new);
    if run.version != version {
        *run = new;
    }
    let is_above = match outcome {
        Ok(score) => {
            let is_above = above.is_some_and(|above| score > above);
            run.scored += 1;
            run.alarms += u64::from(is_above);
            Some(is_above)
        }
        // These failures are caused by the event or by a missing model, so they do not count against the version.
        Err(ScoreError::Features(_) | ScoreError::NoModel | ScoreError::EventFull) => return None,
        Err(
            ScoreError::Model | ScoreError::NotFinite | ScoreError::Late | ScoreError::Busy | ScoreError::CircuitOpen,
        ) => {
            run.failed += 1;
            None
        }
    };
    run.held_us = run.held_us.saturating_add(latency_us);
    run.held_us_max = run.held_us_max.max(latency_us);
    is_above
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type Both = (Option<ScoreRecord>, Option<ScoreRecord>);

    fn ran() -> impl Strategy<Value = Option<ScoreRecord>> {
        let outcome = prop_oneof![
            6 => (0..4_u8).prop_map(|score| Ok(f32::from(score))),
            1 => Just(Err(ScoreError::Late)),
            1 => Just(Err(ScoreError::EventFull)),
        ];
        let version = prop_oneof![9 => Just(7_u64), 1 => Just(8_u64)];
        let ran = (version, outcome, 0..1_000_u64);
        prop::option::weighted(
            0.9,
            ran.prop_map(|(version, outcome, latency_us)| ScoreRecord { version, outcome, latency_us }),
        )
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(300))]

        /// The running counts match a recount of all events since each version became active.
        #[test]
        fn score_statistics_count_from_activation_of_each_version(
            events in prop::collection::vec((ran(), ran()), 0..60),
        ) {
            let mut runs = ScoreStats::default();
            events.iter().for_each(|(active, shadow)| runs.count(*active, *shadow, Some(1.0)));
            let since = |ran: fn(&Both) -> Option<ScoreRecord>| {
                let version = events.iter().rev().find_map(ran)?.version;
                let is_other = |event: &_| ran(event).is_some_and(|ran| ran.version != version);
                Some((version, events.iter().rposition(is_other).map_or(0, |at| at + 1)))
            };
            let active = since(|e| e.0);
            let shadow = since(|e| e.1);
            let scores = runs.of(active.map(|a| a.0), shadow.map(|s| s.0));
            let of = |all: &[Option<ScoreRecord>], test: fn(&Outcome) -> bool| {
                all.iter().flatten().filter(|ran| test(&ran.outcome)).count() as u64
            };
            for (run, since, side) in [(scores.active, active, 0), (scores.shadow, shadow, 1)] {
                let Some((version, since)) = since else { prop_assert_eq!(run, None); continue };
                let all: Vec<_> = events[since..].iter().map(|e| if side == 0 { e.0 } else { e.1 }).collect();
                let run = run.unwrap();
                prop_assert_eq!((run.version, run.scored), (version, of(&all, |o| o.is_ok())));
                prop_assert_eq!(run.alarms, of(&all, |o| o.is_ok_and(|score| score > 1.0)));
                prop_assert_eq!(run.failed, of(&all, |o| matches!(o, Err(ScoreError::Late))));
                prop_assert!(run.held_us_max <= run.held_us);
            }
            if let (Some((_, a)), Some((_, s))) = (active, shadow) {
                let score = |record: &Option<ScoreRecord>| record.as_ref()?.outcome.ok();
                let both = events[a.max(s)..].iter().filter_map(|(a, s)| Some((score(a)?, score(s)?)));
                let both: Vec<_> = both.collect();
                let disagreed = both.iter().filter(|(a, s)| (*a > 1.0) != (*s > 1.0)).count() as u64;
                prop_assert_eq!((scores.compared, scores.disagreed), (both.len() as u64, disagreed));
            }
            let unused = VersionScores { version: 99, ..VersionScores::default() };
            prop_assert_eq!(runs.of(None, Some(99)).shadow, Some(unused));
        }
    }
}
