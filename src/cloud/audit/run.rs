//! Tracks the sequence numbers of one run of a gateway. `[pure]`

use std::fmt;

use super::intervals::{Intervals, Outcome};
use super::losses::Loss;
use super::retired::RetiredRun;
use super::{EventArrival, Verdict};

/// A run's ID as a number. A gateway's IDs are 16 hexadecimal digits, and any other ID is hashed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RunKey(pub u64);

impl RunKey {
    pub fn of(id: &str) -> Self {
        if id.len() == 16
            && let Ok(number) = u64::from_str_radix(id, 16)
        {
            return Self(number);
        }
        let mut hash = [0; 8];
        blake3::Hasher::new().update(id.as_bytes()).finalize_xof().fill(&mut hash);
        Self(u64::from_le_bytes(hash))
    }
}

/// Writes an ID that has this key.
impl fmt::Display for RunKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunAudit {
    pub id: Box<str>,
    pub key: RunKey,
    /// The run's first sequence number, or 0 until an event or a report names it.
    pub first: u64,
    /// The run that holds the event before `first`.
    pub after: Option<RunKey>,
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
    pub fn new(id: &str) -> Self {
        Self { id: id.into(), key: RunKey::of(id), ..Self::default() }
    }

    /// Tracks a run again that was complete when it was retired.
    pub fn from_retired(id: &str, run: &RetiredRun) -> Self {
        Self {
            first: run.origin.first,
            after: run.origin.after,
            seen: Intervals::of_range(run.origin.first, run.last),
            reported: run.last,
            closed: run.closed,
            ..Self::new(id)
        }
    }

    /// Returns whether every event from `first` to the last known one has arrived.
    pub fn is_complete_from(&self, first: u64) -> bool {
        self.seen.floor() == 0 && self.seen.iter().eq([(first, self.last())])
    }

    /// Returns whether the gateway has stopped, or has started another run.
    pub fn has_ended(&self) -> bool {
        self.closed || self.succeeded_at > 0
    }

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
