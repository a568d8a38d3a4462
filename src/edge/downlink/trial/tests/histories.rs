//! Tests trials with random histories and with a crash at every step of each history.

use proptest::prelude::*;
use strum::VariantArray as _;

use super::world::{DiskFault, Document, DocumentBehavior, World, document_of};
use super::{nth, place_of};
use crate::trial::{ConfigFailureReason, ConfigSource, Input, Millis, Outcome, Status, TrialPolicy, TrialRecord};
use tidegate_common::testing::properties::{count, count_case};

const HOUR: Millis = 3_600_000;

#[derive(Clone, Debug)]
enum Step {
    /// Offers a document (`None`: local configuration only) with a number from -2 to 3 relative to the newest.
    Offer(i8, Option<Document>),
    Reject(i8),
    Act(u8),
    Answer(u8),
    Run(Millis),
    /// Time passes without any action being performed.
    Stall(Millis),
    Link(bool),
    Broker(u8),
    Disk(DiskFault),
    /// Drops a pending response.
    Lose(u8),
    Crash,
}

fn document() -> impl Strategy<Value = Document> {
    let kind = prop_oneof![2 => Just(DocumentBehavior::Good), 3 => prop::sample::select(DocumentBehavior::VARIANTS)];
    (kind, prop_oneof![4 => Just(0u8), 1 => Just(1u8)], 0..3u8).prop_map(|(kind, broker, variant)| Document {
        kind,
        broker,
        variant,
    })
}

fn offer() -> impl Strategy<Value = Step> {
    (-2..4i8, prop::option::weighted(0.9, document())).prop_map(|(n, d)| Step::Offer(n, d))
}

/// Generates durations on the relevant scales: instants, fractions of the confirmation timeout, and hours.
fn time() -> impl Strategy<Value = Millis> {
    prop_oneof![0..1_000u64, 1_000..20_000u64, 20_000..150_000u64, 100_000..2 * HOUR]
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let fault =
        prop_oneof![2 => Just(DiskFault::None), 1 => Just(DiskFault::Refuses), 1 => Just(DiskFault::WritesAndRefuses)];
    let step = prop_oneof![
        6 => offer(),
        1 => (-2..4i8).prop_map(Step::Reject),
        6 => (1..4u8).prop_map(Step::Act),
        6 => any::<u8>().prop_map(Step::Answer),
        6 => time().prop_map(Step::Run),
        1 => time().prop_map(Step::Stall),
        3 => any::<bool>().prop_map(Step::Link),
        1 => (0..2u8).prop_map(Step::Broker),
        1 => fault.prop_map(Step::Disk),
        1 => any::<u8>().prop_map(Step::Lose),
        3 => Just(Step::Crash),
    ];
    prop::collection::vec(step, 1..40)
}

/// Generates steps whose only faults are link outages and restarts; the broker never moves.
fn plain_steps() -> impl Strategy<Value = Vec<Step>> {
    let offer = offer().prop_map(|step| match step {
        Step::Offer(n, Some(document)) => Step::Offer(n, Some(Document { broker: 0, ..document })),
        other => other,
    });
    let step = prop_oneof![
        4 => offer,
        8 => time().prop_map(Step::Run),
        4 => any::<bool>().prop_map(Step::Link),
        1 => Just(Step::Crash),
    ];
    prop::collection::vec(step, 1..30)
}

fn play(world: &mut World, step: &Step) {
    let number = |world: &World, n: i8| world.newest_offer.saturating_add_signed(n.into()).max(1);
    match *step {
        Step::Offer(n, document) => world.offer(number(world, n), document),
        Step::Reject(n) => {
            let number = number(world, n);
            world.newest_offer = world.newest_offer.max(number);
            world.reject(number);
        }
        Step::Act(n) => (0..n).for_each(|_| world.act()),
        Step::Answer(n) => {
            world.connect();
            world.answer(n.into());
        }
        Step::Run(ms) => world.run(ms),
        Step::Stall(ms) => {
            world.now += ms;
            world.give(Input::Tick);
        }
        Step::Link(up) => {
            world.link = up;
            if !up {
                world.oracle.link_went_down();
            }
        }
        Step::Broker(n) => world.broker = n,
        Step::Disk(fault) => world.fault = fault,
        Step::Lose(n) => {
            if !world.answers.is_empty() {
                let lost = usize::from(n) % world.answers.len();
                // Only acknowledgments can be lost; disk results and local observations always arrive.
                if matches!(world.answers[lost], Input::ProbeAcknowledged { .. } | Input::ReportAcknowledged { .. }) {
                    world.answers.remove(lost);
                }
            }
        }
        Step::Crash => world.crash(),
    }
}

/// Clears all faults, leaves the broker in place, and checks the final state.
fn ends_well(world: &mut World) {
    (world.link, world.fault) = (true, DiskFault::None);
    // Long enough for two fallback probes, even at maximum backoff.
    world.run(60 * HOUR);
    let record = world.machine.record().clone();
    let decided = |r: &TrialRecord| (r.committed, r.settled, r.candidate.is_some(), r.reports.clone());
    assert_eq!(decided(&world.disk.record()), decided(&record), "what is decided is on disk");
    let committed = record.committed.source;
    assert!(world.disk.holds(&committed), "the committed one is there");
    assert_eq!(document_of(&committed).kind, DocumentBehavior::Good);
    assert!(
        world.reachable(&committed) || !world.reachable(&ConfigSource::Local),
        "{committed:?} is kept, and the own file would reach Pulsar"
    );
    if let Some(candidate) = &record.candidate {
        // Neither configuration reaches Pulsar, so they alternate.
        assert!(!world.reachable(&committed), "{candidate:?} waits although the committed one is connected");
        let place = candidate.config.source;
        let works = document_of(&place).kind == DocumentBehavior::Good && world.reachable(&place);
        assert!(!works, "a good document is not tried");
        assert_ne!(world.machine.status(), Status::Settled);
        return;
    }
    assert_eq!(world.machine.status(), Status::Settled);
    assert_eq!(world.machine.running(), committed);
    if world.reachable(&committed) {
        assert!(record.reports.is_empty(), "all reports are acknowledged");
        world.oracle.all_was_told(record.reports_dropped);
    }
    assert_eq!(place_of(record.settled), world.newest_offer, "the newest assignment is decided");
}

fn policy() -> TrialPolicy {
    TrialPolicy { health: true, ..TrialPolicy::default() }
}

fn run_all(steps: &[Step], just: bool, crash_at: Option<(usize, bool)>) -> World {
    count_case();
    let mut world = World::new(policy());
    (world.oracle.is_just, world.crash_at) = (just, crash_at);
    steps.iter().for_each(|step| play(&mut world, step));
    ends_well(&mut world);
    world
}

const CASES: u32 = 500;

#[test]
fn config_trials_end_with_working_configuration_after_random_faults() {
    count("trial, whatever happens", CASES, whatever_happens);
}

#[test]
fn good_document_is_not_reverted_for_earlier_link_outage() {
    count("trial, links fail", CASES, links_fail);
}

#[test]
fn config_trial_recovers_from_crash_at_every_step() {
    count("trial, every crash", CASES / 10, every_crash);
}

#[test]
fn faultless_trials_commit_good_documents_and_revert_bad_ones() {
    count("trial, in calm", CASES / 10, in_calm);
}

#[test]
fn gateway_with_damaged_config_trial_files_keeps_running_and_reports_any_fallback() {
    count("trial, damage", CASES / 10, damage);
}

proptest! {
    #![proptest_config(tidegate_common::cases!(CASES))]

    fn whatever_happens(steps in steps()) {
        run_all(&steps, false, None);
    }

    fn links_fail(steps in plain_steps()) {
        run_all(&steps, true, None);
    }
}

proptest! {
    // Each history is replayed with a crash before and after every durable step, so a tenth of the cases is enough.
    #![proptest_config(tidegate_common::cases!(CASES / 10))]

    fn every_crash(steps in prop::collection::vec(prop_oneof![
        3 => offer(), 4 => time().prop_map(Step::Run), 1 => any::<bool>().prop_map(Step::Link),
        1 => Just(Step::Crash), 2 => any::<u8>().prop_map(Step::Answer), 2 => (1..4u8).prop_map(Step::Act),
    ], 1..16)) {
        let without = run_all(&steps, false, None);
        for step in 0..without.durable_steps {
            for after in [false, true] {
                run_all(&steps, false, Some((step, after)));
            }
        }
    }

}

proptest! {
    #![proptest_config(tidegate_common::cases!(CASES / 10))]

    /// Baseline: documents arrive one at a time, with no link or disk faults.
    fn in_calm(documents in prop::collection::vec(document(), 1..8)) {
        count_case();
        let mut world = World::new(policy());
        let mut committed = ConfigSource::Local.digest();
        for (number, document) in (1..).zip(documents) {
            world.run(1_000);
            world.offer(number, Some(document));
            world.run(10 * 60_000);
            let reached = document.broker == 0;
            let expected = match document.kind {
                _ if committed == Some(document.digest()) => None,
                DocumentBehavior::NotApplied | DocumentBehavior::Hangs => Some(ConfigFailureReason::NotApplied),
                DocumentBehavior::Crashes => Some(ConfigFailureReason::TooManyStarts),
                DocumentBehavior::NotConnected => Some(ConfigFailureReason::NotConnected),
                _ if !reached => Some(ConfigFailureReason::NotConnected),
                DocumentBehavior::NotAcknowledged => Some(ConfigFailureReason::NotAcknowledged),
                DocumentBehavior::Unhealthy => Some(ConfigFailureReason::Unhealthy),
                DocumentBehavior::Good => None,
            };
            if expected.is_none() {
                committed = Some(document.digest());
            }
            let report = world.oracle.seen.values().find(|r| r.number == nth(number)).expect("a report");
            prop_assert_eq!(report.failure.as_ref().map(|f| f.reason), expected, "{:?}", report);
            let outcome = if expected.is_some() { Outcome::Reverted } else { Outcome::Committed };
            prop_assert_eq!(report.outcome, outcome);
            prop_assert_eq!(world.machine.record().committed.source.digest(), committed);
            prop_assert_eq!(world.machine.running().digest(), committed);
        }
    }

    /// Corrupts or deletes the record or a slot, which is worse than a power loss can cause.
    fn damage(
        steps in steps(), what in 0..4usize, at in any::<prop::sample::Index>(), then in steps(),
    ) {
        count_case();
        let mut world = World::new(policy());
        steps.iter().for_each(|step| play(&mut world, step));
        let disk = &mut world.disk;
        match (what, &mut disk.record) {
            (0, record) => *record = None,
            (1, Some(record)) => *at.get_mut(record) ^= 0x10,
            (n, _) => disk.slots[n % 2] = None,
        }
        let lost = match disk.found().record {
            Ok(Some(record)) => !disk.holds(&record.committed.source),
            Ok(None) => disk.slots != [None, None],
            Err(_) => true,
        };
        world.oracle.damaged();
        world.crash();
        if lost {
            prop_assert_eq!(world.machine.record().committed.source, ConfigSource::Local);
        }
        then.iter().for_each(|step| play(&mut world, step));
        ends_well(&mut world);
        let record = world.machine.record();
        let told = world.oracle.seen.values().chain(&record.reports).any(|r| r.outcome == Outcome::Fallback);
        prop_assert!(told || !lost || record.reports_dropped > 0);
    }
}
