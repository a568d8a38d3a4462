//! Tracks the sequence numbers of one run of a gateway. [pure]

use super::intervals::{Intervals, Outcome};
use super::losses::Loss;
use super::{EventArrival, Verdict};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunAudit {
    pub id: Box<str>,
    /// The run's first sequence number, or 0 until an event or a report names it.
    pub first: u64,
    /// The run that holds the event before `first`.
    pub after: Option<Box<str>>,
    pub seen: Intervals,
    /// Highest sequence number that the gateway has reported for this run.
    pub reported: u64,
    /// Highest sequence number of this run that a successor names as the event before its first, or 0.
    pub succeeded_at: u64,
    /// Whether the run's end is known, because the gateway stopped cleanly or an operator closed the stream.
    pub closed: bool,
    /// The losses that the gateway reported during this run, sorted. They may lie in the run's predecessors.
    pub losses: Vec<Loss>,
    pub accepted: Acceptance,
    /// The partition of the latest event, and the highest sequence number that arrived there.
    pub latest: (u32, u64),
}

/// The part of a run whose gaps an operator has accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acceptance {
    /// Highest accepted sequence number, or 0.
    pub through: u64,
    /// [`RunAudit::reported`] at that time. Numbers that the gateway reports later are checked again, so that accepting
    /// the gap before a forged number does not blind the audit.
    pub reported: u64,
}

impl RunAudit {
    /// Records an event. Also returns whether it arrived after a later one in the same partition.
    pub fn observe(&mut self, seq: u64, arrival: EventArrival) -> (Verdict, bool) {
        match self.seen.insert(seq) {
            Outcome::Known => return (Verdict::Duplicate, false),
            // A redelivered event was stored on its first delivery, because entries are accepted without gaps (see
            // `contiguity`).
            Outcome::Forgotten if arrival.is_redelivery => return (Verdict::Duplicate, false),
            Outcome::Forgotten => {
                self.seen.count_forgotten();
                return (Verdict::Unchecked, false);
            }
            Outcome::New => {}
        }
        let is_overtaken = self.latest.0 == arrival.partition && seq < self.latest.1;
        if !is_overtaken {
            self.latest = (arrival.partition, seq);
        }
        (Verdict::New, is_overtaken)
    }

    /// Returns the highest sequence number that the run is known to have assigned.
    pub fn last(&self) -> u64 {
        self.seen.highest().max(self.reported).max(self.succeeded_at)
    }

    /// Returns the lowest sequence number that the run is known to have assigned.
    pub fn lowest(&self) -> u64 {
        match self.seen.floor() {
            0 if self.seen.count() == 0 => self.last(),
            0 => self.seen.lowest(),
            _ => self.first.max(1),
        }
    }
}
