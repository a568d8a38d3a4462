//! Plays random histories of commits, joins, regroupings, outages, failed trials, aborts and restarts. Several
//! operators apply their commits at the same time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proptest::prelude::*;

use super::*;
use crate::rollouts::selection::{Presence, online_first, select_gateways};
use crate::state::membership::record::{Change, Record};
use crate::state::reports::LogContext;
use crate::state::rollout::{
    Audience, GatewayName, Revision, RolloutId, RolloutPlan, Stack, Stage, TargetDigest, Wave,
};
use crate::state::{artifact, layers};
use tidegate_api::rollouts::RolloutRequest;
use tidegate_config::layers::{Layer, Place};
use tidegate_fleet::report::{GatewayReport, Outcome, ReportBody, RunningConfig};

const GATEWAYS: usize = 4;
const GROUPS: [&str; 2] = ["north", "south"];
const PLACES: usize = 1 + GROUPS.len() + GATEWAYS;
/// A document with this content fails its trial.
const BROKEN: u8 = 3;
const PRESENT_MS: u64 = 1_000_000_000;

#[derive(Clone, Debug)]
enum Step {
    /// Sets or removes these files, and applies the directory.
    Commit(Vec<(usize, Option<u8>)>),
    /// The same, but the request is only checked. It appends its events later.
    Begin(Vec<(usize, Option<u8>)>),
    /// One of those requests appends its next event.
    Proceed(usize),
    /// An operator begins a rollout that takes this gateway, and changes no layer.
    Occupy(usize),
    /// The gateway joins, if it has not yet. The bits are its groups.
    Regroup(usize, usize),
    Switch(usize),
    /// The gateway tries its assignment, and reports.
    Report(usize),
    Control,
    Abort,
    Restart,
}

#[derive(Default)]
struct Machine {
    is_offline: bool,
    running: RunningConfig,
    decided_number: u64,
    /// Each set of groups that it has been in.
    groups: BTreeSet<Vec<String>>,
}

/// A request that has passed its checks, with the events that it has yet to append.
struct Request {
    rollout: RolloutId,
    based_on: u64,
    events: VecDeque<EventKind>,
}

#[derive(Default)]
struct World {
    state: ControlState,
    memory: ControllerMemory,
    now_ms: u64,
    machines: BTreeMap<GatewayName, Machine>,
    directory: BTreeMap<Place, TargetDigest>,
    /// Those that the log has accepted, in its order.
    revisions: Vec<(RolloutId, Revision)>,
    requests: Vec<Request>,
    /// The rollouts of [`Step::Occupy`].
    drafts: Vec<RolloutId>,
}

fn gateway(number: usize) -> GatewayName {
    format!("gw-{number}").into()
}

fn place(index: usize) -> Place {
    let places = [Place::Fleet].into_iter().chain(GROUPS.map(|group| Place::Group(group.into())));
    places.chain((0..GATEWAYS).map(|number| Place::Gateway(gateway(number).as_str().into()))).nth(index).unwrap()
}

fn works(stack: &Stack) -> bool {
    stack.documents().all(|document| document.0[1] != BROKEN)
}

fn created(rollout: &RolloutId, revision: Revision, audience: Audience) -> EventKind {
    let waves = [500_000, 1_000_000].map(|share_ppm| Wave { share_ppm, soak_ms: 0, approval: false });
    EventKind::Created {
        rollout: rollout.clone(),
        revision,
        model: None,
        plan: RolloutPlan { waves: waves.into(), wait_for_all: true, ..RolloutPlan::default() },
        reason: String::new(),
        audience,
        rollback: false,
    }
}

fn step() -> impl Strategy<Value = Step> {
    let content = prop::option::weighted(0.8, prop_oneof![8 => 0..BROKEN, 1 => Just(BROKEN)]);
    let files = prop::collection::vec((0..PLACES, content), 1..5);
    prop_oneof![
        2 => files.clone().prop_map(Step::Commit),
        3 => files.prop_map(Step::Begin),
        10 => (0..3_usize).prop_map(Step::Proceed),
        1 => (0..GATEWAYS).prop_map(Step::Occupy),
        3 => (0..GATEWAYS, 0..4_usize).prop_map(|(number, groups)| Step::Regroup(number, groups)),
        2 => (0..GATEWAYS).prop_map(Step::Switch),
        10 => (0..GATEWAYS).prop_map(Step::Report),
        10 => Just(Step::Control),
        1 => Just(Step::Abort),
        1 => Just(Step::Restart),
    ]
}

impl World {
    /// Returns whether the log has accepted the event.
    fn append(&mut self, by: Author, what: EventKind, based_on: Option<u64>) -> bool {
        self.now_ms += 1;
        let event = Event { at_ms: self.now_ms, by, what, based_on };
        let is_accepted = self.state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.is_ok();
        if is_accepted && let EventKind::Created { rollout, revision: revision @ Revision::All(_), .. } = event.what {
            self.revisions.push((rollout, revision));
        }
        let mut all = Vec::from_iter(self.revisions.iter().filter_map(|(id, _)| self.state.rollouts.progress(id)));
        assert!(all.iter().filter(|it| it.stage.is_active()).count() <= 1, "two revisions are active");
        all.retain(|it| matches!(it.stage, Stage::Running | Stage::Completed));
        assert!(all.iter().all(|it| it.held == 0), "a gateway gets a revision outside its waves");
        for (name, machine) in &self.machines {
            let stack = self.state.rollouts.assignment(name).map(|assigned| assigned.stack).unwrap_or_default();
            let is_from = |revision: &Revision| {
                machine.groups.iter().any(|groups| revision.apply(Stack::default(), name, groups) == stack)
            };
            let is_of_one = stack.layers().is_empty() || self.revisions.iter().any(|(_, revision)| is_from(revision));
            assert!(is_of_one, "{name} is assigned the layers of no revision: {stack:?}");
        }
        is_accepted
    }

    fn request(&mut self, what: EventKind) {
        self.append(Author::Operator { name: "ada".into() }, what, None);
    }

    fn decide(&mut self, what: EventKind) {
        // As in the real log, a decision that an earlier one has overtaken is rejected.
        self.append(Author::Controller { term: 1, name: "cloud".into() }, what, None);
    }

    fn play(&mut self, step: &Step) {
        self.now_ms += 1;
        match step {
            Step::Commit(files) => {
                let others = self.requests.len();
                self.begin(files);
                while self.requests.len() > others {
                    self.proceed(others);
                }
            }
            Step::Begin(files) => self.begin(files),
            Step::Proceed(index) if !self.requests.is_empty() => self.proceed(index % self.requests.len()),
            Step::Proceed(_) => {}
            Step::Occupy(number) => {
                let rollout = RolloutId::from(format!("push-{}", self.now_ms));
                let revision = Revision::Layer(Layer::Group("unused".into()), None);
                self.request(created(&rollout, revision, Audience::default()));
                self.request(EventKind::Enrolled { rollout: rollout.clone(), gateways: vec![gateway(*number)] });
                self.drafts.push(rollout);
            }
            Step::Regroup(number, bits) => {
                let groups = GROUPS.iter().enumerate().filter(|(bit, _)| bits & (1 << bit) != 0);
                let groups = Vec::from_iter(groups.map(|(_, group)| (*group).to_owned()));
                self.machines.entry(gateway(*number)).or_default().groups.insert(groups.clone());
                let labels = BTreeMap::new();
                let change = Change::Described { gateway: gateway(*number), name: None, groups: Some(groups), labels };
                assert!(self.state.apply_record(Record::new(self.now_ms, "ada", change)).is_ok());
            }
            Step::Switch(number) => {
                let Some(machine) = self.machines.get_mut(&gateway(*number)) else { return };
                machine.is_offline ^= true;
                if machine.is_offline {
                    self.hear(&gateway(*number), ReportBody::Leaving);
                }
            }
            Step::Report(number) => self.report(&gateway(*number)),
            Step::Control => {
                let is_online = |reported: &ReportedState| reported.is_online(self.now_ms, PRESENT_MS);
                let mut due = self.memory.reports.process(&mut self.state, REJECTION_TIMEOUT, true, is_online);
                due.extend(self.state.decide(self.now_ms, true));
                due.into_iter().for_each(|what| self.decide(what));
            }
            Step::Abort if !self.drafts.is_empty() => self.abort_drafts(),
            Step::Abort => {
                let Some((rollout, _)) = self.revisions.last() else { return };
                self.request(EventKind::Aborted { rollout: rollout.clone(), reason: String::new() });
            }
            Step::Restart => {
                self.memory = ControllerMemory::default();
                self.state.fleet.mark_all_fresh();
            }
        }
    }

    /// Changes the directory, and plans what `RolloutRequests::create` appends.
    fn begin(&mut self, files: &[(usize, Option<u8>)]) {
        for (index, content) in files {
            let mut bytes = [*index as u8; 32];
            bytes[1] = content.unwrap_or(0);
            self.directory.remove(&place(*index));
            self.directory.extend(content.map(|_| (place(*index), TargetDigest(bytes))));
        }
        let revision = Revision::All(self.directory.clone());
        let id = format!("apply-{}", self.now_ms);
        let based_on = self.state.rollouts.last_revision();
        let request = RolloutRequest { id, all: true, start: true, based_on: Some(based_on), ..Default::default() };
        let presence = Presence { now_ms: self.now_ms, present_ms: PRESENT_MS };
        let select = |state: &ControlState| select_gateways(state, &request, &revision, presence).ok();
        let Some(first) = select(&self.state).filter(|_| !revision.is_local()) else { return };
        for rollout in first.replaced {
            self.request(EventKind::Aborted { rollout, reason: String::new() });
        }
        let gateways = online_first(&self.state, select(&self.state).unwrap().gateways, presence);
        let rollout = RolloutId::from(request.id.as_str());
        let events = VecDeque::from([
            created(&rollout, revision, request.audience()),
            EventKind::Enrolled { rollout: rollout.clone(), gateways },
            EventKind::Started { rollout: rollout.clone() },
        ]);
        self.requests.push(Request { rollout, based_on, events });
    }

    fn proceed(&mut self, index: usize) {
        let mut request = self.requests.remove(index);
        let Some(what) = request.events.pop_front() else { return };
        let rollout = request.rollout.clone();
        if matches!(what, EventKind::Started { .. }) {
            let revision = self.state.rollouts.created(&rollout).unwrap().revision.unwrap();
            let stack_of = |name: GatewayName| {
                let stack = self.state.layers().stack_after(&name, revision, &BTreeMap::new()).unwrap().stack;
                (name, stack)
            };
            for labeled in layers::labeled(self.state.rollouts.members(&rollout).into_iter().map(stack_of)) {
                self.request(labeled);
            }
        }
        let is_outdated = request.based_on != self.state.rollouts.last_revision();
        if self.append(Author::Operator { name: "ada".into() }, what, Some(request.based_on)) {
            assert!(!is_outdated, "{rollout} was planned for another state of the fleet");
            self.requests.insert(index, request);
        } else {
            self.request(EventKind::Aborted { rollout, reason: String::new() });
        }
    }

    fn abort_drafts(&mut self) {
        for rollout in std::mem::take(&mut self.drafts) {
            self.request(EventKind::Aborted { rollout, reason: String::new() });
        }
    }

    fn report(&mut self, name: &GatewayName) {
        let Some(machine) = self.machines.get_mut(name).filter(|machine| !machine.is_offline) else { return };
        if let Some(assigned) = self.state.rollouts.assignment(name).filter(|it| it.number > machine.decided_number) {
            let number = assigned.number;
            machine.decided_number = number;
            let mut outcome = Outcome::Reverted;
            if works(&assigned.stack) {
                machine.running = RunningConfig { epoch: 0, number, sha256: assigned.target.map(artifact) };
                outcome = Outcome::Committed;
            }
            let [reason, detail] = [String::new(), String::new()];
            self.hear(name, ReportBody::Decided { seq: number, epoch: 0, number, outcome, reason, detail });
        }
        let present =
            ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: Vec::new(), health: None };
        self.hear(name, present);
    }

    fn hear(&mut self, name: &GatewayName, what: ReportBody) {
        self.now_ms += 1;
        let report = GatewayReport {
            gateway: name.to_string(),
            incarnation: "0".into(),
            process: String::new(),
            at_ms: None,
            software: "1".into(),
            committed: self.machines[name].running,
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what,
        };
        let assigned = self.state.rollouts.assignment(name).map(|assigned| assigned.number);
        self.state
            .fleet
            .apply(report, self.now_ms, LogContext { assigned, index: self.state.rollouts.index() })
            .unwrap();
    }
}

proptest! {
    #![proptest_config(tidegate_common::cases!(500))]

    #[test]
    fn gateways_run_one_revision_and_end_at_the_last_completed(steps in prop::collection::vec(step(), 1..120)) {
        let mut world = World::default();
        world.decide(EventKind::Claimed);
        steps.iter().for_each(|step| world.play(step));
        while !world.requests.is_empty() {
            world.proceed(0);
        }
        world.abort_drafts();
        world.machines.values_mut().for_each(|machine| machine.is_offline = false);
        for _ in 0..30 {
            (0..GATEWAYS).for_each(|number| world.play(&Step::Report(number)));
            world.play(&Step::Control);
        }

        let stage = |id| world.state.rollouts.progress(id).unwrap().stage;
        prop_assert!(world.revisions.iter().all(|(id, _)| !stage(id).is_active()));
        let last = world.revisions.iter().rfind(|(id, _)| stage(id) == Stage::Completed);
        for (name, machine) in &world.machines {
            let groups = world.state.members.groups(name);
            let wanted = last.map(|(_, revision)| revision.apply(Stack::default(), name, groups)).unwrap_or_default();
            if works(&wanted) {
                prop_assert_eq!(machine.running.sha256, wanted.digest().map(artifact), "{}", name);
            }
        }
    }
}
