//! Reads entries directly from the topic that a subscription does not deliver although the sink lacks them. Pulsar has
//! skipped them (see [`contiguity`](super::contiguity)), or they were acknowledged before the sink was restored.
//!
//! A gap is usually empty: the subscription is new, a ledger has ended, or an entry is a geo-replication marker without
//! a message.

use std::ops::Range;

use super::checkpoint::{Position, fingerprint};
use tidegate_cloud_config::Pulsar;
use tidegate_topics::{Cluster, EntryId, RawEntry, Start, TopicError, TopicRange, entry_at};

/// Returns whether `topic` has the entry of `position`, and not another one with the same ID.
pub async fn contains(cluster: &Cluster, topic: &str, position: Position) -> Result<bool, TopicError> {
    Ok(entry_at(cluster, topic, position.entry).await?.as_ref().map(fingerprint) == Some(position.fingerprint))
}

/// Reader for a range of entries in one partition.
pub struct GapReader {
    part: Option<TopicRange>,
    range: Range<EntryId>,
}

impl GapReader {
    pub async fn open(pulsar: &Pulsar, topic: &str, range: Range<EntryId>) -> Result<Self, TopicError> {
        let part = if range.is_empty() {
            None
        } else {
            Some(TopicRange::open(&Cluster::of(pulsar)?, topic, Start::At(range.start)).await?)
        };
        Ok(Self { part, range })
    }

    /// Returns the next entry (a message or a batch), or `None` at the end of the range or of the topic. Must not be
    /// called again after an error or a cancellation.
    pub async fn next(&mut self) -> Result<Option<RawEntry>, TopicError> {
        while let Some(part) = &mut self.part {
            match part.next().await? {
                Some((entry, _)) if entry >= self.range.end => self.part = None,
                Some((entry, _)) if entry < self.range.start => {}
                next => return Ok(next),
            }
        }
        Ok(None)
    }

    /// Returns whether the range was read to its end.
    pub fn is_finished(&self) -> bool {
        self.part.is_none()
    }
}
