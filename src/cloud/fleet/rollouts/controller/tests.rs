//! Tests how the rollout controller turns gateway reports into log events.

use super::*;
use crate::fleet::state::reports::LogContext;
use crate::fleet::state::rollout::{Audience, Event, RolloutPlan, TargetDigest, Wave};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment, TrustStore};
use tidegate_fleet::report::{self, ModelOutcome, Outcome, RunningConfig};

/// The state of a gateway that runs only its local configuration.
const OWN: RunningConfig = RunningConfig { epoch: 0, number: 0, sha256: None };

struct TestLeader {
    state: ControlState,
    watch: ControllerMemory,
}

impl TestLeader {
    fn new() -> Self {
        let mut lead = Self { state: ControlState::new(TrustStore::default()), watch: ControllerMemory::default() };
        lead.decide(EventKind::Claimed);
        lead
    }

    fn event(&mut self, at_ms: UnixMs, by: Author, what: EventKind) {
        let event = Event { at_ms, by, what };
        self.state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
    }

    fn decide(&mut self, what: EventKind) {
        self.event(0, Author::Controller { epoch: 1, name: "cloud-a".into() }, what);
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
            layer: None,
            rollout: rollout.clone(),
            target,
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
        process_reports(&mut self.state, &mut self.watch, REJECTION_TIMEOUT)
    }
}

fn present() -> report::ReportBody {
    report::ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: Vec::new(), health: None }
}

#[test]
fn rollout_waits_longer_for_recently_seen_gateway_than_for_long_offline_one() {
    let mut lead = TestLeader::new();
    let begun_ms = 100_000_000;
    for (gateway, heard_ms) in [("away", 1_000), ("hung", begun_ms - 30_000), ("cut", begun_ms + 500)] {
        lead.hear(gateway, heard_ms, OWN, present());
    }
    lead.hear("stopped", begun_ms - 30_000, OWN, report::ReportBody::Leaving);
    lead.roll_out(begun_ms, &["away", "hung", "cut", "stopped", "never"]);
    let absent = |later_ms: u64, known_ms: u64| {
        let now_ms = begun_ms + later_ms;
        let due =
            absent(&lead.state, &AbsenceThresholds { now_ms, absent_after_ms: 900_000, present_ms: 180_000, known_ms });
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
    let mut lead = TestLeader::new();
    lead.roll_out(1, &["press-1"]);
    let press = GatewayName::from("press-7");
    let joins = EventKind::Enrolled { rollout: RolloutId::from("r"), gateways: vec![press.clone()] };
    for heard_ms in [10, 20] {
        lead.hear("press-7", heard_ms, OWN, present());
        assert_eq!(lead.due(), std::slice::from_ref(&joins));
        lead.hear("press-7", heard_ms + 1, OWN, present());
        assert_eq!(lead.due(), [], "it is tried once");
        lead.decide(joins.clone());
        lead.request(heard_ms, EventKind::Departed { gateways: vec![press.clone()] });
    }
}

/// Assigns `document` to press-7, which reports `verdict`.
fn assigned(lead: &mut TestLeader, document: TargetDigest, verdict: Verdict) -> u64 {
    let gateway = GatewayName::from("press-7");
    lead.request(1, EventKind::Assigned { gateways: vec![gateway.clone()], target: Some(document).into() });
    let number = lead.state.rollouts.assignment(&gateway).unwrap().number;
    let report = GatewayVerdict { gateway, number, model: None, verdict, reason: String::new() };
    lead.decide(EventKind::Reported { reports: vec![report] });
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
    let mut lead = TestLeader::new();
    lead.watch.reports_since = Some(Instant::now());
    let (good, bad) = (TargetDigest([1; 32]), TargetDigest([2; 32]));
    let number = assigned(&mut lead, good, Verdict::Success);
    assigned(&mut lead, bad, Verdict::Failure);
    lead.hear("press-7", 1, RunningConfig { epoch: 0, number, sha256: Some(artifact(good)) }, present());
    assert_eq!(lead.due(), []);
    // The gateway's disk is unreadable. It reports that for the first assignment and runs its local configuration.
    lead.hear("press-7", 2, OWN, damaged(number));
    let again = EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(good).into() };
    assert_eq!(lead.due(), std::slice::from_ref(&again));
    lead.decide(again);
    lead.hear("press-7", 3, OWN, present());
    assert_eq!(lead.due(), [], "it is on its way");
    let number = lead.state.rollouts.assignment(&GatewayName::from("press-7")).unwrap().number;
    let (reason, detail) = ("unhealthy".to_owned(), String::new());
    let failed = report::ReportBody::Decided { seq: 4, epoch: 0, number, outcome: Outcome::Reverted, reason, detail };
    lead.hear("press-7", 4, OWN, failed);
    lead.due().into_iter().for_each(|reported| lead.decide(reported));
    lead.hear("press-7", 5, OWN, present());
    assert_eq!(lead.due(), [], "once");
}

#[test]
fn gateway_that_lost_newest_document_is_not_assigned_an_older_one() {
    let mut lead = TestLeader::new();
    lead.watch.reports_since = Some(Instant::now());
    assigned(&mut lead, TargetDigest([1; 32]), Verdict::Success);
    let number = assigned(&mut lead, TargetDigest([2; 32]), Verdict::Success);
    lead.hear("press-7", 2, OWN, damaged(number));
    lead.due().into_iter().for_each(|reported| lead.decide(reported));
    lead.hear("press-7", 3, OWN, present());
    assert_eq!(lead.due(), []);
}

#[test]
fn wiped_gateway_gets_last_good_document_when_newest_fails_again() {
    for has_new_disk in [false, true] {
        let mut lead = TestLeader::new();
        lead.watch.reports_since = Some(Instant::now());
        let (good, bad) = (TargetDigest([1; 32]), TargetDigest([2; 32]));
        let number = assigned(&mut lead, good, Verdict::Success);
        let runs = RunningConfig { epoch: 0, number, sha256: Some(artifact(good)) };
        let number = assigned(&mut lead, bad, Verdict::Failure);
        lead.hear("press-7", 1, runs, decided(2, number, Outcome::Reverted, "unhealthy"));
        if !has_new_disk {
            lead.hear("press-7", 2, OWN, decided(1, number, Outcome::Fallback, "record-damaged"));
        }
        lead.hear("press-7", 3, OWN, present());
        assert_eq!(lead.due(), [], "it tries the newest");
        let seq = if has_new_disk { 1 } else { 2 };
        lead.hear("press-7", 4, OWN, decided(seq, number, Outcome::Reverted, "unhealthy"));
        let again = EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(good).into() };
        assert_eq!(lead.due(), std::slice::from_ref(&again));
        lead.decide(again);
        let number = lead.state.rollouts.assignment(&GatewayName::from("press-7")).unwrap().number;
        lead.hear("press-7", 5, OWN, decided(3, number, Outcome::Reverted, "unhealthy"));
        lead.due().into_iter().for_each(|reported| lead.decide(reported));
        lead.hear("press-7", 6, OWN, present());
        assert_eq!(lead.due(), [], "once");
    }
}

#[test]
fn gateway_back_on_local_configuration_is_not_reassigned_superseded_documents() {
    let away = |lead: &mut TestLeader, document| {
        lead.request(
            1,
            EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(document).into() },
        );
    };
    let (first, second, third) = (TargetDigest([1; 32]), TargetDigest([2; 32]), TargetDigest([3; 32]));
    let mut lead = TestLeader::new();
    lead.watch.reports_since = Some(Instant::now());
    away(&mut lead, first);
    assigned(&mut lead, second, Verdict::Failure);
    lead.hear("press-7", 1, OWN, present());
    assert_eq!(lead.due(), [], "the first was replaced before it came");
    let number = assigned(&mut lead, first, Verdict::Success);
    away(&mut lead, second);
    assigned(&mut lead, third, Verdict::Failure);
    lead.hear("press-7", 2, OWN, damaged(number));
    let again = EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: Some(first).into() };
    assert_eq!(lead.due(), [again], "it ran the first, and never the second");
    // The gateway lost its link with the newest document and reverted it. The report of that eventually expires.
    let mut lead = TestLeader::new();
    lead.watch.reports_since = Some(Instant::now());
    assigned(&mut lead, first, Verdict::Success);
    let number = assigned(&mut lead, second, Verdict::Success);
    let (gateway, reason) = (GatewayName::from("press-7"), "link-lost".to_owned());
    let left = GatewayVerdict { gateway, number, model: None, verdict: Verdict::Failure, reason };
    lead.decide(EventKind::Reported { reports: vec![left] });
    lead.hear("press-7", 3, OWN, present());
    assert_eq!(lead.due(), []);
}

#[test]
fn model_storage_failure_fails_only_the_affected_model() {
    let (mut lead, press) = (TestLeader::new(), GatewayName::from("press-7"));
    let name = |name: &str| ModelName::parse(name).unwrap();
    let model = |of: &str| {
        let digest = artifact(TargetDigest([1; 32]));
        ModelAssignment { name: name(of), version: 1, digest, mode: Mode::Active }
    };
    let say = |lead: &mut TestLeader, of: &str, outcome: ModelOutcome, reason: &str| {
        let number = lead.state.rollouts.assignment(&GatewayName::from("press-7")).unwrap().number;
        let (reason, detail) = (reason.to_owned(), String::new());
        let told =
            report::ReportBody::Model { seq: 0, epoch: 0, number, name: name(of), version: 1, outcome, reason, detail };
        lead.hear("press-7", 1, OWN, told);
        number
    };
    lead.request(
        1,
        EventKind::ModelAssigned { gateways: vec![press.clone()], model: model("old"), reason: String::new() },
    );
    say(&mut lead, "old", ModelOutcome::Active, "");
    lead.due().into_iter().for_each(|reported| lead.decide(reported));
    lead.bring(1, &["press-7"], None, Some(model("new")));
    say(&mut lead, "old", ModelOutcome::Refused, MODELS_NOT_STORED);
    let number = say(&mut lead, "new", ModelOutcome::Refused, MODELS_NOT_STORED);
    let (verdict, reason) = (Verdict::Failure, MODELS_NOT_STORED.to_owned());
    let model = Some(VerdictModel { name: name("new"), version: 1, mode: None });
    let failed = GatewayVerdict { gateway: press, number, model, verdict, reason };
    assert_eq!(lead.due(), [EventKind::Reported { reports: vec![failed] }]);
}
