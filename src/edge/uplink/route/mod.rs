//! Chooses the partition and the producer name of a lane, and detects that a copy of the outbox has used it. `[pure]`
//!
//! A stream lives in one partition, and keeps its producer name across runs, so that Pulsar removes repeats after
//! `kill -9`. But Pulsar drops whatever is not above the name's last sequence ID, and a copy of this outbox may have
//! raised it. So each sequence ID carries a tag of its event's run, which shows who wrote the last one.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use tidegate_pulsar::murmur;
use tidegate_storage::outbox::{Runs, Seq};

/// Number of low bits of a sequence ID that hold the tag. One copy in a million has the same tag. Pulsar then drops
/// its events, and the audit shows them as missing.
const TAG_BITS: u32 = 20;

/// A lane takes a new producer name after 2^42 events, because Pulsar's sequence IDs have 63 bits.
const CYCLE_BITS: u32 = 42;

/// Maximum number of saved routes. A lane needs one per cluster.
const ROUTES_MAX: usize = 12;

/// The saved routes of one lane, by the producer name without its suffix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    current: String,
    routes: BTreeMap<String, Route>,
}

/// Where a lane delivers in one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    partition: Option<u32>,
    /// Distinguishes this outbox from its copies. Empty until one is found.
    suffix: String,
    /// First sequence number sent on this route. Earlier events went to another cluster or used another producer name.
    since: Seq,
    /// Whether the broker was found to remember no sequence IDs.
    pub is_dedup_off: bool,
}

impl Routes {
    /// Switches to the route of the producer `name`. `next` is the lane's first unconfirmed event.
    pub fn select(&mut self, name: &str, next: Seq) -> &mut Route {
        if self.routes.len() >= ROUTES_MAX && !self.routes.contains_key(name) {
            self.routes.clear();
        }
        let route = self.routes.entry(name.to_owned()).or_default();
        if self.current != name {
            self.current = name.to_owned();
            route.since = next;
        }
        route
    }

    /// Returns the producer name and the route that were selected last.
    pub fn current(&self) -> (&str, Route) {
        (&self.current, self.routes.get(&self.current).cloned().unwrap_or_default())
    }

    /// Returns the producer name and the route that the lane last used, if they belong to `cluster`.
    pub fn current_at(&self, cluster: &str) -> Option<(String, Route)> {
        let (_, at) = self.current.rsplit_once('@')?;
        let route = self.routes.get(&self.current).filter(|_| at.split('+').next() == Some(cluster))?;
        Some((self.current.clone(), route.clone()))
    }
}

impl Route {
    pub fn producer(&self, name: &str) -> String {
        format!("{name}{}", self.suffix)
    }

    /// Returns the stream's partition among `count`, which must not be 0. The first call chooses it by the gateway's
    /// name, so later partitions serve only new streams.
    pub fn partition(&mut self, gateway: &str, count: u32) -> u32 {
        let saved = self.partition.filter(|partition| *partition < count);
        *self.partition.insert(saved.unwrap_or_else(|| murmur::java(gateway.as_bytes()) % count))
    }

    /// Switches to a new producer name, because a copy of this outbox uses the current one.
    /// `next` is the lane's first unconfirmed event.
    pub fn rename(&mut self, random: u64, next: Seq) {
        self.suffix = format!("~{:08x}", random as u32);
        self.since = next;
    }

    /// Returns the first sequence number of this route that the broker lacks, or `None` if the broker cannot tell.
    /// `last` is the newest event that the broker has from this producer.
    ///
    /// If the broker confirmed that number earlier, it was restored from a backup or has forgotten the producer.
    pub fn first_absent(&self, last: Option<Seq>) -> Option<Seq> {
        (last.is_some() || !self.is_dedup_off).then(|| self.since.max(last.unwrap_or(0) + 1))
    }
}

/// The broker's last sequence ID belongs to an event that this outbox does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a copy of this gateway's disk has delivered another event {0}, so the disk was cloned or restored; continuing \
     under a new producer name"
)]
pub struct CopyTrace(Seq);

/// Converts between a lane's sequence numbers and Pulsar's sequence IDs.
#[derive(Clone, Debug)]
pub struct SequenceIds {
    runs: Arc<Runs>,
    /// The number of times that the sequence IDs have wrapped around.
    cycle: u64,
}

impl SequenceIds {
    /// Creates the IDs of a lane whose newest event is `last`.
    pub fn new(runs: Arc<Runs>, last: Seq) -> Self {
        Self { runs, cycle: last >> CYCLE_BITS }
    }

    /// Returns the producer name for `cluster`, without the suffix of its [`Route`].
    ///
    /// It names the cluster because deduplication state is replicated with the messages. Otherwise a producer that
    /// failed over and came back would have its events dropped as duplicates.
    pub fn name(&self, incarnation: &str, lane: &str, cluster: &str) -> String {
        let cycle = if self.cycle > 0 { format!("+{}", self.cycle) } else { String::new() };
        format!("{}.{incarnation}.{lane}@{cluster}{cycle}", self.runs.current().gateway)
    }

    pub fn runs(&self) -> &Runs {
        &self.runs
    }

    pub fn id(&self, seq: Seq) -> u64 {
        (seq - self.base()) << TAG_BITS | self.runs.at(seq).map_or(0, |run| run.id.0 % (1 << TAG_BITS))
    }

    pub fn seq(&self, id: u64) -> Seq {
        self.base() + (id >> TAG_BITS)
    }

    /// Returns the event with the broker's last sequence ID, if this outbox has assigned it.
    ///
    /// An event before all known runs passes, because Pulsar drops none of the events that are left.
    pub fn verify(&self, id: u64) -> Result<Seq, CopyTrace> {
        let seq = self.seq(id);
        if self.runs.at(seq).is_none() || self.id(seq) == id { Ok(seq) } else { Err(CopyTrace(seq)) }
    }

    /// Returns the sequence number of ID 0. It lies half a cycle before this cycle, so the backlog still gets IDs.
    fn base(&self) -> Seq {
        (self.cycle << CYCLE_BITS).saturating_sub(1 << (CYCLE_BITS - 1))
    }
}

#[cfg(test)]
mod tests;
