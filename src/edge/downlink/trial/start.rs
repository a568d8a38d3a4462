//! Restores the trial state machine from disk at startup, and decides which configuration runs first. [pure]

use super::machine::{Machine, Phase, next_trial_delay};
use super::record::{
    Config, ConfigFailureReason, ConfigSource, Failure, Outcome, RecordError, Slot, Stage, TrialRecord,
};
use super::{Action, AssignmentNumber, DocumentDigest, Millis, STARTS_MAX, TrialPolicy};

/// Identifies an undamaged configuration document found on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredDocument {
    /// Sequence number under which the cloud assigned this configuration.
    pub number: AssignmentNumber,
    pub digest: DocumentDigest,
}

/// The state file and the two stored configurations from the cloud, as read from disk at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotContents {
    /// The parsed state file, or `Ok(None)` if the file does not exist.
    pub record: Result<Option<TrialRecord>, RecordError>,
    /// The documents in the two configuration files, A and B. An entry is `None` if the file is missing or damaged.
    pub slots: [Option<StoredDocument>; 2],
}

impl SlotContents {
    fn holds(&self, source: &ConfigSource) -> bool {
        match *source {
            ConfigSource::Local => true,
            ConfigSource::Slot { slot, digest } => {
                let [a, b] = &self.slots;
                let stored = if slot == Slot::A { a } else { b };
                stored.is_some_and(|s| s.digest == digest)
            }
        }
    }
}

impl Machine {
    /// Restores the configuration state machine from disk at startup.
    ///
    /// No configuration runs until the first [`Action::Apply`]. If the record is damaged, or missing while a slot is
    /// filled, the local configuration runs and a fallback is reported. Numbers below the newest slot's count as
    /// decided, so the cloud's current assignment is tried as if it were new.
    pub fn start(policy: TrialPolicy, found: &SlotContents, now: Millis) -> (Self, Vec<Action>) {
        let newest = found.slots.iter().flatten().map(|s| s.number).max();
        let mut machine = match (&found.record, newest) {
            (Ok(Some(record)), _) => Self::new(policy, record.clone(), true),
            (Ok(None), None) => Self::new(policy, TrialRecord::default(), false),
            (lost, newest) => {
                let mut machine = Self::new(policy, TrialRecord::default(), false);
                let why = lost.as_ref().err().map_or("the trial record is missing".to_owned(), ToString::to_string);
                let failure =
                    Failure::new(ConfigFailureReason::RecordDamaged, format!("{why}; running the local configuration"));
                machine.record.settled = newest.unwrap_or_default().previous();
                machine.record.report(newest.unwrap_or_default(), Outcome::Fallback, Some(failure));
                machine.mark_changed();
                machine
            }
        };
        machine.check_committed(found);
        machine.resume_candidate(found, now);
        if machine.running.generation == 0 && !matches!(machine.phase, Phase::Counting(_)) {
            machine.apply_committed();
        }
        let actions = machine.handle(now, super::Input::Tick);
        (machine, actions)
    }

    fn check_committed(&mut self, found: &SlotContents) {
        let committed = self.record.committed;
        if !found.holds(&committed.source) {
            let failure = Failure::new(
                ConfigFailureReason::SlotDamaged,
                "the committed document cannot be read; running the local configuration",
            );
            self.record.report(committed.number, Outcome::Fallback, Some(failure));
            self.record.committed = Config { number: AssignmentNumber::default(), source: ConfigSource::Local };
            // No newer assignment was decided, so allow the same one to be accepted again.
            if self.record.settled == committed.number {
                self.record.settled = committed.number.previous();
            }
            self.mark_changed();
        }
    }

    fn resume_candidate(&mut self, found: &SlotContents, now: Millis) {
        let Some(candidate) = &mut self.record.candidate else { return };
        if !found.holds(&candidate.config.source) {
            let failure = Failure::new(ConfigFailureReason::SlotDamaged, "the document on trial cannot be read");
            self.finish(Outcome::Reverted, Some(failure));
            return;
        }
        // After a restart the network, especially a modem, may need longer than the trial timeout to come up.
        candidate.grounded = false;
        if candidate.stage == Stage::Waiting {
            let soon = self.policy.timeout_ms.saturating_add(self.policy.control_ms);
            let next_trial = now.saturating_add(next_trial_delay(candidate.offline_attempts).min(soon));
            self.phase = Phase::Waiting { next_trial };
            return;
        }
        if candidate.starts >= STARTS_MAX {
            let detail = format!("the process was started more than {STARTS_MAX} times during the trial");
            self.finish(Outcome::Reverted, Some(Failure::new(ConfigFailureReason::TooManyStarts, detail)));
            return;
        }
        candidate.starts += 1;
        self.mark_changed();
        self.phase = Phase::Counting(self.revision());
    }
}
