//! Tests scenarios that random histories rarely produce, or whose intermediate steps matter.

use std::assert_matches;

use super::place_of;
use super::world::{DiskFault, Document, DocumentBehavior, World};
use crate::trial::{
    Action, Config, ConfigFailureReason, ConfigSource, Input, Machine, Outcome, Slot, SlotContents, Status,
    StoredDocument, TrialPolicy, TrialRecord,
};

const MINUTE: u64 = 60_000;

fn document(kind: DocumentBehavior, broker: u8) -> Option<Document> {
    Some(Document { kind, broker, variant: 1 })
}

fn good() -> Option<Document> {
    document(DocumentBehavior::Good, 0)
}

fn outcomes(world: &World) -> Vec<(u64, Outcome, Option<ConfigFailureReason>)> {
    let told = world.oracle.seen.values();
    told.map(|r| (place_of(r.number), r.outcome, r.failure.as_ref().map(|f| f.reason))).collect()
}

fn world() -> World {
    let mut world = World::new(TrialPolicy::default());
    world.run(1000);
    world
}

#[test]
fn gateway_cut_off_by_push_reconnects_within_120_seconds() {
    let mut world = world();
    world.offer(1, document(DocumentBehavior::NotConnected, 0));
    world.run(120_000);
    assert_eq!(outcomes(&world), [(1, Outcome::Reverted, Some(ConfigFailureReason::NotConnected))]);
    assert_eq!((world.machine.running(), world.machine.status()), (ConfigSource::Local, Status::Settled));
}

#[test]
fn good_document_is_committed_despite_hour_long_outage_during_trial() {
    let mut world = world();
    world.offer(1, good());
    world.link = false;
    world.run(60 * MINUTE);
    assert_eq!((outcomes(&world), world.machine.status() == Status::Settled), (vec![], false));
    world.link = true;
    world.run(5 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Committed, None)]);
}

#[test]
fn document_counts_as_on_trial_until_its_commit_is_on_disk() {
    let mut world = world();
    let (local, _) = world.machine.configs();
    world.offer(1, good());
    world.link = false;
    world.run(5000);
    (world.link, world.fault) = (true, DiskFault::Refuses);
    world.run(MINUTE);
    let pushed = world.machine.record().committed;
    assert_ne!(pushed, local, "the trial has not ended");
    assert_eq!(world.machine.configs(), (local, Some(pushed)));

    world.fault = DiskFault::None;
    world.run(5 * MINUTE);
    assert_eq!(world.machine.configs(), (pushed, None));
}

#[test]
fn bad_document_tried_offline_is_reverted_after_one_online_trial() {
    let mut world = World::new(TrialPolicy::default());
    world.link = false;
    world.offer(1, document(DocumentBehavior::NotConnected, 0));
    world.run(30 * MINUTE);
    world.link = true;
    world.run(30 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Reverted, Some(ConfigFailureReason::NotConnected))]);
}

#[test]
fn document_that_replaces_a_dead_broker_is_committed_after_network_outage() {
    let mut world = world();
    world.offer(1, document(DocumentBehavior::Good, 1));
    world.link = false;
    world.run(10 * MINUTE);
    (world.link, world.broker) = (true, 1);
    world.run(90 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Committed, None)]);
}

#[test]
fn document_is_reverted_after_link_fails_in_three_trials() {
    let mut world = world();
    world.offer(1, good());
    for _ in 0..3 {
        world.link = false;
        world.run(3 * MINUTE);
        assert_eq!(outcomes(&world), []);
        world.link = true;
        // Run until a probe of the committed configuration is acknowledged and the next trial starts.
        for _ in 0..100 {
            if world.machine.running() == ConfigSource::Local {
                world.connect();
                world.answer(0);
                world.act();
            }
        }
    }
    world.run(MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Reverted, Some(ConfigFailureReason::LinkUnsteady))]);
    // The same document is assigned again.
    world.offer(2, good());
    world.run(MINUTE);
    assert_eq!(outcomes(&world).last(), Some(&(2, Outcome::Committed, None)));
}

#[test]
fn crashing_document_is_reverted_after_three_starts() {
    let mut world = world();
    world.offer(1, document(DocumentBehavior::Crashes, 0));
    world.run(MINUTE);
    assert_eq!(world.oracle.crashes, 4, "once when it was applied, and by three starts");
    assert_eq!(outcomes(&world), [(1, Outcome::Reverted, Some(ConfigFailureReason::TooManyStarts))]);
    world.offer(1, document(DocumentBehavior::Crashes, 0));
    world.run(MINUTE);
    assert_eq!(world.oracle.crashes, 4, "the same assignment is not tried again");
}

#[test]
fn config_trial_does_not_time_out_while_process_is_suspended() {
    let mut world = world();
    world.offer(1, good());
    while world.machine.running() == ConfigSource::Local {
        world.act();
        world.answer(0);
    }
    world.now += 60 * MINUTE;
    world.run(10_000);
    assert_eq!(outcomes(&world), [(1, Outcome::Committed, None)]);
}

#[test]
fn document_pushed_to_unwritable_disk_is_reported_rejected_once_disk_recovers() {
    let mut world = world();
    world.fault = DiskFault::Refuses;
    world.offer(1, good());
    world.run(10 * MINUTE);
    assert_eq!((world.machine.running(), outcomes(&world)), (ConfigSource::Local, vec![]));
    world.fault = DiskFault::None;
    world.run(2 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Refused, Some(ConfigFailureReason::NotStored))]);
}

#[test]
fn assignment_back_to_local_configuration_is_committed_like_a_document() {
    let mut world = world();
    world.offer(1, good());
    world.run(MINUTE);
    world.offer(2, None);
    world.run(MINUTE);
    assert_eq!(outcomes(&world).last(), Some(&(2, Outcome::Committed, None)));
    assert_eq!((world.machine.running(), place_of(world.machine.record().committed.number)), (ConfigSource::Local, 2));
}

#[test]
fn newer_document_supersedes_inconclusive_trial() {
    let mut world = World::new(TrialPolicy::default());
    world.link = false;
    world.offer(1, good());
    world.run(5 * MINUTE);
    world.offer(2, Some(Document { variant: 2, ..good().unwrap() }));
    world.link = true;
    world.run(5 * MINUTE);
    let superseded = (1, Outcome::Superseded, Some(ConfigFailureReason::NotConnected));
    assert_eq!(outcomes(&world), [superseded, (2, Outcome::Committed, None)]);
}

#[test]
fn gateway_reports_trial_outcome_again_when_assignment_is_redelivered() {
    let mut world = world();
    world.offer(1, document(DocumentBehavior::NotConnected, 0));
    world.run(3 * MINUTE);
    let told = std::mem::take(&mut world.oracle.seen);
    world.crash();
    world.run(MINUTE);
    assert!(!told.is_empty() && world.oracle.seen == told);
}

#[test]
fn config_trial_commits_good_document_when_link_recovers_after_90_seconds() {
    let mut world = World::new(TrialPolicy::default());
    world.link = false;
    world.offer(1, good());
    world.run(90_000);
    world.link = true;
    world.run(5 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Committed, None)]);
}

#[test]
fn config_trial_commits_good_document_despite_slow_reconnect_after_power_cut() {
    let mut world = world();
    world.offer(1, good());
    while world.machine.running() == ConfigSource::Local {
        world.act();
        world.answer(0);
    }
    world.link = false;
    world.crash();
    world.run(95_000);
    world.link = true;
    world.run(5 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Committed, None)]);
}

#[test]
fn restart_does_not_extend_the_trial_deadline() {
    let mut world = world();
    world.offer(1, document(DocumentBehavior::NotConnected, 0));
    world.run(60_000);
    world.crash();
    let trials = |world: &World| world.machine.record().candidate.as_ref().map(|c| c.attempts);
    world.run(10_000);
    assert_eq!(trials(&world), Some(1));
    // The trial ends after 85 s in total. The restart makes it inconclusive, so another one starts.
    world.run(35_000);
    assert_eq!(trials(&world), Some(2));
}

#[test]
fn good_document_is_tried_again_if_a_late_link_left_its_health_check_no_time() {
    let mut world = World::new(TrialPolicy { health: true, ..TrialPolicy::default() });
    world.link = false;
    world.offer(1, good());
    world.run(world.policy.timeout_ms - 100);
    world.link = true;
    world.connect();
    while !matches!(world.actions.front(), Some(Action::CheckHealth { .. })) {
        world.act();
        world.answer(0);
    }
    // The check is still running when the time is up.
    world.actions.pop_front();
    world.run(MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Committed, None)]);
}

#[test]
fn config_trial_ignores_late_pulsar_receipt_from_previous_configuration() {
    let mut world = World::new(TrialPolicy::default());
    world.link = false;
    world.offer(1, document(DocumentBehavior::NotAcknowledged, 0));
    world.run(5 * MINUTE);
    world.link = true;
    world.connect();
    world.answer(0);
    world.act();
    let late = world.answers.pop().unwrap();
    assert_matches!(late, Input::ProbeAcknowledged { .. });
    world.link = false;
    for _ in 0..240 {
        if world.machine.running() == ConfigSource::Local {
            world.run(10_000);
        }
    }
    assert_ne!(world.machine.running(), ConfigSource::Local);
    world.link = true;
    world.run(1000);
    world.give(late);
    world.run(60 * MINUTE);
    assert_eq!(outcomes(&world), [(1, Outcome::Reverted, Some(ConfigFailureReason::NotAcknowledged))]);
}

#[test]
fn gateway_runs_local_configuration_until_committed_document_can_be_applied() {
    let digest = [5; 32];
    let source = ConfigSource::Slot { slot: Slot::A, digest };
    let record =
        TrialRecord { committed: Config { number: 3.into(), source }, settled: 3.into(), ..TrialRecord::default() };
    let found =
        SlotContents { record: Ok(Some(record)), slots: [Some(StoredDocument { number: 3.into(), digest }), None] };
    let (mut machine, actions) = Machine::start(TrialPolicy::default(), &found, 0);
    assert_eq!(actions, [Action::Apply { generation: 1, source }]);
    let in_use = || "port 1883 is in use".to_owned();
    let actions = machine.handle(0, Input::NotApplied { generation: 1, detail: in_use() });
    assert!(actions.contains(&Action::Apply { generation: 2, source: ConfigSource::Local }), "{actions:?}");
    let failure = machine.record().reports[0].failure.clone().unwrap();
    assert_eq!((failure.reason, failure.detail), (ConfigFailureReason::NotApplied, in_use()));

    let after_fallback = SlotContents { record: Ok(Some(machine.record().clone())), ..found };
    let (mut restarted, _) = Machine::start(TrialPolicy::default(), &after_fallback, 0);
    restarted.handle(0, Input::Applied { generation: 1 });
    assert_eq!(restarted.record().last.as_ref().unwrap().outcome, Outcome::Committed, "a restart has helped");

    machine.handle(0, Input::Applied { generation: 2 });
    let retry = machine.deadline().unwrap();
    let actions = machine.handle(retry, Input::Tick);
    assert!(actions.contains(&Action::Apply { generation: 3, source }), "{actions:?}");
    machine.handle(retry, Input::Applied { generation: 3 });
    assert_eq!(machine.running(), source);
    let outcomes: Vec<Outcome> = machine.record().reports.iter().map(|report| report.outcome).collect();
    assert_eq!(outcomes, [Outcome::Fallback, Outcome::Committed], "the fallback is not the last word");
}

fn committed_at_broker_1() -> World {
    let mut world = world();
    world.offer(1, good());
    world.run(MINUTE);
    world.broker = 1;
    world.offer(2, document(DocumentBehavior::Good, 1));
    world.run(90 * MINUTE);
    assert_eq!(outcomes(&world).last(), Some(&(2, Outcome::Committed, None)));
    world
}

#[test]
fn gateway_returns_to_previous_document_after_hour_of_unreachable_broker() {
    let mut world = committed_at_broker_1();
    world.broker = 0;
    world.run(30 * MINUTE);
    assert_eq!(place_of(world.machine.record().committed.number), 2, "it may come back");
    world.run(35 * MINUTE);
    let record = world.machine.record();
    assert_eq!((place_of(record.committed.number), world.machine.running()), (1, record.committed.source));
    assert_eq!(outcomes(&world).last(), Some(&(2, Outcome::Fallback, Some(ConfigFailureReason::LinkLost))));
    // Neither a restart nor the return of the broker address undoes the fallback.
    world.crash();
    world.broker = 1;
    world.run(30 * MINUTE);
    world.broker = 0;
    world.run(5 * MINUTE);
    assert_eq!(place_of(world.machine.record().committed.number), 1);
    // The document can be assigned again.
    (world.broker, world.link) = (1, true);
    world.run(65 * MINUTE);
    assert_eq!(place_of(world.machine.record().committed.number), 2, "what was taken back is looked at like any other");
}

#[test]
fn offline_gateway_tries_previous_configuration_at_growing_intervals() {
    let mut world = committed_at_broker_1();
    world.link = false;
    for _ in 0..5 {
        world.run(15 * MINUTE);
        world.crash();
    }
    assert_eq!(world.machine.record().fallback_attempts, 1, "an hour in all");
    world.run(7 * 24 * 60 * MINUTE);
    let looks = world.machine.record().fallback_attempts;
    assert!((8..=12).contains(&looks), "{looks} looks in a week: after 1, 2, 4, 8, 16 hours and then each day");
    // Even with infrequent probes, the broker in the local configuration is found.
    (world.link, world.broker) = (true, 0);
    world.run(25 * 60 * MINUTE);
    assert_eq!(place_of(world.machine.record().committed.number), 1);
    assert_eq!(world.machine.record().fallback_attempts, 0);
}

#[test]
fn assignment_received_from_previous_broker_after_fallback_is_committed() {
    let mut world = committed_at_broker_1();
    world.broker = 0;
    world.run(65 * MINUTE);
    world.offer(3, Some(Document { variant: 2, ..good().unwrap() }));
    world.run(MINUTE);
    assert_eq!(outcomes(&world).last(), Some(&(3, Outcome::Committed, None)));
}
