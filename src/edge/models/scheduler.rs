//! Chooses which assigned model version to work on next, so that a slow or unavailable one does not block the
//! others. `[pure]`
//!
//! A trial or revert in progress always runs first and alone. Downloads run round-robin, and each has its own earliest
//! retry time.

use std::collections::BTreeMap;

use super::desired::{DesiredModels, DesiredVersion, Step};
use super::store::Version;
use tidegate_fleet::artifact::Mode;

/// Chooses which model version to download or activate next, in round-robin order, and tracks retry delays.
#[derive(Clone, Debug, Default)]
pub struct ModelScheduler {
    versions: BTreeMap<Version, VersionSchedule>,
    starts: u64,
}

#[derive(Clone, Debug, Default)]
struct VersionSchedule {
    /// Number of consecutive download attempts that failed because the model data in Pulsar was missing or damaged.
    failed: u32,
    not_before_ms: u64,
    /// Round-robin counter at this model version's last attempt, or 0 if there was none. The lowest value goes next.
    last_start: u64,
    /// Human-readable reason for the current retry delay.
    delay_reason: Option<String>,
}

impl ModelScheduler {
    /// Returns the next model version to download or activate. Versions that need a download are skipped if there is no
    /// connection to Pulsar (`has_link`).
    pub fn next<'d>(&self, desired: &'d DesiredModels, now_ms: u64, has_link: bool) -> Option<&'d DesiredVersion> {
        let needs_link = |wanted: &DesiredVersion| wanted.step == Step::Fetch && wanted.assigned.mode != Mode::Off;
        let may = |wanted: &&DesiredVersion| self.not_before_ms(wanted) <= now_ms && (has_link || !needs_link(wanted));
        if let Some(deciding) = desired.undecided() {
            return Some(deciding).filter(may);
        }
        let waiting = desired.versions().iter().filter(|wanted| wanted.step == Step::Fetch).filter(may);
        waiting.min_by_key(|wanted| self.schedule(wanted).map_or(0, |turn| turn.last_start))
    }

    /// Returns the next time after `now_ms` at which a delayed version becomes ready.
    pub fn due_ms(&self, desired: &DesiredModels, now_ms: u64) -> Option<u64> {
        let deciding = desired.undecided().into_iter();
        let waiting = desired.versions().iter().filter(|wanted| wanted.step == Step::Fetch);
        let times = deciding.chain(waiting).map(|wanted| self.not_before_ms(wanted));
        times.filter(|at_ms| *at_ms > now_ms).min()
    }

    /// Returns `true` if another model version is waiting to be downloaded.
    ///
    /// The current download should then pause periodically, so that the other can make progress.
    pub fn has_other_ready(&self, desired: &DesiredModels, version: &Version, now_ms: u64) -> bool {
        let is_other = |wanted: &&DesiredVersion| wanted.version() != *version && wanted.step == Step::Fetch;
        desired.versions().iter().filter(is_other).any(|wanted| self.not_before_ms(wanted) <= now_ms)
    }

    /// Records that work on `version` has started, and forgets versions that are no longer assigned.
    pub fn start(&mut self, desired: &DesiredModels, version: &Version) {
        self.versions.retain(|version, _| desired.versions().iter().any(|wanted| wanted.version() == *version));
        self.starts += 1;
        self.versions.entry(version.clone()).or_default().last_start = self.starts;
    }

    /// Records that a download failed because the model data in Pulsar was missing or damaged, and returns the number
    /// of consecutive failures.
    pub fn failed(&mut self, version: &Version) -> u32 {
        let schedule = self.versions.entry(version.clone()).or_default();
        schedule.failed = schedule.failed.saturating_add(1);
        schedule.failed
    }

    /// Delays the next attempt until `not_before_ms`, for the reason `why`.
    pub fn delay(&mut self, version: &Version, not_before_ms: u64, why: String) {
        let schedule = self.versions.entry(version.clone()).or_default();
        schedule.not_before_ms = not_before_ms;
        schedule.delay_reason = Some(why);
    }

    /// Resets the failure count and retry delay of a model version after a deployment step has finished.
    pub fn finish(&mut self, version: &Version) {
        self.versions.remove(version);
    }

    /// Cancels all retry delays. Called when the cloud sends a new list of models to deploy.
    pub fn clear_delays(&mut self) {
        self.versions.values_mut().for_each(|turn| turn.not_before_ms = 0);
    }

    /// Returns why a model deployment is waiting to be retried. If several are waiting, returns the reason for the
    /// first.
    pub fn delay_reason(&self, desired: &DesiredModels, now_ms: u64) -> Option<&str> {
        let waiting = desired.versions().iter().filter(|wanted| self.not_before_ms(wanted) > now_ms);
        let first = waiting.filter_map(|wanted| self.schedule(wanted)).next();
        first.and_then(|turn| turn.delay_reason.as_deref())
    }

    fn schedule(&self, version: &DesiredVersion) -> Option<&VersionSchedule> {
        self.versions.get(&version.version())
    }

    fn not_before_ms(&self, version: &DesiredVersion) -> u64 {
        self.schedule(version).map_or(0, |turn| turn.not_before_ms)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_fleet::artifact::{ModelAssignment, Sha256Digest};
    use tidegate_fleet::manifest::ModelName;
    use tidegate_fleet::report::ModelOutcome;

    /// Backoff after a failed attempt, as in the update loop.
    const WAIT_MS: u64 = 10_000;
    /// Time slice after which a running download yields.
    const SLICE_MS: u64 = 60_000;

    fn models(count: usize, modes: &[u8]) -> Vec<ModelAssignment> {
        let of = |n: usize| ModelAssignment {
            name: ModelName::parse(&format!("m{n}")).unwrap(),
            version: 1,
            digest: Sha256Digest::of(b""),
            mode: [Mode::Active, Mode::Shadow, Mode::Off][usize::from(modes[n % modes.len()] % 3)],
        };
        (0..count).map(of).collect()
    }

    /// Performs one step of `wanted`, which has `takes_ms` of download time left. Returns the step's duration.
    fn step(
        desired: &mut DesiredModels,
        turns: &mut ModelScheduler,
        wanted: &DesiredVersion,
        takes_ms: &mut u64,
        now_ms: u64,
    ) -> u64 {
        let version = wanted.version();
        turns.start(desired, &version);
        match (&wanted.step, wanted.assigned.mode) {
            (Step::Fetch, Mode::Active | Mode::Shadow) => {
                let slice = if turns.has_other_ready(desired, &version, now_ms) { SLICE_MS } else { u64::MAX };
                let took = (*takes_ms).min(slice);
                *takes_ms -= took;
                if *takes_ms > 0 {
                    return took; // yielded
                }
                match wanted.assigned.mode {
                    Mode::Active => desired.fetched(wanted),
                    _ => desired.done(wanted),
                }
                turns.finish(&version);
                took
            }
            _ => {
                desired.done(wanted);
                turns.finish(&version);
                1
            }
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        /// Unavailable models are retried repeatedly. Every other model is delayed only by those attempts, and finishes
        /// within two slices of each model before it.
        #[test]
        fn unavailable_or_slow_model_does_not_block_other_downloads(
            modes in prop::collection::vec(0_u8..3, 1..6),
            takes_ms in prop::collection::vec(1_u64..200_000, 6),
            never in prop::collection::btree_set(0_usize..6, 0..3),
            try_ms in 1_u64..5_000,
        ) {
            let all = models(6, &modes);
            let mut desired = DesiredModels::default();
            desired.assign(1.into(), &all, |_| false);
            let (mut turns, mut left, mut now_ms, mut tries) = (ModelScheduler::default(), takes_ms.clone(), 0, vec![0_u32; 6]);
            let can = |n: usize| all[n].mode == Mode::Off || !never.contains(&n);
            let is_done = |desired: &DesiredModels, n: usize| {
                desired.versions().iter().any(|wanted| wanted.assigned == all[n] && wanted.step == Step::Done)
            };
            let mut done_at = [None; 6];
            for _ in 0..10_000 {
                let Some(wanted) = turns.next(&desired, now_ms, true).cloned() else {
                    let Some(due_ms) = turns.due_ms(&desired, now_ms) else { break };
                    prop_assert!(due_ms > now_ms && turns.delay_reason(&desired, now_ms) == Some("no pack"));
                    if (0..6).all(|n| !can(n) || is_done(&desired, n)) && tries.iter().sum::<u32>() > 50 {
                        break;
                    }
                    now_ms = due_ms;
                    continue;
                };
                let n = all.iter().position(|model| *model == wanted.assigned).unwrap();
                if can(n) {
                    now_ms += step(&mut desired, &mut turns, &wanted, &mut left[n], now_ms);
                } else {
                    let version = wanted.version();
                    turns.start(&desired, &version);
                    tries[n] += 1;
                    now_ms += try_ms;
                    prop_assert_eq!(turns.failed(&version), tries[n]);
                    turns.delay(&version, now_ms + WAIT_MS, "no pack".to_owned());
                }
                for (n, done_at) in done_at.iter_mut().enumerate() {
                    if done_at.is_none() && is_done(&desired, n) {
                        *done_at = Some(now_ms);
                    }
                }
            }
            // Between two turns of a model, every other model gets at most one slice or one attempt.
            for n in (0..6).filter(|n| can(*n)) {
                let (turns_of, others) = (takes_ms[n] / SLICE_MS + 2, 6);
                let most = takes_ms[n] + turns_of * others * (SLICE_MS + try_ms) + others * 10;
                prop_assert!(done_at[n].is_some_and(|at| at <= most), "{n} was done at {:?}, not by {most}", done_at[n]);
            }
            for n in (0..6).filter(|n| !can(*n)) {
                prop_assert!(tries[n] > 0 && !is_done(&desired, n));
                // Retries respect the backoff.
                prop_assert!(u64::from(tries[n] - 1) * (WAIT_MS + try_ms) <= now_ms);
            }
            prop_assert!(desired.reports().all(|told| told.outcome != ModelOutcome::Refused));
        }
    }

    #[test]
    fn model_scheduler_finishes_a_trial_before_starting_another_download() {
        let mut desired = DesiredModels::default();
        desired.assign(1.into(), &models(2, &[0, 2]), |_| false);
        let mut turns = ModelScheduler::default();
        assert_eq!(
            turns.next(&desired, 0, false).map(|wanted| wanted.assigned.mode),
            Some(Mode::Off),
            "without a link"
        );
        let first = turns.next(&desired, 0, true).unwrap().clone();
        desired.fetched(&first);
        let trial = turns.next(&desired, 0, true).unwrap().clone();
        assert_eq!((&trial.assigned, &trial.step), (&first.assigned, &Step::Trial));
        turns.delay(&trial.version(), 10, "the disk".to_owned());
        assert!(turns.next(&desired, 9, true).is_none() && turns.due_ms(&desired, 9) == Some(10));
        assert_eq!(turns.next(&desired, 10, true), Some(&trial));
        turns.clear_delays();
        assert_eq!((turns.next(&desired, 0, true), turns.delay_reason(&desired, 0)), (Some(&trial), None));
    }
}
