//! Injects a kill, power loss or I/O error at every disk operation. A reader must see the complete new model or the old
//! one, and committed pieces must not be downloaded again.

use std::assert_matches;
use std::collections::{BTreeMap, HashSet};

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::simulated_disk::{InjectedFault, Planted};
use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// Downloads `pieces` missing pieces, committing after every `commit_every`.
    Fetch {
        version: u64,
        pieces: usize,
        commit_every: usize,
        activate: bool,
    },
    Activate(u64),
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Goes,
    Killed,
    PowerCut,
}

/// A step, its injected fault, and how it ends.
type Happening = (Step, (Option<(u64, InjectedFault)>, Ending));

fn step() -> impl Strategy<Value = Step> {
    let version = || 1_u64..=4;
    prop_oneof![
        6 => (version(), prop_oneof![Just(99_usize), 0_usize..6], 1_usize..4, any::<bool>()).prop_map(
            |(version, pieces, commit_every, activate)| Step::Fetch { version, pieces, commit_every, activate }
        ),
        1 => version().prop_map(Step::Activate),
        1 => Just(Step::Rollback),
    ]
}

fn fault() -> impl Strategy<Value = (Option<(u64, InjectedFault)>, Ending)> {
    let fault = prop_oneof![Just(InjectedFault::Stop), Just(InjectedFault::Refuse)];
    let ending = prop_oneof![Just(Ending::Goes), Just(Ending::Killed), Just(Ending::PowerCut)];
    (prop::option::of((0_u64..40, fault)), ending)
}

struct World<'f> {
    sim: Sim,
    store: ModelStore<Sim>,
    family: &'f [Published],
    /// The active version according to the last successful activation or rollback.
    used: Option<u64>,
    /// Versions that may be active because the outcome of a switch is unknown.
    maybe: Vec<u64>,
    /// Completely assembled versions.
    whole: BTreeSet<u64>,
    /// Committed chunks of each partial version.
    committed: BTreeMap<u64, HashSet<Hash>>,
    luck: u64,
}

impl World<'_> {
    fn luck(&mut self) -> u64 {
        xorshift(&mut self.luck)
    }

    /// Checks the file as seen by an external program that knows nothing about the store.
    fn check_reader(&self) {
        let seen = self.sim.look(&Path::new(DIR).join("anomaly/current/model"));
        let may = |version: &u64| seen.as_ref().is_ok_and(|seen| *seen == self.family[*version as usize - 1].file);
        match (&seen, self.used) {
            (Err(_), used) => assert_eq!(used, None, "a model was in use, and none is: {seen:?}"),
            (Ok(_), used) => {
                assert!(used.iter().chain(&self.maybe).any(may), "neither {used:?} nor {:?}, or not whole", self.maybe)
            }
        }
    }

    fn run(&mut self, step: &Step) -> Result<(), StoreError> {
        match step {
            Step::Fetch { version, pieces, commit_every, activate } => {
                let Some(proven) = self.fetch(*version, *pieces, *commit_every)? else { return Ok(()) };
                if *activate { self.activate(&proven) } else { Ok(()) }
            }
            Step::Activate(version) => match self.store.verify(&name(), *version, &trust()) {
                Ok(proven) => self.activate(&proven),
                Err(StoreError::Missing { .. }) => Ok(()),
                Err(e) => Err(e),
            },
            Step::Rollback => {
                let Some(back) = self.store.model_dir(&name())?.active().previous else { return Ok(()) };
                self.maybe.push(back);
                assert_eq!(self.store.rollback(&name(), &trust())?, back);
                (self.used, self.maybe) = (Some(back), Vec::new());
                Ok(())
            }
        }
    }

    fn activate(&mut self, proven: &VerifiedVersion) -> Result<(), StoreError> {
        self.maybe.push(proven.version());
        self.store.activate(proven)?;
        (self.used, self.maybe) = (Some(proven.version()), Vec::new());
        Ok(())
    }

    fn fetch(
        &mut self,
        version: u64,
        pieces: usize,
        commit_every: usize,
    ) -> Result<Option<VerifiedVersion>, StoreError> {
        let begun = begin(&mut self.store, &self.family[version as usize - 1], &all(self.family));
        self.forget_if_a_sync_was_refused(version);
        let Some(mut assembling) = begun? else { return self.store.verify(&name(), version, &trust()).map(Some) };
        assert!(!self.whole.contains(&version), "a whole version is begun again");
        let committed = self.committed.entry(version).or_default().clone();
        let mut places = lacking(&assembling);
        for (pack, place) in &places {
            let piece = piece(self.family, *pack, *place);
            assert!(
                piece.chunks().any(|(hash, _)| !committed.contains(&hash)),
                "all of place {place} of pack {pack} was committed, and is to be fetched again"
            );
        }
        let mut written = HashSet::new();
        let mut count = 0;
        while !places.is_empty() && count < pieces {
            let (pack, place) = places.swap_remove(self.luck() as usize % places.len());
            let piece = piece(self.family, pack, place);
            let at = |e| StoreError::Io { path: PathBuf::new(), source: e };
            assert!(assembling.write(&piece).map_err(at)? > 0, "a piece without anything that is lacking");
            written.extend(piece.chunks().map(|(hash, _)| hash));
            count += 1;
            if count % commit_every == 0 {
                let done = assembling.commit().map_err(at);
                self.forget_if_a_sync_was_refused(version);
                done?;
                self.committed.entry(version).or_default().extend(written.drain());
            }
        }
        if !assembling.is_complete() {
            assert_matches!(self.store.finish(assembling), Err(StoreError::Incomplete { .. }));
            return Ok(None);
        }
        let finished = self.store.finish(assembling);
        self.forget_if_a_sync_was_refused(version);
        let proven = finished?;
        self.whole.insert(version);
        Ok(Some(proven))
    }

    fn forget_if_a_sync_was_refused(&mut self, version: u64) {
        if self.sim.has_refused_a_sync() {
            self.committed.remove(&version);
        }
    }

    /// Simulates a restart after a kill or a power loss.
    fn restart(&mut self, power_cut: bool) {
        let mut luck = self.luck();
        self.sim.start(power_cut, &mut || xorshift(&mut luck));
        self.check_reader();
        self.store = ModelStore::start(self.sim.clone(), Path::new(DIR), ROOMY, None).unwrap().0;
        self.check_reader();
        self.used = self.store.model_dir(&name()).unwrap().active().current;
        self.maybe.clear();
        self.check_reader();
    }

    fn check_versions(&mut self) {
        let shelf = self.store.model_dir(&name()).unwrap();
        assert!(self.whole.iter().all(|version| shelf.versions.contains_key(version)), "{:?}", self.whole);
        for version in shelf.versions.keys() {
            let file = self.sim.look(&shelf.version_dir(*version).join("model")).unwrap();
            assert!(file == self.family[*version as usize - 1].file, "version {version} is not what was published");
        }
    }
}

pub fn xorshift(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state >> 11
}

/// Runs a history and checks the invariants after each step.
fn history(family: usize, steps: &[Happening], luck: u64, planted: Planted) {
    let family = family_of(family);
    let sim = Sim::new();
    let store = sim_store(&sim, ROOMY);
    sim.plant(planted);
    let (whole, committed) = (BTreeSet::new(), BTreeMap::new());
    let mut world = World { sim, store, family, used: None, maybe: Vec::new(), whole, committed, luck };
    for (step, (fault, ending)) in steps {
        if let Some((changes, fault)) = fault {
            world.sim.fail(*changes, *fault);
        }
        let result = world.run(step);
        let met = fault.is_some() && world.sim.has_failed();
        assert!(result.is_ok() || met, "{step:?} without a fault: {}", result.unwrap_err());
        world.check_reader();
        match (fault, ending) {
            (Some((_, InjectedFault::Stop)), Ending::Goes | Ending::Killed) if met => world.restart(false),
            (_, Ending::Goes) => world.sim.start(false, &mut || 0),
            (_, Ending::Killed) => world.restart(false),
            (_, Ending::PowerCut) => world.restart(true),
        }
        world.check_versions();
    }
    // Every version can still be downloaded and activated.
    for version in 1..=4 {
        let (proven, _) = fetch(&mut world.store, family, version).unwrap();
        world.activate(&proven).unwrap();
        world.check_reader();
    }
    world.restart(true);
    assert_eq!(world.used, Some(4));
    world.check_versions();
    assert_eq!(world.store.rollback(&name(), &trust()).unwrap(), 3);
}

fn histories() -> impl Strategy<Value = (usize, Vec<Happening>, u64)> {
    (0_usize..16, prop::collection::vec((step(), fault()), 1..7), 1_u64..)
}

proptest! {
    #![proptest_config(tidegate_common::cases!(150))]

    #[test]
    fn model_store_survives_power_cuts_without_refetching_committed_chunks(
        (family, steps, luck) in histories(),
    ) {
        history(family, &steps, luck, Planted::Nothing);
    }
}

/// The histories must detect each disabled disk operation, or they prove nothing.
#[test]
fn model_store_simulation_detects_each_injected_bug() {
    for planted in [Planted::NoSync, Planted::NoDirSync, Planted::NoForget] {
        let config =
            ProptestConfig { cases: 300, max_shrink_iters: 0, failure_persistence: None, ..ProptestConfig::default() };
        let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
        let found = runner.run(&histories(), |(family, steps, luck)| {
            history(family, &steps, luck, planted);
            Ok(())
        });
        assert!(found.is_err(), "{planted:?} was not found");
    }
}
