//! Restores the trial state machine from disk at startup, and decides which configuration runs first. [pure]

use super::machine::{Machine, Phase, turn_after};
use super::record::{Config, Failure, Outcome, Place, Reason, Record, RecordError, Slot, Stage};
use super::{Action, Digest, Millis, Number, Policy, STARTS_MAX};

/// Identifies an intact document in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The assignment for which the document was written.
    pub number: Number,
    pub digest: Digest,
}

/// The trial record and the slots, as read from disk at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The record, or `Ok(None)` if its file does not exist.
    pub record: Result<Option<Record>, RecordError>,
    /// Slots A and B. An entry is `None` if the slot is empty or damaged.
    pub slots: [Option<Stored>; 2],
}

impl Found {
    fn holds(&self, place: &Place) -> bool {
        match *place {
            Place::Local => true,
            Place::Slot { slot, digest } => {
                let [a, b] = &self.slots;
                let stored = if slot == Slot::A { a } else { b };
                stored.is_some_and(|s| s.digest == digest)
            }
        }
    }
}

impl Machine {
    /// Restores the state machine from the files on disk. Nothing runs before the first [`Action::Apply`].
    ///
    /// If the record is damaged, or missing while a slot is filled, the local configuration runs and a fallback is
    /// reported. Numbers below the newest slot's count as decided, so the cloud's current assignment is tried as if it
    /// were new.
    pub fn start(policy: Policy, found: &Found, now: Millis) -> (Self, Vec<Action>) {
        let newest = found.slots.iter().flatten().map(|s| s.number).max();
        let mut machine = match (&found.record, newest) {
            (Ok(Some(record)), _) => Self::new(policy, record.clone(), true),
            (Ok(None), None) => Self::new(policy, Record::default(), false),
            (lost, newest) => {
                let mut machine = Self::new(policy, Record::default(), false);
                let why = lost.as_ref().err().map_or("the trial record is missing".to_owned(), ToString::to_string);
                let failure = Failure::new(Reason::RecordDamaged, format!("{why}; running the local configuration"));
                machine.record.settled = newest.unwrap_or_default().before();
                machine.record.report(newest.unwrap_or_default(), Outcome::Fallback, Some(failure));
                machine.changed();
                machine
            }
        };
        machine.check_committed(found);
        machine.take_candidate_up(found, now);
        if machine.running.generation == 0 && !matches!(machine.phase, Phase::Counting(_)) {
            machine.apply_committed();
        }
        let actions = machine.handle(now, super::Input::Tick);
        (machine, actions)
    }

    fn check_committed(&mut self, found: &Found) {
        let committed = self.record.committed;
        if !found.holds(&committed.place) {
            let failure =
                Failure::new(Reason::SlotDamaged, "the committed document cannot be read; running the local configuration");
            self.record.report(committed.number, Outcome::Fallback, Some(failure));
            self.record.committed = Config { number: Number::default(), place: Place::Local };
            // No newer assignment was decided, so allow the same one to be accepted again.
            if self.record.settled == committed.number {
                self.record.settled = committed.number.before();
            }
            self.changed();
        }
    }

    fn take_candidate_up(&mut self, found: &Found, now: Millis) {
        let Some(candidate) = &mut self.record.candidate else { return };
        if !found.holds(&candidate.config.place) {
            let failure = Failure::new(Reason::SlotDamaged, "the document on trial cannot be read");
            self.settle(Outcome::Reverted, Some(failure));
            return;
        }
        // After a restart the network, especially a modem, may need longer than the trial timeout to come up.
        candidate.grounded = false;
        if candidate.stage == Stage::Waiting {
            let soon = self.policy.confirm_ms.saturating_add(self.policy.control_ms);
            let turn = now.saturating_add(turn_after(candidate.turns).min(soon));
            self.phase = Phase::Waiting { turn };
            return;
        }
        if candidate.starts >= STARTS_MAX {
            let detail = format!("the process was started more than {STARTS_MAX} times during the trial");
            self.settle(Outcome::Reverted, Some(Failure::new(Reason::TooManyStarts, detail)));
            return;
        }
        candidate.starts += 1;
        self.changed();
        self.phase = Phase::Counting(self.revision());
    }
}
