//! Simulates a gateway around the trial state machine: a failing disk, an unreliable link, moving brokers, documents of
//! every kind, and responses that are late, reordered or lost.

use std::collections::{BTreeMap, VecDeque};

use strum::VariantArray as _;

use super::nth;
use super::oracle::Oracle;
use crate::trial::{
    Action, ConfigSource, DocumentDigest, Input, Machine, Millis, OfferedConfig, Slot, SlotContents, StoredDocument,
    TrialPolicy, TrialRecord,
};

/// The effect of a document on the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub enum DocumentBehavior {
    /// Works as long as the broker is at the document's address.
    Good,
    NotConnected,
    NotAcknowledged,
    Unhealthy,
    NotApplied,
    /// Applying the document never finishes.
    Hangs,
    /// Applying the document crashes the process.
    Crashes,
}

/// A simulated document. Kind 255 stands for the local configuration alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Document {
    pub kind: DocumentBehavior,
    /// Index of the broker address (one of two) that the document uses.
    pub broker: u8,
    pub variant: u8,
}

impl Document {
    pub fn digest(&self) -> DocumentDigest {
        let mut digest = [self.variant; 32];
        digest[0] = DocumentBehavior::VARIANTS.iter().position(|k| *k == self.kind).unwrap() as u8;
        digest[1] = self.broker;
        digest
    }
}

pub fn document_of(place: &ConfigSource) -> Document {
    let local = Document { kind: DocumentBehavior::Good, broker: 0, variant: 0 };
    place.digest().map_or(local, |d| Document {
        kind: DocumentBehavior::VARIANTS[usize::from(d[0])],
        broker: d[1],
        variant: d[2],
    })
}

/// Failure mode of the simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    None,
    /// The write fails and changes nothing.
    Refuses,
    /// The data is written, but the directory sync fails and returns an error.
    WritesAndRefuses,
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub record: Option<Vec<u8>>,
    pub slots: [Option<StoredDocument>; 2],
}

impl Disk {
    pub fn found(&self) -> SlotContents {
        let record = self.record.as_deref().map(TrialRecord::decode).transpose();
        SlotContents { record, slots: self.slots }
    }

    pub fn record(&self) -> TrialRecord {
        self.found().record.ok().flatten().unwrap_or_default()
    }

    pub fn holds(&self, place: &ConfigSource) -> bool {
        match place {
            ConfigSource::Local => true,
            ConfigSource::Slot { slot, digest } => {
                self.slots[usize::from(*slot == Slot::B)].is_some_and(|s| s.digest == *digest)
            }
        }
    }
}

pub struct World {
    pub policy: TrialPolicy,
    pub now: Millis,
    pub disk: Disk,
    pub fault: DiskFault,
    pub link: bool,
    pub broker: u8,
    pub machine: Machine,
    /// Actions not yet performed, in order.
    pub actions: VecDeque<Action>,
    /// Responses not yet delivered; they may arrive in any order.
    pub answers: Vec<Input>,
    pub oracle: Oracle,
    pub newest_offer: u64,
    /// Assignments by number. `None` marks a document that is invalid on this gateway.
    assigned: BTreeMap<u64, Option<Option<DocumentDigest>>>,
    /// Generation, place, applied, connected.
    running: Option<(u64, ConfigSource, bool, bool)>,
    /// The configuration that the control link is probing: generation, location, connected.
    looking: Option<(u64, ConfigSource, bool)>,
    /// Durable steps so far.
    pub durable_steps: usize,
    /// The durable step at which the process crashes. If true, it crashes after the write but before the response.
    pub crash_at: Option<(usize, bool)>,
}

impl World {
    pub fn new(policy: TrialPolicy) -> Self {
        let disk = Disk::default();
        let (machine, actions) = Machine::start(policy, &disk.found(), 0);
        Self {
            policy,
            now: 0,
            disk,
            fault: DiskFault::None,
            link: true,
            broker: 0,
            machine,
            actions: actions.into(),
            answers: Vec::new(),
            oracle: Oracle::default(),
            newest_offer: 0,
            assigned: BTreeMap::new(),
            running: None,
            looking: None,
            durable_steps: 0,
            crash_at: None,
        }
    }

    pub fn crash(&mut self) {
        self.oracle.crashed();
        (self.running, self.looking) = (None, None);
        self.answers.clear();
        // The monotonic clock restarts with the process.
        self.now = 0;
        let (machine, actions) = Machine::start(self.policy, &self.disk.found(), self.now);
        (self.machine, self.actions) = (machine, actions.into());
        self.oracle.started(&self.disk.record(), self.machine.record());
        // The inbox delivers its newest message to every new consumer.
        self.answers.extend(self.assigned.keys().next_back().map(|number| self.message(*number)));
    }

    pub fn give(&mut self, input: Input) {
        self.oracle.given(&input, self.running.map(|r| r.1));
        let actions = self.machine.handle(self.now, input);
        self.actions.extend(actions);
    }

    /// Offers the nth assignment. Numbers may repeat or be stale, but each always refers to the same document.
    pub fn offer(&mut self, number: u64, document: Option<Document>) {
        let digest = document.map(|d| d.digest());
        let digest = *self.assigned.entry(number).or_insert(Some(digest));
        self.oracle.assigned(nth(number), digest.flatten());
        self.deliver(number);
    }

    /// Offers an assignment whose document is invalid on this gateway.
    pub fn reject(&mut self, number: u64) {
        self.assigned.entry(number).or_insert(None);
        self.deliver(number);
    }

    fn deliver(&mut self, number: u64) {
        self.newest_offer = self.newest_offer.max(number);
        let input = self.message(number);
        self.give(input);
    }

    fn message(&self, number: u64) -> Input {
        let (digest, number) = (self.assigned[&number], nth(number));
        let invalid = || Input::Rejected { number, detail: "line 3: unknown key".into() };
        digest.map_or_else(invalid, |digest| Input::Offered(OfferedConfig { number, digest }))
    }

    /// Performs the next pending action.
    pub fn act(&mut self) {
        let Some(action) = self.actions.pop_front() else { return };
        let connected = self.running.is_some_and(|r| r.3);
        self.oracle.acts(&action, &self.disk, connected);
        match action {
            Action::WriteSlot { slot, number, digest } => {
                // As `Slots::write` does.
                if self.disk.record.is_none() {
                    match self.durable(|disk| disk.record = Some(TrialRecord::default().encode())) {
                        None => return,
                        Some(true) => {}
                        Some(false) => {
                            self.answers.push(Input::SlotNotWritten { number, detail: "no space".into() });
                            return;
                        }
                    }
                }
                let answer = match self
                    .durable(|disk| disk.slots[usize::from(slot == Slot::B)] = Some(StoredDocument { number, digest }))
                {
                    None => return,
                    Some(true) => Input::SlotWritten { number },
                    Some(false) => Input::SlotNotWritten { number, detail: "no space".into() },
                };
                self.answers.push(answer);
            }
            Action::Persist { write, record } => {
                let bytes = record.encode();
                let answer = match self.durable(|disk| disk.record = Some(bytes)) {
                    None => return,
                    Some(true) => Input::Persisted { write },
                    Some(false) => Input::NotPersisted { write },
                };
                self.answers.push(answer);
            }
            Action::Apply { generation, source: place } => self.apply(generation, place),
            Action::TryFallbackLink { generation, source: place } => self.look(generation, place),
            Action::Probe { probe } => match self.running {
                Some((_, place, _, true)) if document_of(&place).kind == DocumentBehavior::NotAcknowledged => {
                    self.answers.push(Input::ProbeRefused { probe, detail: "not allowed".into() });
                }
                Some((_, _, _, true)) => self.answers.push(Input::ProbeAcknowledged { probe }),
                _ => {}
            },
            Action::CheckHealth { check } => {
                let sick = self.running.is_some_and(|r| document_of(&r.1).kind == DocumentBehavior::Unhealthy);
                let sick_answer = Input::Unhealthy { check, detail: "exit code 3".into() };
                self.answers.push(if sick { sick_answer } else { Input::Healthy { check } });
            }
            Action::Report(report) => {
                if connected {
                    self.answers.push(Input::ReportAcknowledged { seq: report.seq });
                }
            }
        }
    }

    /// Performs a durable write and returns whether it succeeded, or `None` if the process crashed.
    fn durable(&mut self, write: impl FnOnce(&mut Disk)) -> Option<bool> {
        let step = self.durable_steps;
        self.durable_steps += 1;
        let before = self.disk.clone();
        if self.fault != DiskFault::Refuses && self.crash_at != Some((step, false)) {
            write(&mut self.disk);
        }
        self.oracle.written(&before, &self.disk);
        if self.crash_at.is_some_and(|(at, _)| at == step) {
            self.crash_at = None;
            self.crash();
            return None;
        }
        Some(self.fault == DiskFault::None)
    }

    fn look(&mut self, generation: u64, place: ConfigSource) {
        let Some((running_generation, runs, _, connected)) = &mut self.running else { return };
        *connected = false;
        if *runs == place {
            (*running_generation, self.looking) = (generation, None);
        } else if self.disk.holds(&place) {
            self.looking = Some((generation, place, false));
        } else {
            let detail = "it is not there any more".into();
            self.answers.push(Input::NotApplied { generation, detail });
        }
    }

    fn apply(&mut self, generation: u64, place: ConfigSource) {
        self.looking = None;
        self.running = Some((generation, place, false, false));
        match document_of(&place).kind {
            DocumentBehavior::Crashes => self.crash(),
            DocumentBehavior::NotApplied => {
                self.answers.push(Input::NotApplied { generation, detail: "port 1883 is in use".into() });
            }
            DocumentBehavior::Hangs => {}
            _ => {
                self.running = Some((generation, place, true, false));
                self.answers.push(Input::Applied { generation });
            }
        }
    }

    pub fn reachable(&self, place: &ConfigSource) -> bool {
        let document = document_of(place);
        self.link && document.broker == self.broker && document.kind != DocumentBehavior::NotConnected
    }

    /// Updates the connection state for the running configuration.
    pub fn connect(&mut self) {
        if let Some((generation, place, connected)) = self.looking {
            let reachable = self.reachable(&place);
            self.looking = Some((generation, place, reachable));
            if reachable && !connected {
                self.answers.push(Input::Connected { generation });
            }
            return;
        }
        let Some((generation, place, true, connected)) = self.running else { return };
        let reachable = self.reachable(&place);
        if reachable != connected {
            self.running = Some((generation, place, true, reachable));
            let detail = "connection refused".into();
            let lost = Input::Disconnected { generation, detail };
            self.answers.push(if reachable { Input::Connected { generation } } else { lost });
        }
    }

    /// Delivers one pending response.
    pub fn answer(&mut self, which: usize) {
        if !self.answers.is_empty() {
            let is_link = |input: &Input| matches!(input, Input::Connected { .. } | Input::Disconnected { .. });
            let mut which = which % self.answers.len();
            // Link events come from one task, so they stay in order.
            if is_link(&self.answers[which]) {
                which = self.answers.iter().position(is_link).unwrap();
            }
            let input = self.answers.remove(which);
            self.give(input);
        }
    }

    /// Runs the gateway for `ms` under the current link, broker and disk conditions.
    pub fn run(&mut self, ms: Millis) {
        let mut left = ms;
        loop {
            let mut steps = 0;
            while !self.actions.is_empty() || !self.answers.is_empty() {
                self.act();
                self.connect();
                self.answer(0);
                steps += 1;
                assert!(steps < 10_000, "the machine does not come to rest");
            }
            self.connect();
            if !self.answers.is_empty() {
                continue;
            }
            let wait = self.machine.deadline().map_or(left, |at| at.saturating_sub(self.now).min(left));
            if left == 0 {
                return;
            }
            (self.now, left) = (self.now + wait, left - wait);
            self.give(Input::Tick);
            if wait == 0 && self.actions.is_empty() {
                assert!(self.machine.deadline().is_none_or(|at| at > self.now), "a deadline that has passed stays");
            }
        }
    }
}
