//! Tests how the rollout controller turns gateway reports into log events.

use super::*;
use crate::state::artifact;
use crate::state::reports::LogContext;
use crate::state::rollout::{
    Audience, GatewayName, GatewayVerdict, RolloutId, RolloutPlan, TargetDigest, Verdict, VerdictModel, Wave,
};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment, TrustStore};
use tidegate_fleet::report::{self, MODELS_NOT_STORED, ModelOutcome, Outcome, RunningConfig};

/// The state of a gateway that runs only its local configuration.
const OWN: RunningConfig = RunningConfig { epoch: 0, number: 0, sha256: None };

struct TestLeader {
    state: ControlState,
    memory: ControllerMemory,
}

impl TestLeader {
    fn new() -> Self {
        let mut leader = Self { state: ControlState::new(TrustStore::default()), memory: ControllerMemory::default() };
        leader.decide(EventKind::Claimed);
        leader
    }

    fn event(&mut self, at_ms: UnixMs, by: Author, what: EventKind) {
        let event = Event { at_ms, by, what, based_on: None };
        self.state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
    }

    fn decide(&mut self, what: EventKind) {
        self.event(0, Author::Controller { term: 1, name: "cloud-a".into() }, what);
    }

    fn request(&mut self, at_ms: UnixMs, what: EventKind) {
        self.event(at_ms, Author::Operator { name: "ada".into() }, what);
    }

    /// Creates a rollout for all gateways and starts it at `at_ms` with `gateways`.
    fn roll_out(&mut self, at_ms: UnixMs, gateways: &[&str]) {
        self.bring(at_ms, gateways, Some(TargetDigest([1; 32])), None);
    }

    /// Creates and starts a rollout of the given document or model.
    fn bring(
        &mut self,
        at_ms: UnixMs,
        gateways: &[&str],
        target: Option<TargetDigest>,
        model: Option<ModelAssignment>,
    ) {
        let waves = vec![Wave { share_ppm: 1_000_000, soak_ms: 0, approval: false }];
        let rollout = RolloutId::from("r");
        let created = EventKind::Created {
            rollout: rollout.clone(),
            revision: target.into(),
            model,
            plan: RolloutPlan { waves, ..RolloutPlan::default() },
            reason: String::new(),
            audience: Audience { all: true, groups: Vec::new() },
            rollback: false,
        };
        self.request(at_ms, created);
        let gateways = gateways.iter().map(|gateway| GatewayName::from(*gateway)).collect();
        self.request(at_ms, EventKind::Enrolled { rollout: rollout.clone(), gateways });
        self.request(at_ms, EventKind::Started { rollout });
    }

    /// Applies a report from a gateway that runs `committed`.
    fn hear(&mut self, gateway: &str, heard_ms: u64, committed: RunningConfig, what: report::ReportBody) {
        let assigned = self.state.rollouts.assignment(&GatewayName::from(gateway)).map(|assigned| assigned.number);
        let report = report::GatewayReport {
            gateway: gateway.to_owned(),
            incarnation: "0".into(),
            process: String::new(),
            at_ms: None,
            software: "1".into(),
            committed,
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what,
        };
        self.state.fleet.apply(report, heard_ms, LogContext { assigned, index: self.state.rollouts.index() }).unwrap();
    }

    fn due(&mut self) -> Vec<EventKind> {
        self.memory
            .reports
            .process(&mut self.state, REJECTION_TIMEOUT, self.memory.last_caught_up_at.is_some(), |_| true)
    }
}

fn present() -> report::ReportBody {
    report::ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: Vec::new(), health: None }
}

#[test]
fn rollout_waits_longer_for_recently_seen_gateway_than_for_long_offline_one() {
    let mut leader = TestLeader::new();
    let begun_ms = 100_000_000;
    for (gateway, heard_ms) in [("away", 1_000), ("hung", begun_ms - 30_000), ("cut", begun_ms + 500)] {
        leader.hear(gateway, heard_ms, OWN, present());
    }
    leader.hear("stopped", begun_ms - 30_000, OWN, report::ReportBody::Leaving);
    leader.roll_out(begun_ms, &["away", "hung", "cut", "stopped", "never"]);
    let absent = |later_ms: u64, known_ms: u64| {
        let now_ms = begun_ms + later_ms;
        let due = absent(
            &leader.state,
            &AbsenceThresholds { now_ms, absent_after_ms: 900_000, present_ms: 180_000, known_ms },
        );
        let gateways = due.into_iter().flat_map(|what| match what {
            EventKind::Absent { gateways, .. } => gateways,
            other => panic!("{other:?}"),
        });
        let mut gateways: Vec<String> = gateways.map(String::from).collect();
        gateways.sort();
        gateways
    };
    assert_eq!(absent(1_000, 0), ["away", "never"]);
    assert_eq!(absent(86_400_000, 0), ["away", "never", "stopped"]);
    // Reports from that time have expired, so it is unknown whether the gateway was online.
    assert_eq!(absent(86_400_000, begun_ms + 1), ["away", "stopped"]);
}

#[test]
fn replacement_gateway_joins_the_rollouts_of_its_removed_predecessor() {
    let mut leader = TestLeader::new();
    leader.roll_out(1, &["press-1"]);
    let press = GatewayName::from("press-7");
    let joins = EventKind::Enrolled { rollout: RolloutId::from("r"), gateways: vec![press.clone()] };
    for heard_ms in [10, 20] {
        leader.hear("press-7", heard_ms, OWN, present());
        assert_eq!(leader.due(), std::slice::from_ref(&joins));
        leader.hear("press-7", heard_ms + 1, OWN, present());
        assert_eq!(leader.due(), [], "it is tried once");
        leader.decide(joins.clone());
        leader.request(heard_ms, EventKind::Departed { gateways: vec![press.clone()] });
    }
}

/// Assigns `document` to press-7, which reports `verdict`.
fn assigned(leader: &mut TestLeader, document: TargetDigest, verdict: Verdict) -> u64 {
    let gateway = GatewayName::from("press-7");
    leader.request(1, EventKind::Assigned { gateways: vec![gateway.clone()], target: Some(document).into() });
    let number = leader.state.rollouts.assignment(&gateway).unwrap().number;
    let report = GatewayVerdict { gateway, number, model: None, verdict, code: String::new(), reason: String::new() };
    leader.decide(EventKind::Reported { reports: vec![report] });
    number
}

/// Returns a report that the document of assignment `number` is no longer on the gateway's disk.
fn damaged(number: u64) -> report::ReportBody {
    decided(3, number, Outcome::Fallback, "slot-damaged")
}

/// Returns a decision report with sequence number `seq`.
fn decided(seq: u64, number: u64, outcome: Outcome, reason: &str) -> report::ReportBody {
    report::ReportBody::Decided { seq, epoch: 0, number, outcome, reason: reason.to_owned(), detail: String::new() }
}

#[test]
fn gateway_that_loses_last_good_document_is_reassigned_it_once() {
    let mut leader = TestLeader::new();
    leader.memory.last_caught_up_at = Some(Instant::now());
    let good = TargetDigest([1; 32]);
    let bad = TargetDigest([2; 32]);
    let number = assigned(&mut leader, good, Verdict::Success);
    assigned(&mut leader, bad, Verdict::Failure);
    leader.hear("press-7", 1, RunningConfig { epoch: 0, number, sha256: Some(artifact(good)) }, present());
    assert_eq!(leader.due(), []);
    // The gateway's disk is unreadable. It reports that for the first assignment and runs its local configuration.
    leader.hear("press-7", 2, OWN, damaged(number));
    let again = EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(good).into() };
    assert_eq!(leader.due(), std::slice::from_ref(&again));
    leader.decide(again);
    leader.hear("press-7", 3, OWN, present());
    assert_eq!(leader.due(), [], "it is on its way");
    let number = leader.state.rollouts.assignment(&GatewayName::from("press-7")).unwrap().number;
    let reason = "unhealthy".to_owned();
    let detail = String::new();
    let failed = report::ReportBody::Decided { seq: 4, epoch: 0, number, outcome: Outcome::Reverted, reason, detail };
    leader.hear("press-7", 4, OWN, failed);
    leader.due().into_iter().for_each(|reported| leader.decide(reported));
    leader.hear("press-7", 5, OWN, present());
    assert_eq!(leader.due(), [], "once");
}

#[test]
fn gateway_that_lost_newest_document_is_not_assigned_an_older_one() {
    let mut leader = TestLeader::new();
    leader.memory.last_caught_up_at = Some(Instant::now());
    assigned(&mut leader, TargetDigest([1; 32]), Verdict::Success);
    let number = assigned(&mut leader, TargetDigest([2; 32]), Verdict::Success);
    leader.hear("press-7", 2, OWN, damaged(number));
    leader.due().into_iter().for_each(|reported| leader.decide(reported));
    leader.hear("press-7", 3, OWN, present());
    assert_eq!(leader.due(), []);
}

#[test]
fn only_a_later_report_ends_a_temporary_fallback() {
    let press = GatewayName::from("press-7");
    let previous = TargetDigest([1; 32]);
    let newest = TargetDigest([2; 32]);
    for (reason, seq, outcome, standing) in [
        ("slot-damaged", 4, Outcome::Committed, newest),
        ("not-applied", 4, Outcome::Committed, newest),
        ("not-applied", 2, Outcome::Fallback, newest),
        ("link-lost", 4, Outcome::Fallback, previous),
    ] {
        let mut leader = TestLeader::new();
        assigned(&mut leader, previous, Verdict::Success);
        let number = assigned(&mut leader, newest, Verdict::Success);
        leader.hear("press-7", 1, OWN, decided(3, number, Outcome::Fallback, reason));
        leader.due().into_iter().for_each(|reported| leader.decide(reported));
        let runs = RunningConfig { epoch: 0, number, sha256: Some(artifact(newest)) };
        leader.hear("press-7", 2, runs, decided(seq, number, Outcome::Committed, ""));
        let reported = leader.state.fleet.get(&press).unwrap();
        assert_eq!((reported.decided.as_ref().unwrap().outcome, reported.lost), (outcome, None), "{reason} {seq}");
        assert_eq!(leader.state.rollouts.standing_stack(&press).digest(), Some(standing), "{reason} {seq}");
    }
}

#[test]
fn wiped_gateway_gets_last_good_document_when_newest_fails_again() {
    for has_new_disk in [false, true] {
        let mut leader = TestLeader::new();
        leader.memory.last_caught_up_at = Some(Instant::now());
        let good = TargetDigest([1; 32]);
        let bad = TargetDigest([2; 32]);
        let number = assigned(&mut leader, good, Verdict::Success);
        let runs = RunningConfig { epoch: 0, number, sha256: Some(artifact(good)) };
        let number = assigned(&mut leader, bad, Verdict::Failure);
        leader.hear("press-7", 1, runs, decided(2, number, Outcome::Reverted, "unhealthy"));
        if !has_new_disk {
            leader.hear("press-7", 2, OWN, decided(1, number, Outcome::Fallback, "record-damaged"));
        }
        leader.hear("press-7", 3, OWN, present());
        assert_eq!(leader.due(), [], "it tries the newest");
        let seq = if has_new_disk { 1 } else { 2 };
        leader.hear("press-7", 4, OWN, decided(seq, number, Outcome::Reverted, "unhealthy"));
        let again = EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(good).into() };
        assert_eq!(leader.due(), std::slice::from_ref(&again));
        leader.decide(again);
        let number = leader.state.rollouts.assignment(&GatewayName::from("press-7")).unwrap().number;
        leader.hear("press-7", 5, OWN, decided(3, number, Outcome::Reverted, "unhealthy"));
        leader.due().into_iter().for_each(|reported| leader.decide(reported));
        leader.hear("press-7", 6, OWN, present());
        assert_eq!(leader.due(), [], "once");
    }
}

#[test]
fn replacement_keeps_trying_its_newest_document_and_has_a_problem_meanwhile() {
    const PAUSE_MS: u64 = 15 * 60_000;
    let mut leader = TestLeader::new();
    leader.memory.last_caught_up_at = Some(Instant::now());
    let press = GatewayName::from("press-7");
    let newest = TargetDigest([2; 32]);
    assigned(&mut leader, TargetDigest([1; 32]), Verdict::Success);
    let mut number = assigned(&mut leader, newest, Verdict::Success);
    let has_problem =
        |leader: &TestLeader| leader.state.fleet.get(&press).unwrap().failure_without_document().is_some();
    let mut now_ms = 1;
    for (seq, outcome) in [(1, Outcome::Reverted), (2, Outcome::Refused), (3, Outcome::Reverted)] {
        leader.hear("press-7", now_ms, OWN, decided(seq, number, outcome, "unhealthy"));
        leader.due().into_iter().for_each(|reported| leader.decide(reported));
        leader.hear("press-7", now_ms + PAUSE_MS - 1, OWN, present());
        assert_eq!(leader.due(), []);
        now_ms += PAUSE_MS;
        leader.hear("press-7", now_ms, OWN, present());
        let again = EventKind::Assigned { gateways: vec![press.clone()], target: Some(newest).into() };
        assert_eq!(leader.due(), std::slice::from_ref(&again));
        leader.decide(again);
        leader.hear("press-7", now_ms, OWN, present());
        assert_eq!((leader.due(), has_problem(&leader)), (vec![], true));
        number = leader.state.rollouts.assignment(&press).unwrap().number;
    }
    let runs = RunningConfig { epoch: 0, number, sha256: Some(artifact(newest)) };
    leader.hear("press-7", now_ms, runs, decided(4, number, Outcome::Committed, ""));
    leader.due().into_iter().for_each(|reported| leader.decide(reported));
    leader.hear("press-7", now_ms + PAUSE_MS, runs, present());
    assert_eq!((leader.due(), has_problem(&leader)), (vec![], false));
    assert_eq!(leader.state.rollouts.standing_stack(&press).digest(), Some(newest));
}

#[test]
fn gateway_back_on_local_configuration_is_not_reassigned_superseded_documents() {
    let away = |leader: &mut TestLeader, document| {
        leader.request(
            1,
            EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(document).into() },
        );
    };
    let first = TargetDigest([1; 32]);
    let second = TargetDigest([2; 32]);
    let third = TargetDigest([3; 32]);
    let mut leader = TestLeader::new();
    leader.memory.last_caught_up_at = Some(Instant::now());
    away(&mut leader, first);
    assigned(&mut leader, second, Verdict::Failure);
    leader.hear("press-7", 1, OWN, present());
    assert_eq!(leader.due(), [], "the first was replaced before it came");
    let number = assigned(&mut leader, first, Verdict::Success);
    away(&mut leader, second);
    assigned(&mut leader, third, Verdict::Failure);
    leader.hear("press-7", 2, OWN, damaged(number));
    let again = EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(first).into() };
    assert_eq!(leader.due(), [again], "it ran the first, and never the second");
    // The gateway lost its link with the newest document and reverted it. The report of that eventually expires.
    let mut leader = TestLeader::new();
    leader.memory.last_caught_up_at = Some(Instant::now());
    assigned(&mut leader, first, Verdict::Success);
    let number = assigned(&mut leader, second, Verdict::Success);
    let gateway = GatewayName::from("press-7");
    let reason = "link-lost".to_owned();
    let left = GatewayVerdict { gateway, number, model: None, verdict: Verdict::Failure, code: reason.clone(), reason };
    leader.decide(EventKind::Reported { reports: vec![left] });
    leader.hear("press-7", 3, OWN, present());
    assert_eq!(leader.due(), []);
}

#[test]
fn model_storage_failure_fails_only_the_affected_model() {
    let mut leader = TestLeader::new();
    let press = GatewayName::from("press-7");
    let name = |name: &str| ModelName::parse(name).unwrap();
    let model = |of: &str| {
        let digest = artifact(TargetDigest([1; 32]));
        ModelAssignment { name: name(of), version: 1, digest, mode: Mode::Active }
    };
    let say = |leader: &mut TestLeader, of: &str, outcome: ModelOutcome, reason: &str| {
        let number = leader.state.rollouts.assignment(&GatewayName::from("press-7")).unwrap().number;
        let reason = reason.to_owned();
        let detail = String::new();
        let told = report::ReportBody::Model {
            seq: 0,
            epoch: 0,
            number,
            name: name(of),
            version: 1,
            digest: model(of).digest,
            outcome,
            reason,
            detail,
        };
        leader.hear("press-7", 1, OWN, told);
        number
    };
    leader.request(
        1,
        EventKind::ModelAssigned { gateways: vec![press.clone()], model: model("old"), reason: String::new() },
    );
    say(&mut leader, "old", ModelOutcome::Active, "");
    leader.due().into_iter().for_each(|reported| leader.decide(reported));
    leader.bring(1, &["press-7"], None, Some(model("new")));
    say(&mut leader, "old", ModelOutcome::Refused, MODELS_NOT_STORED);
    let number = say(&mut leader, "new", ModelOutcome::Refused, MODELS_NOT_STORED);
    let verdict = Verdict::Failure;
    let reason = MODELS_NOT_STORED.to_owned();
    let model = Some(VerdictModel { name: name("new"), version: 1, mode: None });
    let failed = GatewayVerdict { gateway: press, number, model, verdict, code: reason.clone(), reason };
    assert_eq!(leader.due(), [EventKind::Reported { reports: vec![failed] }]);
}

fn active(name: &str, file: u8) -> ModelAssignment {
    let digest = artifact(TargetDigest([file; 32]));
    ModelAssignment { name: ModelName::parse(name).unwrap(), version: 1, digest, mode: Mode::Active }
}

impl TestLeader {
    /// Lets `gateway` report on `model` under the assignment `number`, and appends what follows from that.
    fn hear_model(&mut self, gateway: &str, number: u64, model: ModelAssignment, outcome: ModelOutcome, reason: &str) {
        let ModelAssignment { name, version, digest, .. } = model;
        let reason = reason.to_owned();
        let detail = String::new();
        let what =
            report::ReportBody::Model { seq: 0, epoch: 0, number, name, version, digest, outcome, reason, detail };
        self.hear(gateway, 1, RunningConfig { number, ..OWN }, what);
        self.due().into_iter().for_each(|event| self.decide(event));
    }
}

#[test]
fn report_counts_by_its_content_whatever_number_a_lost_server_gave() {
    let press = GatewayName::from("press-7");
    for lead in [0, 5] {
        for (file, outcome, succeeded, failed) in [
            (1, ModelOutcome::Active, 1, 0),
            (1, ModelOutcome::Reverted, 0, 1),
            (1, ModelOutcome::Fetched, 0, 0),
            (1, ModelOutcome::Off, 0, 0),
            (2, ModelOutcome::Active, 0, 0),
        ] {
            let mut leader = TestLeader::new();
            leader.bring(1, &["press-7"], None, Some(active("wear", 1)));
            leader.hear_model("press-7", leader.state.rollouts.index() + lead, active("wear", file), outcome, "");
            let progress = leader.state.rollouts.progress(&"r".into()).unwrap();
            assert_eq!((progress.succeeded, progress.failed), (succeeded, failed), "{lead} {file} {outcome:?}");
            let is_forgotten = file == 2 || outcome == ModelOutcome::Off;
            assert_eq!(leader.state.rollout_obstacle(&"r".into(), [&press]).is_some(), is_forgotten);
        }
    }
}

#[test]
fn gateway_with_a_newer_release_is_skipped_unless_it_is_the_last() {
    let mut leader = TestLeader::new();
    leader.bring(1, &["a", "b"], None, Some(active("tidegate", 1)));
    let number = leader.state.rollouts.index();
    for (gateway, failed) in [("a", 0), ("a", 0), ("b", 1)] {
        leader.hear_model(gateway, number, active("tidegate", 1), ModelOutcome::Refused, "older");
        let progress = leader.state.rollouts.progress(&"r".into()).unwrap();
        assert_eq!((progress.members, progress.held, progress.failed), (1, 1, failed));
    }
}
