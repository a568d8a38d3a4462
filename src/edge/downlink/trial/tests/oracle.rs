//! Checks the trial invariants, using only the state machine's outputs and disk writes.

use std::collections::{BTreeMap, BTreeSet};

use strum::VariantArray as _;

use super::world::{Disk, DocumentBehavior, document_of};
use crate::trial::{
    ATTEMPTS_MAX, Action, AssignmentNumber, ConfigFailureReason, ConfigSource, DocumentDigest, Input, Outcome, Report,
    STARTS_MAX, Slot, Stage, TrialRecord,
};

#[derive(Default)]
pub struct Oracle {
    assigned: BTreeMap<AssignmentNumber, Option<DocumentDigest>>,
    /// Durable outcomes by assignment number.
    pub decided: BTreeMap<AssignmentNumber, Outcome>,
    /// Assignments that had a probe acknowledged while they were running.
    acknowledged: BTreeSet<AssignmentNumber>,
    acknowledged_reports: BTreeSet<u64>,
    /// Reports that the cloud has received.
    pub seen: BTreeMap<u64, Report>,
    loads: BTreeMap<AssignmentNumber, u8>,
    started_on_trial: Option<AssignmentNumber>,
    candidate: Option<AssignmentNumber>,
    /// The link went down while the candidate ran, or the process ended.
    pub disturbed: bool,
    pub crashes: u32,
    /// The record was lost, so the next one starts from scratch.
    is_damaged: bool,
    /// The disk has lost data at some point in this history.
    was_damaged: bool,
    /// Whether to assert that a good document is reverted only after a disturbance.
    pub is_just: bool,
}

impl Oracle {
    pub fn assigned(&mut self, number: AssignmentNumber, digest: Option<DocumentDigest>) {
        self.assigned.insert(number, digest);
    }

    /// Records that earlier decisions were lost from disk.
    pub fn damaged(&mut self) {
        self.decided.clear();
        self.seen.clear();
        self.loads.clear();
        self.acknowledged_reports.clear();
        (self.is_damaged, self.was_damaged) = (true, true);
    }

    pub fn crashed(&mut self) {
        self.crashes += 1;
        self.candidate = None;
        self.disturbed = true;
    }

    pub fn started(&mut self, disk: &TrialRecord, machine: &TrialRecord) {
        let on_trial =
            |r: &TrialRecord| r.candidate.as_ref().filter(|c| c.stage == Stage::OnTrial).map(|c| c.config.number);
        self.started_on_trial = on_trial(disk).filter(|_| on_trial(machine).is_some());
    }

    pub fn given(&mut self, input: &Input, running: Option<ConfigSource>) {
        match input {
            Input::ProbeAcknowledged { .. } => {
                let place = self.candidate.and_then(|n| self.assigned[&n]);
                if running.is_some_and(|r| r.digest() == place) {
                    self.acknowledged.extend(self.candidate);
                }
            }
            Input::ReportAcknowledged { seq } => {
                self.acknowledged_reports.insert(*seq);
            }
            _ => {}
        }
    }

    pub fn link_went_down(&mut self) {
        self.disturbed |= self.candidate.is_some();
    }

    pub fn acts(&mut self, action: &Action, disk: &Disk, connected: bool) {
        match action {
            Action::Apply { source: place, .. } => self.applies(place, disk, connected),
            Action::Report(report) => {
                let record = disk.record();
                let durable = record.reports.contains(report) || record.last.as_ref() == Some(report);
                assert!(durable, "{report:?} leaves before it is durable");
                let known = self.seen.insert(report.seq, report.clone());
                assert!(known.is_none_or(|k| k == *report), "one number, two reports: {report:?}");
            }
            _ => {}
        }
    }

    fn applies(&mut self, place: &ConfigSource, disk: &Disk, connected: bool) {
        assert!(disk.holds(place), "{place:?} is to run and is not there");
        let record = disk.record();
        self.candidate = None;
        let on_trial = record.candidate.as_ref().filter(|c| c.stage == Stage::OnTrial && c.config.source == *place);
        if let Some(candidate) = on_trial {
            let number = candidate.config.number;
            assert!(!self.decided.contains_key(&number), "{number} runs again after {:?}", self.decided[&number]);
            assert!(number > record.committed.number, "{number} would displace {}", record.committed.number);
            (self.candidate, self.disturbed) = (Some(number), !connected);
            if self.started_on_trial.take() == Some(number) {
                let loads = self.loads.entry(number).or_default();
                *loads += 1;
                assert!(*loads <= STARTS_MAX, "{number} was loaded by {loads} starts");
                self.disturbed = true;
            }
            return;
        }
        // A fallback after link loss returns to a previously committed configuration, without waiting for a disk write.
        let is_last_resort =
            *place == ConfigSource::Local || record.previous.is_some_and(|before| before.source == *place);
        assert!(*place == record.committed.source || is_last_resort, "{place:?} runs without a durable decision");
    }

    pub fn written(&mut self, before: &Disk, after: &Disk) {
        let (old, new) = (before.record(), after.record());
        for (i, slot) in Slot::VARIANTS.iter().copied().enumerate() {
            if before.slots[i] != after.slots[i] {
                assert!(
                    !matches!(old.committed.source, ConfigSource::Slot { slot: s, .. } if s == slot),
                    "overwritten"
                );
                assert!(old.candidate.is_none(), "a slot is written while a candidate is on disk");
            }
        }
        if before.record != after.record && std::mem::take(&mut self.is_damaged) {
            return;
        }
        let lost_its_link = |r: &Report| {
            (r.number, r.failure.as_ref().map(|f| f.reason))
                == (old.committed.number, Some(ConfigFailureReason::LinkLost))
                && !old.reports.contains(r)
        };
        let taken_back = new.reports.iter().any(lost_its_link);
        assert!(taken_back || new.committed.number >= old.committed.number, "{old:?} → {new:?}");
        assert!(new.settled >= old.settled && new.settled >= new.committed.number);
        if taken_back {
            let proven = self.acknowledged.contains(&new.committed.number);
            let is_known = new.committed.source == ConfigSource::Local || old.previous == Some(new.committed);
            assert!(is_known || proven, "{old:?} → {new:?}");
            assert_ne!(old.committed.source, ConfigSource::Local, "the own file is the last resort");
        } else if new.committed.source != old.committed.source {
            let number = new.committed.number;
            assert!(self.acknowledged.contains(&number), "{number} is committed unproven");
            assert_eq!(document_of(&new.committed.source).kind, DocumentBehavior::Good, "committed");
        } else if new.committed.number != old.committed.number {
            assert_eq!(self.assigned[&new.committed.number], new.committed.source.digest());
        }
        if let Some(candidate) = &new.candidate {
            let number = candidate.config.number;
            assert_eq!(self.assigned[&number], candidate.config.source.digest());
            assert!(!self.decided.contains_key(&number), "{number} is decided and on trial");
            assert!(candidate.attempts <= ATTEMPTS_MAX && candidate.starts <= STARTS_MAX, "{candidate:?}");
            let is_new = old.candidate.as_ref().is_none_or(|c| c.config.number != number);
            assert!(!is_new || number > old.committed.number);
        }
        let lost = |r: &&Report| !new.reports.contains(r) && !self.acknowledged_reports.contains(&r.seq);
        let lost = old.reports.iter().filter(lost).count() as u64;
        assert!(lost <= new.reports_dropped - old.reports_dropped, "reports are lost: {old:?} → {new:?}");
        for report in &new.reports {
            if !old.reports.contains(report) {
                self.decides(report);
            }
        }
    }

    fn decides(&mut self, report: &Report) {
        let reason = report.failure.as_ref().map(|f| f.reason);
        if matches!(reason, Some(ConfigFailureReason::RecordDamaged | ConfigFailureReason::SlotDamaged)) {
            assert!(self.was_damaged, "the disk is blamed: {report:?}");
        }
        if report.outcome == Outcome::Fallback {
            // The document may still run later.
            self.decided.remove(&report.number);
            return;
        }
        let before = self.decided.insert(report.number, report.outcome);
        assert_eq!(before, None, "{} is decided again: {report:?}", report.number);
        let Some(Some(digest)) = self.assigned.get(&report.number) else { return };
        let good = document_of(&ConfigSource::Slot { slot: Slot::A, digest: *digest }).kind == DocumentBehavior::Good;
        if self.is_just && good && report.outcome == Outcome::Reverted {
            match reason {
                Some(ConfigFailureReason::NotConnected | ConfigFailureReason::NotAcknowledged) => {
                    assert!(self.disturbed, "a good document is blamed: {report:?}");
                }
                Some(ConfigFailureReason::TooManyStarts) => assert!(self.crashes > u32::from(STARTS_MAX)),
                Some(ConfigFailureReason::LinkUnsteady) => {}
                other => panic!("a good document is reverted: {other:?}"),
            }
        }
    }

    /// Asserts that the cloud received every outcome, except for up to `dropped`.
    pub fn all_was_told(&self, dropped: u64) {
        let told: BTreeSet<AssignmentNumber> = self.seen.values().map(|r| r.number).collect();
        let untold = self.decided.keys().filter(|n| !told.contains(n)).count() as u64;
        assert!(untold <= dropped, "{untold} outcomes were never told, {dropped} were dropped");
    }
}
