//! Evaluates a model rollout's gates against the measurements that gateways report. `[pure]`

use std::collections::BTreeMap;

use crate::state::reports::ReportedState;
use crate::state::rollout::{
    GateResult, Gates, GatewayName, GatewayVerdict, Measurements, Rollouts, Verdict, VerdictModel,
};
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::report::ModelScores;

/// Tracks how much each gateway's outbox backlog grows during a model rollout.
///
/// The baselines are kept only in memory. A new leader measures new baselines, and so underestimates the growth.
#[derive(Debug, Default)]
pub struct GateMonitor(BTreeMap<GatewayName, BacklogBaseline>);

#[derive(Clone, Copy, Debug)]
struct BacklogBaseline {
    /// The number of the assignment that is being measured.
    number: u64,
    /// Time of the gateway's last heartbeat before backlog monitoring started, in Unix milliseconds.
    before_ms: u64,
    /// Outbox backlog in the gateway's first heartbeat after monitoring started, in bytes. `None` until that heartbeat
    /// arrives.
    backlog: Option<u64>,
}

impl GateMonitor {
    /// Checks a gateway's new model version against the rollout's health thresholds.
    ///
    /// Turns a success into a failure if a threshold is violated. Returns `None` until there is enough data.
    pub fn apply_gates(
        &mut self,
        rollouts: &Rollouts,
        reported: &ReportedState,
        report: GatewayVerdict,
    ) -> Option<GatewayVerdict> {
        let Some((model, gates)) = rollouts.gates_of(&report.gateway) else {
            self.0.remove(&report.gateway);
            return Some(report);
        };
        let concerns_model = report.model.as_ref().is_some_and(|about| about.concerns(model));
        let number = rollouts.assignment(&report.gateway).map(|assigned| assigned.number);
        if !concerns_model || report.verdict != Verdict::Success || number != Some(report.number) {
            return Some(report);
        }
        match self.evaluate(&report.gateway, report.number, reported, model, gates) {
            GateResult::Pending => None,
            GateResult::Passed => Some(report),
            GateResult::Failed(reason) => {
                let model = Some(VerdictModel { name: model.name.clone(), version: model.version, mode: None });
                Some(GatewayVerdict { model, verdict: Verdict::Failure, reason, ..report })
            }
        }
    }

    fn evaluate(
        &mut self,
        gateway: &GatewayName,
        number: u64,
        reported: &ReportedState,
        model: &ModelAssignment,
        gates: &Gates,
    ) -> GateResult {
        let new = BacklogBaseline { number, before_ms: reported.present_ms, backlog: None };
        let baseline = self.0.entry(gateway.clone()).or_insert(new);
        if baseline.number != number {
            *baseline = new;
        }
        let overdue = reported.lanes.iter().filter(|lane| lane.overdue_events() > 0);
        let backlog: u64 = overdue.fold(0, |sum, lane| sum.saturating_add(lane.bytes));
        let has_new_heartbeat = reported.present_ms != baseline.before_ms;
        if baseline.backlog.is_none() && has_new_heartbeat {
            baseline.backlog = Some(backlog);
        }
        let awaits_baseline = gates.backlog_growth_max_bytes.is_some() && baseline.backlog.is_none();
        let backlog_growth = baseline.backlog.map_or(0, |before| backlog.saturating_sub(before));
        let mut gates = *gates;
        // A model's first shadow has nothing to disagree with, and would wait forever.
        if reported.models.iter().any(|status| status.name == model.name && status.version.is_none()) {
            gates = Gates { events_min: Some(gates.events_min()), disagreed_share_max_ppm: None, ..gates };
        }
        match gates.evaluate(&Measurements { backlog_growth, ..measurements(reported, model) }) {
            GateResult::Passed if awaits_baseline => GateResult::Pending,
            result => result,
        }
    }
}

/// Returns the inference statistics that a gateway reported for `model`, such as errors and latency.
///
/// Only statistics for the assigned version and mode (active or shadow) are used.
pub fn measurements(reported: &ReportedState, model: &ModelAssignment) -> Measurements {
    let status = reported.models.iter().find(|status| status.name == model.name);
    let Some(ModelScores { active, shadow, compared, disagreed }) = status.and_then(|status| status.scores) else {
        return Measurements::default();
    };
    let run = if model.mode == Mode::Shadow { shadow } else { active };
    let Some(run) = run.filter(|run| run.version == model.version) else { return Measurements::default() };
    Measurements {
        scored: run.scored,
        failed: run.failed,
        alarms: run.alarms,
        compared,
        disagreed,
        held_us: run.held_us,
        backlog_growth: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::reports::{Fleet, LogContext};
    use crate::state::rollout::{Audience, Author, Event, EventKind, RolloutId, RolloutPlan, Wave};
    use tidegate_fleet::artifact::Sha256Digest;
    use tidegate_fleet::artifact::model::ModelName;
    use tidegate_fleet::report::{self, LaneBacklog, ModelOutcome, ModelStatus, RunningConfig, VersionScores};

    /// Starts a rollout of version 7 with `gates` to one gateway, and returns it with the gateway's assignment number.
    fn begun(gates: Gates) -> (Rollouts, u64) {
        let mut rollouts = Rollouts::default();
        let id = RolloutId::from("r");
        let gateway = GatewayName::from("press-7");
        let wave = Wave { share_ppm: 1_000_000, soak_ms: 0, approval: false };
        let plan = RolloutPlan { waves: vec![wave], gates, ..RolloutPlan::default() };
        let model = ModelAssignment {
            name: ModelName::parse("press").unwrap(),
            version: 7,
            digest: Sha256Digest::of(b"7"),
            mode: Mode::Active,
        };
        let reason = String::new();
        let audience = Audience::default();
        for what in [
            EventKind::Created {
                rollout: id.clone(),
                revision: None.into(),
                model: Some(model),
                plan,
                reason,
                audience,
                rollback: false,
            },
            EventKind::Enrolled { rollout: id.clone(), gateways: vec![gateway.clone()] },
            EventKind::Started { rollout: id },
        ] {
            rollouts
                .apply(&Event { at_ms: 0, by: Author::Operator { name: "ada".into() }, what, based_on: None })
                .unwrap();
        }
        let number = rollouts.assignment(&gateway).unwrap().number;
        (rollouts, number)
    }

    fn say(fleet: &mut Fleet, heard_ms: u64, what: report::ReportBody) {
        let committed = RunningConfig { epoch: 0, number: 0, sha256: None };
        let gateway = "press-7".into();
        let incarnation = "0".into();
        let software = "1".into();
        let trial = None;
        let accepted = None;
        let said = report::GatewayReport {
            gateway,
            incarnation,
            process: String::new(),
            at_ms: None,
            software,
            committed,
            trial,
            accepted,
            progress: Vec::new(),
            what,
        };
        fleet.apply(said, heard_ms, LogContext { assigned: Some(3), index: 10 }).unwrap();
    }

    fn present(fleet: &mut Fleet, heard_ms: u64, backlog: u64, run: VersionScores) {
        let lanes = vec![LaneBacklog { name: "telemetry".into(), events: 1, bytes: backlog, lingering: 0 }];
        let scores = Some(ModelScores { active: Some(run), ..ModelScores::default() });
        let name = ModelName::parse("press").unwrap();
        let model = ModelStatus { name, version: Some(7), previous: None, shadow: None, fetching: None, scores };
        say(
            fleet,
            heard_ms,
            report::ReportBody::Present { uptime_s: 1, next_s: 60, lanes, models: vec![model], health: None },
        );
    }

    fn counted(monitor: &mut GateMonitor, rollouts: &Rollouts, fleet: &Fleet) -> Vec<(Verdict, String)> {
        let gateway = GatewayName::from("press-7");
        let seen = fleet.get(&gateway).unwrap();
        let said = seen.model_verdicts(&gateway, 0, None).filter_map(|said| monitor.apply_gates(rollouts, seen, said));
        said.map(|said| (said.verdict, said.reason)).collect()
    }

    fn told(number: u64, outcome: ModelOutcome) -> report::ReportBody {
        let name = ModelName::parse("press").unwrap();
        let reason = String::new();
        let detail = String::new();
        report::ReportBody::Model {
            seq: number,
            epoch: 0,
            number,
            name,
            version: 7,
            digest: Sha256Digest::of(b"7"),
            outcome,
            reason,
            detail,
        }
    }

    #[test]
    fn model_rollout_counts_gateway_as_successful_only_while_it_passes_gates() {
        let gates = Gates { events_min: Some(10), alarms_share_max_ppm: Some(100_000), ..Gates::default() };
        let (rollouts, number) = begun(gates);
        let mut monitor = GateMonitor::default();
        let mut fleet = Fleet::default();
        let run = |version, scored, alarms| VersionScores { version, scored, alarms, ..VersionScores::default() };
        say(&mut fleet, 1, told(number, ModelOutcome::Active));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [], "it has not said what it measures");
        present(&mut fleet, 2, 0, run(6, 500, 0));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [], "that is the version before");
        present(&mut fleet, 3, 0, run(7, 9, 0));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), []);
        present(&mut fleet, 4, 0, run(7, 10, 1));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [(Verdict::Success, String::new())]);
        present(&mut fleet, 5, 0, run(7, 20, 3));
        let why = "alarms: 15 % of 20 events, the gate is 10 %".to_owned();
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [(Verdict::Failure, why)]);
        // Failures and reports for another assignment number bypass the gates.
        say(&mut fleet, 6, told(number + 1, ModelOutcome::Active));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [(Verdict::Success, String::new())]);
        say(&mut fleet, 7, told(number + 2, ModelOutcome::Reverted));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [(Verdict::Failure, String::new())]);
    }

    #[test]
    fn rollout_gate_measures_backlog_growth_from_first_report_after_model_activation() {
        let (rollouts, number) = begun(Gates { backlog_growth_max_bytes: Some(100), ..Gates::default() });
        let mut monitor = GateMonitor::default();
        let mut fleet = Fleet::default();
        present(&mut fleet, 1, 0, VersionScores::default());
        say(&mut fleet, 2, told(number, ModelOutcome::Active));
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [], "that was before");
        present(&mut fleet, 3, 5_000, VersionScores::default());
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [(Verdict::Success, String::new())]);
        present(&mut fleet, 4, 5_101, VersionScores::default());
        let why = "backlog: grew by 101 bytes, the gate is 100".to_owned();
        assert_eq!(counted(&mut monitor, &rollouts, &fleet), [(Verdict::Failure, why)]);
    }
}
