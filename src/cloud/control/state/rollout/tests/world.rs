//! Simulates a log, operators, inboxes, gateways that go offline, and two controllers that read at their own pace and
//! crash.

use std::collections::BTreeMap;

use super::reference::Model;
use crate::state::rollout::{
    Assignment, Audience, Author, Event, EventKind, GatewayName, GatewayVerdict, RolloutId, RolloutPlan, Rollouts,
    Stage, TargetDigest, Verdict, VerdictModel,
};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{self, Mode, ModelAssignment};

#[derive(Default)]
pub struct Controller {
    state: Rollouts,
    read: usize,
    /// The term and name with which this controller claimed leadership.
    claimed: Option<(u64, String)>,
    lives: u32,
}

#[derive(Clone, Default)]
pub struct SimulatedGateway {
    pub online: bool,
    /// Number of the newest assignment that the gateway has decided on.
    pub number: u64,
    pub running: Option<TargetDigest>,
    /// Active and shadow model versions.
    pub models: BTreeMap<(ModelName, Mode), u64>,
    last: Vec<GatewayVerdict>,
}

#[derive(Default)]
pub struct World {
    pub log: Vec<Event>,
    pub truth: Rollouts,
    pub model: Model,
    pub controllers: [Controller; 2],
    pub gateways: BTreeMap<GatewayName, SimulatedGateway>,
    /// The last message written wins, even if its assignment is outdated.
    inbox: BTreeMap<GatewayName, Assignment>,
    reports: Vec<GatewayVerdict>,
    /// The true time, without clock skew.
    pub now: u64,
    /// Clock errors of the operators and the two controllers.
    pub skews: [i64; 3],
    /// The true time since which each wave has continuously had enough successes.
    enough: BTreeMap<RolloutId, u64>,
    passed: BTreeMap<RolloutId, usize>,
    /// The last wave of each rollout that has exposed a gateway.
    exposing: BTreeMap<RolloutId, usize>,
}

/// Offset added to every clock so that no skew makes it negative.
const START_MS: u64 = 1 << 41;

pub fn gateway(n: u8) -> GatewayName {
    GatewayName::from(format!("gateway-{n}"))
}

pub fn rollout(n: u8) -> RolloutId {
    RolloutId::from(format!("rollout-{n}"))
}

/// Returns whether `target` works on `gateway`. Byte 0 is the share of gateways, in eighths, on which it fails.
pub fn works(target: Option<TargetDigest>, gateway: &GatewayName) -> bool {
    target.is_none_or(|TargetDigest(bytes)| {
        let dice = gateway.as_str().bytes().fold(bytes[1], |sum, b| sum.wrapping_mul(31).wrapping_add(b));
        dice % 8 >= bytes[0]
    })
}

pub fn target(failing: u8, variant: u8) -> TargetDigest {
    let mut bytes = [0; 32];
    bytes[0] = failing;
    bytes[1] = variant;
    TargetDigest(bytes)
}

/// One of three versions: the first works, the second fails on some gateways, the third on all.
pub fn model(name: u8, version: u8, mode: u8) -> ModelAssignment {
    let failing = [0, 3, 8][usize::from(version % 3)];
    ModelAssignment {
        name: ModelName::parse(&format!("model-{name}")).unwrap(),
        version: 1 + u64::from(version % 3),
        digest: artifact::Sha256Digest::from_bytes(target(failing, version).0),
        mode: [Mode::Active, Mode::Shadow, Mode::Off][usize::from(mode % 3)],
    }
}

pub fn model_works(model: &ModelAssignment, gateway: &GatewayName) -> bool {
    model.mode == Mode::Off || works(Some(TargetDigest(model.digest.bytes())), gateway)
}

impl World {
    pub fn append(&mut self, by: Author, what: EventKind) {
        let clock = match &by {
            Author::Operator { .. } => 0,
            Author::Controller { name, .. } => 1 + usize::from(name.starts_with("cloud-1")),
        };
        let event = Event { at_ms: self.clock(clock), by, what, based_on: None };
        // Round-trips the event through JSON, as the log does.
        let event: Event = serde_json::from_str(&serde_json::to_string(&event).unwrap()).unwrap();
        let ends = self.ends(&event.what);
        let result = self.truth.apply(&event);
        self.model.check(&event, &result, &self.truth);
        if let Ok(changed) = &result {
            self.check_soak(&event.what, ends);
            if !changed.is_empty() {
                self.note_exposure(&event.what);
            }
        }
        self.log.push(event);
    }

    fn clock(&self, which: usize) -> u64 {
        (START_MS + self.now).saturating_add_signed(self.skews[which])
    }

    /// Returns the wave that the event ends, and its soak time.
    fn ends(&self, what: &EventKind) -> Option<(RolloutId, usize, u64)> {
        let (EventKind::Advanced { rollout, .. } | EventKind::Completed { rollout }) = what else { return None };
        let wave = self.truth.progress(rollout)?.wave;
        Some((rollout.clone(), wave, self.truth.plan_of(rollout).waves[wave].soak_ms))
    }

    fn note_exposure(&mut self, what: &EventKind) {
        let (EventKind::Started { rollout }
        | EventKind::Advanced { rollout, .. }
        | EventKind::Resumed { rollout }
        | EventKind::Enrolled { rollout, .. }) = what
        else {
            return;
        };
        self.exposing.insert(rollout.clone(), self.truth.progress(rollout).unwrap().wave);
    }

    /// Asserts that no wave with a gateway ends before its soak has elapsed in true time, regardless of clock skew.
    fn check_soak(&mut self, what: &EventKind, ends: Option<(RolloutId, usize, u64)>) {
        if let Some((rollout, wave, soak_ms)) = ends {
            // After accepted failures, a wave may have no gateway left to watch.
            let has_only_failures = self.truth.progress(&rollout).is_some_and(|it| it.failed > 0 && it.succeeded == 0);
            let goes_on = has_only_failures && matches!(what, EventKind::Advanced { .. });
            let is_passed = goes_on || self.passed.get(&rollout) == Some(&wave);
            let soak_ms = if self.exposing.get(&rollout) == Some(&wave) { soak_ms } else { 0 };
            let soaked = self.enough.remove(&rollout).map(|since| self.now - since);
            assert!(is_passed || soaked >= Some(soak_ms), "{rollout}: {soaked:?} of {soak_ms} ms");
        }
        if let EventKind::Passed { rollout, wave } = what {
            self.passed.insert(rollout.clone(), *wave);
        }
        for id in self.truth.ids() {
            let progress = self.truth.progress(id).unwrap();
            if progress.stage == Stage::Running && progress.succeeded >= progress.needed {
                self.enough.entry(id.clone()).or_insert(self.now);
            } else {
                self.enough.remove(id);
            }
        }
    }

    pub fn operator(&mut self, what: EventKind) {
        self.append(Author::Operator { name: "ada".into() }, what);
    }

    pub fn create(&mut self, n: u8, target: Option<TargetDigest>, plan: RolloutPlan) {
        self.create_of(n, target, None, plan);
    }

    pub fn create_of(
        &mut self,
        n: u8,
        target: Option<TargetDigest>,
        model: Option<ModelAssignment>,
        plan: RolloutPlan,
    ) {
        self.operator(EventKind::Created {
            rollout: rollout(n),
            revision: target.into(),
            model,
            plan,
            reason: String::new(),
            audience: Audience::default(),
            rollback: false,
        });
    }

    pub fn enrol(&mut self, n: u8, gateways: impl Iterator<Item = u8>) {
        let gateways = self.install(gateways);
        self.operator(EventKind::Enrolled { rollout: rollout(n), gateways });
    }

    /// Adds missing gateways as online and leaves existing ones unchanged.
    pub fn install(&mut self, gateways: impl Iterator<Item = u8>) -> Vec<GatewayName> {
        let gateways: Vec<GatewayName> = gateways.map(gateway).collect();
        for name in &gateways {
            self.gateways
                .entry(name.clone())
                .or_insert_with(|| SimulatedGateway { online: true, ..SimulatedGateway::default() });
        }
        gateways
    }

    /// Reads more of the log and sends changed assignments, which may be outdated.
    pub fn read(&mut self, c: usize, most: usize) {
        for _ in 0..most {
            let controller = &mut self.controllers[c];
            let Some(event) = self.log.get(controller.read) else { return };
            controller.read += 1;
            let changed = controller.state.apply(event).unwrap_or_default();
            self.send(c, changed);
        }
    }

    fn send(&mut self, c: usize, gateways: Vec<GatewayName>) {
        if !self.believes_to_lead(c) {
            return;
        }
        for name in gateways {
            if let Some(assignment) = self.controllers[c].state.assignment(&name) {
                self.model.sent(&name, &assignment);
                self.inbox.insert(name, assignment);
            }
        }
    }

    pub fn resend(&mut self, c: usize) {
        let gateways = self.controllers[c].state.outstanding().cloned().collect();
        self.send(c, gateways);
    }

    pub fn believes_to_lead(&self, c: usize) -> bool {
        let Controller { state, claimed, .. } = &self.controllers[c];
        claimed.as_ref().is_some_and(|(term, name)| state.leader() == (*term, name))
    }

    pub fn claim(&mut self, c: usize) {
        let controller = &mut self.controllers[c];
        let name = format!("cloud-{c}-{}", controller.lives);
        let term = controller.state.leader().0 + 1;
        controller.claimed = Some((term, name.clone()));
        self.append(Author::Controller { term, name }, EventKind::Claimed);
    }

    /// Runs one decision step. A `rogue` controller does not check that it is the leader.
    pub fn decide(&mut self, c: usize, rogue: bool) {
        if !rogue && !self.believes_to_lead(c) {
            return;
        }
        let Controller { state, claimed, .. } = &self.controllers[c];
        let Some((term, name)) = claimed.clone() else { return };
        for what in state.decide(self.clock(1 + c)) {
            self.append(Author::Controller { term, name: name.clone() }, what);
        }
    }

    pub fn absent(&mut self, c: usize) {
        let Controller { state, claimed, .. } = &self.controllers[c];
        let Some((term, name)) = claimed.clone() else { return };
        let gone = |n: &&GatewayName| self.gateways.get(*n).is_none_or(|g| !g.online);
        let silent: Vec<_> =
            state.ids().map(|id| (id.clone(), state.pending_gateways(id).filter(gone).cloned().collect())).collect();
        for (rollout, gateways) in silent {
            self.append(Author::Controller { term, name: name.clone() }, EventKind::Absent { rollout, gateways });
        }
    }

    /// Restarts the controller with empty state.
    pub fn die(&mut self, c: usize) {
        let lives = self.controllers[c].lives + 1;
        self.controllers[c] = Controller { lives, ..Controller::default() };
    }

    /// Appends a gateway's report to the log. An unacknowledged report is redelivered.
    pub fn take_report(&mut self, c: usize, which: usize, acknowledged: bool) {
        if self.reports.is_empty() {
            return;
        }
        let which = which % self.reports.len();
        let report = if acknowledged { self.reports.swap_remove(which) } else { self.reports[which].clone() };
        let (term, name) = self.controllers[c].claimed.clone().unwrap_or_default();
        self.append(Author::Controller { term, name }, EventKind::Reported { reports: vec![report] });
    }

    pub fn lose_report(&mut self, which: usize) {
        if !self.reports.is_empty() {
            self.reports.swap_remove(which % self.reports.len());
        }
    }

    /// Lets an online gateway read its inbox. For an assignment it has already decided on, it repeats its report.
    pub fn deliver(&mut self, name: &GatewayName) {
        let (Some(gateway), Some(assignment)) = (self.gateways.get_mut(name), self.inbox.get(name)) else { return };
        if !gateway.online {
            return;
        }
        if assignment.number > gateway.number {
            gateway.number = assignment.number;
            let works = works(assignment.target, name);
            if works {
                gateway.running = assignment.target;
            }
            let verdict = |works| if works { Verdict::Success } else { Verdict::Failure };
            let number = assignment.number;
            let reason = "not-connected".to_owned();
            let report = GatewayVerdict {
                gateway: name.clone(),
                number,
                model: None,
                verdict: verdict(works),
                code: String::new(),
                reason,
            };
            gateway.last = vec![report.clone()];
            for model in &assignment.models {
                let works = model_works(model, name);
                if works {
                    gateway.puts_to_use(model, &assignment.models);
                }
                let mode = works.then_some(model.mode);
                let said = VerdictModel { name: model.name.clone(), version: model.version, mode };
                gateway.last.push(GatewayVerdict { model: Some(said), verdict: verdict(works), ..report.clone() });
            }
        }
        self.reports.extend(gateway.last.iter().cloned());
    }

    /// Makes a controller report that the gateway's running model violates a gate.
    pub fn gate(&mut self, c: usize, name: &GatewayName) {
        let Controller { state, claimed, .. } = &self.controllers[c];
        let Some((term, author)) = claimed.clone() else { return };
        let (Some(model), Some(assigned)) = (state.model_of(name), state.assignment(name)) else { return };
        let model = Some(VerdictModel { name: model.name.clone(), version: model.version, mode: None });
        let number = assigned.number;
        let reason = "alarms".to_owned();
        let report = GatewayVerdict {
            gateway: name.clone(),
            number,
            model,
            verdict: Verdict::Failure,
            code: String::new(),
            reason,
        };
        self.append(Author::Controller { term, name: author }, EventKind::Reported { reports: vec![report] });
    }

    /// Brings all gateways online and runs until nothing changes and all soaks have elapsed.
    pub fn ends_well(&mut self) {
        self.read(0, usize::MAX);
        self.claim(0);
        self.gateways.values_mut().for_each(|g| g.online = true);
        for _ in 0..200 {
            let before = self.log.len();
            self.read(0, usize::MAX);
            self.resend(0);
            let names: Vec<GatewayName> = self.gateways.keys().cloned().collect();
            let state = &self.controllers[0].state;
            let silent = state.ids().flat_map(|id| state.pending_gateways(id));
            let waiting: Vec<GatewayName> = state.outstanding().chain(silent).cloned().collect();
            names.iter().filter(|n| waiting.contains(n)).for_each(|n| self.deliver(n));
            while !self.reports.is_empty() {
                self.take_report(0, 0, true);
            }
            self.read(0, usize::MAX);
            self.now += 100 * 3_600_000;
            self.decide(0, false);
            if self.log.len() == before {
                return;
            }
        }
        panic!("it does not end: {:?}", self.log.last());
    }
}

impl SimulatedGateway {
    fn puts_to_use(&mut self, model: &ModelAssignment, all: &[ModelAssignment]) {
        let key = |mode| (model.name.clone(), mode);
        let is_beside = all.iter().any(|other| other.name == model.name && other.mode == Mode::Shadow);
        if model.mode != Mode::Shadow {
            self.models.remove(&key(Mode::Active));
            if !is_beside {
                self.models.remove(&key(Mode::Shadow));
            }
        }
        if model.mode != Mode::Off {
            self.models.insert(key(model.mode), model.version);
        }
    }
}
