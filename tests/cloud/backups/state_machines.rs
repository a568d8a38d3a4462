//! Model-based test of copied and restored directories, on the state machines of outbox, uplink and audit.
//!
//! Disks, broker and sink are values, so a backup is a clone. The broker deduplicates by Pulsar's rule. `tests/cloud/backups`
//! takes the same kinds of steps with real processes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::support::random::Random;
use crate::support::{seeds, size};
use tidegate_audit::{EventArrival, LaneAudit, Summary, Verdict};
use tidegate_fleet::report::{LaneProgress, RunProgress};
use tidegate_pulsar::names::RunStart;
use tidegate_storage::outbox::{Run, RunId, Runs, Seq};
use tidegate_uplink::batch::Limits;
use tidegate_uplink::resume::{Effect, Input, Resume};
use tidegate_uplink::{Routes, SequenceIds};

const LIMITS: Limits = Limits { batch_events: 3, batch_bytes: 1000, window: 1000 };
const STEPS: usize = 60;
const GATEWAYS_MAX: usize = 3;

/// A way in which the program behaved before it had runs. The test must find each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Events are named by the outbox and their number.
    OneRun,
    /// The broker's last sequence ID is trusted.
    NoTrace,
    NoProgressReports,
    NoResend,
}

/// An event's content, unique in the whole test.
type Payload = usize;

#[derive(Clone, Default)]
struct Disk {
    gateway: String,
    runs: Vec<Run>,
    events: BTreeMap<Seq, (RunId, Payload)>,
    last: Seq,
    confirmed: Seq,
    routes: Routes,
}

struct Gateway {
    disk: Disk,
    ids: SequenceIds,
    core: Resume,
    /// The partition and the producer name of the connection.
    session: Option<(u32, String)>,
}

#[derive(Clone, PartialEq)]
struct Message {
    /// Unique in the whole test, like the fingerprint of an entry.
    serial: u64,
    partition: u32,
    run: Run,
    has_start: bool,
    seq: Seq,
    payload: Payload,
}

#[derive(Clone, Default)]
struct Broker {
    partitions: u32,
    messages: Vec<Message>,
    last_ids: BTreeMap<(u32, String), u64>,
    reports: Vec<(String, LaneProgress)>,
}

#[derive(Clone, Default)]
struct Sink {
    audit: LaneAudit,
    read: BTreeSet<u64>,
    stored: BTreeSet<Payload>,
    /// The highest number of each run in the reports that the audit has seen.
    reported: BTreeMap<String, Seq>,
}

struct World {
    random: Random,
    bug: Option<Bug>,
    gateways: Vec<Gateway>,
    broker: Broker,
    sink: Sink,
    copies: (Vec<Disk>, Vec<Broker>, Vec<Sink>),
    /// The gateway's name, the run and the number of each payload.
    acknowledged: Vec<(String, RunId, Seq)>,
    ever_in_a_topic: BTreeSet<Payload>,
    steps: BTreeSet<&'static str>,
}

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let (random, broker) = (Random::seeded(seed), Broker { partitions: 2, ..Broker::default() });
        let (gateways, sink, copies, acknowledged, ever_in_a_topic, steps) = Default::default();
        let mut world = Self { random, bug, gateways, broker, sink, copies, acknowledged, ever_in_a_topic, steps };
        let blank = Disk { gateway: "press".to_owned(), ..Disk::default() };
        world.copies = (vec![blank.clone()], vec![world.broker.clone()], vec![Sink::default()]);
        let gateway = world.start(blank);
        world.gateways.push(gateway);
        world
    }

    fn below(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    /// Returns a random ID whose tag is its own, because the test does not model one copy in a million.
    fn run_id(&mut self) -> RunId {
        let used = |id: &RunId| self.acknowledged.iter().any(|(_, run, _)| run.0 as u16 == id.0 as u16);
        let ids = std::iter::repeat_with(|| RunId(self.random.below(u64::MAX)));
        if self.bug == Some(Bug::OneRun) { RunId(1) } else { ids.take(9).find(|id| !used(id)).unwrap() }
    }

    fn start(&mut self, mut disk: Disk) -> Gateway {
        let segments: Vec<_> = disk.events.iter().map(|(seq, (run, _))| (*seq, *run)).collect();
        let runs = Runs::start(disk.runs, &segments, disk.last, self.run_id(), &disk.gateway, &[]);
        disk.runs = runs.to_save(false);
        let (ids, core) = (SequenceIds::new(Arc::new(runs), disk.last), Resume::new(disk.confirmed, LIMITS));
        Gateway { disk, ids, core, session: None }
    }

    fn step(&mut self, copies: bool) -> Result<(), String> {
        let (at, kinds) = (self.below(self.gateways.len()), if copies { 40 } else { 28 });
        match self.below(kinds) {
            0..8 => self.post(at),
            8..16 => self.deliver(at, false)?,
            16..19 => self.consume()?,
            19..22 => self.report(at),
            22..24 => self.gateways[at].session = None,
            kind @ 24..27 => {
                let Gateway { disk, ids, .. } = &self.gateways[at];
                let mut disk = disk.clone();
                match kind {
                    24 => disk.runs = ids.runs().to_save(true),
                    // A power cut loses the latest confirmations.
                    _ => disk.confirmed -= u64::from(disk.events.contains_key(&disk.confirmed)),
                }
                self.gateways[at] = self.start(disk);
            }
            27 => self.broker.partitions += 1,
            28..30 => self.copies.0.push(self.gateways[at].disk.clone()),
            30 => self.copies.1.push(self.broker.clone()),
            31 => self.copies.2.push(self.sink.clone()),
            kind => {
                let name = self.destroy(at, kind);
                self.steps.insert(name);
            }
        }
        Ok(())
    }

    /// Takes a step that can cost events, and returns its name.
    fn destroy(&mut self, at: usize, kind: usize) -> &'static str {
        let copy = self.below(1000);
        let mut disk = self.copies.0[copy % self.copies.0.len()].clone();
        match kind {
            32..34 => self.gateways[at] = self.start(disk),
            34..36 if self.gateways.len() < GATEWAYS_MAX => {
                disk.gateway += if kind == 34 { "" } else { "-b" };
                let clone = self.start(disk);
                self.gateways.push(clone);
                return "clone";
            }
            34..37 => {
                self.broker = self.copies.1[copy % self.copies.1.len()].clone();
                self.gateways.iter_mut().for_each(|gateway| gateway.session = None);
                return "restore broker";
            }
            37 => {
                self.sink = self.copies.2[copy % self.copies.2.len()].clone();
                return "restore sink";
            }
            38 => {
                self.broker.messages.retain(|message| !self.sink.read.contains(&message.serial));
                return "retention";
            }
            _ => {
                let disk = &mut self.gateways[at].disk;
                disk.events.retain(|seq, _| *seq > disk.confirmed);
                return "drain";
            }
        }
        "restore gateway"
    }

    fn post(&mut self, at: usize) {
        for _ in 0..=self.below(4) {
            let Gateway { disk, ids, .. } = &mut self.gateways[at];
            let run = ids.runs().current().id;
            disk.last += 1;
            disk.events.insert(disk.last, (run, self.acknowledged.len()));
            self.acknowledged.push((disk.gateway.clone(), run, disk.last));
        }
    }

    /// Opens the producer as the uplink's router does. A name that another gateway holds counts as a trace.
    fn connect(&mut self, at: usize) {
        let held: Vec<_> = self.gateways.iter().filter_map(|gateway| gateway.session.clone()).collect();
        let Gateway { disk, ids, core, session } = &mut self.gateways[at];
        let (name, next) = (ids.name("outbox", "lane", "cluster"), disk.confirmed + 1);
        let route = disk.routes.select(&name, next);
        while session.is_none() {
            let producer = (route.partition(&disk.gateway, self.broker.partitions), route.producer(&name));
            let verify = |id: &u64| if self.bug == Some(Bug::NoTrace) { Ok(ids.seq(*id)) } else { ids.verify(*id) };
            let last = self.broker.last_ids.get(&producer).map(verify).transpose();
            let Some(last) = last.ok().filter(|_| !held.contains(&producer)) else {
                route.rename(self.random.below(u64::MAX), next);
                *core = Resume::new(disk.confirmed, LIMITS);
                continue;
            };
            route
                .first_absent(last)
                .into_iter()
                .filter(|_| self.bug != Some(Bug::NoResend))
                .for_each(|from| core.rewind(from));
            core.opened(last);
            *session = Some(producer);
        }
    }

    /// Sends the waiting events. Unless `is_reliable`, the link may break before any message or receipt.
    fn deliver(&mut self, at: usize, is_reliable: bool) -> Result<(), String> {
        let mut has_started = self.gateways[at].session.as_ref().map(|_| self.gateways[at].ids.runs().current().id);
        self.connect(at);
        let Gateway { disk, ids, core, session } = &mut self.gateways[at];
        let producer = session.clone().unwrap();
        while disk.events.range(core.next()..).next().is_some() {
            let (mut effects, mut batches, mut open) = (Vec::new(), Vec::new(), Vec::new());
            for &seq in disk.events.range(core.next()..).map(|(seq, _)| seq).take(2) {
                if !core.has_capacity(seq, 1) {
                    break;
                }
                core.handle(Input::Event { seq, bytes: 1 }, &mut effects);
                for effect in effects.drain(..) {
                    match effect {
                        Effect::Append => open.push(seq),
                        Effect::SendBatch(_) => batches.push(std::mem::take(&mut open)),
                        Effect::SendSingle { .. } => batches.push(vec![seq]),
                        other => return Err(format!("event {seq} has the effect {other:?}")),
                    }
                }
            }
            core.handle(Input::Flush, &mut effects);
            for batch in batches.into_iter().chain((!open.is_empty()).then_some(open)) {
                let (lowest, highest) = (ids.id(batch[0]), ids.id(batch[batch.len() - 1]));
                let duplicate = self.broker.last_ids.get(&producer).is_some_and(|last| lowest <= *last);
                for &seq in &batch {
                    let (run, payload) = (ids.runs().at(seq).unwrap().clone(), disk.events[&seq].1);
                    let has_start = has_started.replace(run.id) != Some(run.id) || run.first == seq;
                    if duplicate {
                        ensure!(self.ever_in_a_topic.contains(&payload), "the broker dropped event {seq} for another");
                        continue;
                    }
                    let serial = self.random.below(u64::MAX);
                    self.broker.messages.push(Message { serial, partition: producer.0, run, has_start, seq, payload });
                    self.broker.last_ids.insert(producer.clone(), highest);
                    self.ever_in_a_topic.insert(payload);
                }
                if !is_reliable && self.random.below(5) == 0 {
                    *session = None;
                    return Ok(());
                }
                core.handle(Input::Receipt { seq: batch[0], duplicate }, &mut effects);
                ensure!(!effects.iter().any(|effect| matches!(effect, Effect::Restart(_))), "{effects:?}");
                disk.confirmed = disk.confirmed.max(core.next() - 1);
            }
            if core.needs_probe() {
                core.probed(self.broker.last_ids.get(&producer).map(|id| ids.seq(*id)));
            }
        }
        Ok(())
    }

    fn report(&mut self, at: usize) {
        let Gateway { disk, ids, .. } = &self.gateways[at];
        let of_run = |(run, last): (&Run, Seq)| {
            let (id, after) = (run.id.to_string(), run.after.map(|id| id.to_string()));
            RunProgress { id, first: run.first, last, after, closed: run.closed }
        };
        let runs = ids.runs().recent(disk.last).into_iter().map(of_run).collect();
        let progress = LaneProgress { lane: "lane".to_owned(), confirmed: disk.confirmed, runs, losses: Vec::new() };
        self.broker.reports.push((disk.gateway.clone(), progress));
    }

    /// Stores the messages that the sink has not read, reads all reports again, and restarts from the checkpoint.
    fn consume(&mut self) -> Result<(), String> {
        let Sink { audit, read, stored, reported } = &mut self.sink;
        for Message { partition, run, has_start, seq, payload, .. } in
            self.broker.messages.iter().filter(|m| read.insert(m.serial))
        {
            let (name, after) = (format!("{}.{}.lane", run.gateway, run.id), run.after.map(|id| id.to_string()));
            if *has_start {
                audit.start(&name, RunStart { first: run.first, after: after.as_deref() });
            }
            match audit.observe(&name, *seq, EventArrival { partition: *partition, at_ms: 1, is_redelivery: false }) {
                Verdict::Duplicate => ensure!(stored.contains(payload), "the sink dropped event {seq} for another"),
                _ => ensure!(stored.insert(*payload), "the sink stored event {seq} twice"),
            }
        }
        for (gateway, progress) in &self.broker.reports {
            for run in &progress.runs {
                reported.entry(run.id.clone()).and_modify(|last| *last = run.last.max(*last)).or_insert(run.last);
            }
            if self.bug != Some(Bug::NoProgressReports) {
                audit.report(gateway, progress);
            }
        }
        let mut checkpoint = Vec::new();
        audit.snapshot(&mut checkpoint);
        *audit = LaneAudit::restore(&checkpoint).unwrap();
        Ok(())
    }

    /// Lets everything run without faults, then checks the fate of every acknowledged event.
    fn check(&mut self) -> Result<(), String> {
        for at in 0..self.gateways.len() {
            self.deliver(at, true)?;
            self.report(at);
        }
        self.consume()?;
        let streams: BTreeMap<&str, Summary> = self.sink.audit.summaries().collect();
        let took = |steps: &[&str]| steps.iter().all(|step| self.steps.contains(step));
        let may_lose = took(&["restore gateway"])
            || took(&["restore broker", "clone"])
            || took(&["restore broker", "drain"])
            || took(&["restore sink", "retention"]);
        for (payload, (name, run, seq)) in self.acknowledged.iter().enumerate() {
            let (id, stream) = (run.to_string(), streams.get(&*format!("{name}.lane")));
            let listed = stream.and_then(|stream| stream.runs.iter().find(|listed| *listed.run == id));
            let is_named = listed.is_some_and(|run| run.missing_ranges.iter().any(|gap| (gap.0..=gap.1).contains(seq)));
            if self.sink.stored.contains(&payload) {
                ensure!(!is_named, "event {seq} is stored and missing");
                continue;
            }
            ensure!(may_lose, "event {seq} was lost after nothing but {:?}", self.steps);
            let is_on_disk = |gateway: &Gateway| {
                gateway.disk.events.get(seq).is_some_and(|event| event.1 == payload && *seq > gateway.disk.confirmed)
            };
            ensure!(!self.gateways.iter().any(is_on_disk), "event {seq} still waits");
            // A run that the audit knows is either listed, or complete and ended.
            let was_reported = self.sink.reported.get(&id).is_some_and(|last| seq <= last);
            let is_unknown = listed.map_or(!self.sink.reported.contains_key(&id), |run| {
                !run.end_known && !(run.first..=run.last).contains(seq)
            });
            // The audit cannot know what became of a disk if no gateway of that name reports again.
            let is_abandoned = self.gateways.iter().all(|gateway| gateway.disk.gateway != *name);
            let is_waiting = is_abandoned && stream.is_some_and(|stream| stream.waiting > 0);
            ensure!(
                is_named || is_waiting || !was_reported && is_unknown,
                "event {seq} of run {id} is gone silently: {stream:?}"
            );
        }
        let delivered: u64 = streams.values().map(|stream| stream.delivered).sum();
        ensure!(delivered == self.sink.stored.len() as u64, "the audit counts {delivered} events");
        ensure!(may_lose || streams.values().all(|stream| stream.missing == 0), "a false gap: {streams:?}");
        if self.steps.is_empty() {
            let in_topic: Vec<Payload> = self.broker.messages.iter().map(|message| message.payload).collect();
            ensure!(in_topic.iter().copied().eq(0..self.acknowledged.len()), "twice or out of order: {in_topic:?}");
        }
        Ok(())
    }
}

/// Returns the number of acknowledged events, and of those that are not stored. Every eighth run makes no copies.
fn run(seed: u64, bug: Option<Bug>) -> Result<(usize, usize), String> {
    let mut world = World::new(seed, bug);
    (0..=world.below(STEPS)).try_for_each(|_| world.step(!seed.is_multiple_of(8)))?;
    world.check()?;
    Ok((world.acknowledged.len(), world.acknowledged.len() - world.sink.stored.len()))
}

#[test]
fn simulated_clones_and_backup_restores_never_lose_an_event_silently() {
    let runs = size(1000, 10_000);
    let outcomes = seeds(runs).map(|seed| run(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
    let (events, gone) = outcomes.fold((0, 0), |sum, run| (sum.0 + run.0, sum.1 + run.1));
    println!("{runs} runs, {events} events, {gone} of them destroyed by the steps");
    assert!(gone > 0, "no step destroyed anything");
}

#[test]
fn backup_restore_simulation_detects_each_injected_bug() {
    for bug in [Bug::OneRun, Bug::NoTrace, Bug::NoProgressReports, Bug::NoResend] {
        let found = (0..10_000).find_map(|seed| run(seed, Some(bug)).err());
        println!("{bug:?}: {}", found.unwrap_or_else(|| panic!("{bug:?} was not found")));
    }
}
