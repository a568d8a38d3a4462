//! Reads entries directly from the topic that a subscription does not deliver although the sink lacks them. Pulsar has
//! skipped them (see [`contiguity`](super::contiguity)), or they were acknowledged before the sink was restored.
//!
//! A gap is usually empty: the subscription is new, a ledger has ended, or an entry is a geo-replication marker without
//! a message.

use std::ops::Range;

use serde_json::Value;

use super::checkpoint::{Position, fingerprint};
use crate::topics::{Cluster, EntryId, RawEntry, Start, TopicError, TopicRange, entry_at, unacknowledged};
use tidegate_config::cloud;
use tidegate_pulsar::admin::{Admin, encode};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::credentials::Credentials;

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
    pub async fn open(pulsar: &cloud::Pulsar, topic: &str, range: Range<EntryId>) -> Result<Self, TopicError> {
        let part = match range.is_empty() {
            true => None,
            false => Some(TopicRange::open(&Cluster::of(pulsar)?, topic, Start::At(range.start)).await?),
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

/// Returns the first entry that no process has acknowledged, if the broker can tell. The topic must have the entry `to`.
pub async fn first_unacknowledged(
    pulsar: &cloud::Pulsar,
    topic: &str,
    to: EntryId,
) -> Result<Option<EntryId>, TopicError> {
    match unacknowledged(&Cluster::of(pulsar)?, topic, &pulsar.subscription).await? {
        None => Ok(unacknowledged_by_admin(pulsar, topic, to).await),
        found => Ok(found),
    }
}

/// Finds the subscription's first unacknowledged entry through Pulsar's admin API. Unlike [`unacknowledged`], this does
/// not need to read the topic's last message.
async fn unacknowledged_by_admin(pulsar: &cloud::Pulsar, topic: &str, to: EntryId) -> Option<EntryId> {
    if !pulsar.has_admin() {
        return None;
    }
    let (pulsar, path) = (pulsar.clone(), format!("{}/internalStats", topic.replacen("://", "/", 1)));
    let asking = tokio::task::spawn_blocking(move || {
        let admin = Admin::new(&pulsar.admin, &Credentials::from(&pulsar), pulsar.ca_file.as_deref())?;
        let stats: Option<Value> = admin.get(&path)?;
        Ok::<_, AdminError>(stats.and_then(|stats| unacknowledged_in(&stats, &pulsar.subscription, to)))
    });
    match asking.await {
        Ok(Ok(place)) => place,
        Ok(Err(e)) => {
            tracing::warn!(
                topic,
                "cannot query the subscription's acknowledged position: {e}; events that another process already \
                 wrote to the sink might be written again"
            );
            None
        }
        // The task panicked, and the panic hook has logged it.
        Err(_) => None,
    }
}

/// Extracts the first unacknowledged position from a topic's `ManagedLedgerInternalStats` (Pulsar 4.0.7). The
/// statistics must list the ledger of `to`, because the admin address may point to another cluster.
fn unacknowledged_in(stats: &Value, subscription: &str, to: EntryId) -> Option<EntryId> {
    let is_there = stats["ledgers"].as_array()?.iter().any(|ledger| ledger["ledgerId"] == to.ledger);
    // Cursor names are URL-encoded (`PersistentTopic.getDurableSubscription`).
    let cursor = &stats["cursors"][encode(subscription)];
    let acknowledged = cursor["markDeletePosition"].as_str().filter(|_| is_there)?;
    let (ledger, entry) = acknowledged.split_once(':')?;
    // Entry -1 means that nothing in the ledger is acknowledged.
    let next = entry.parse::<i64>().ok()?.checked_add(1)?;
    Some(EntryId { ledger: ledger.parse().ok()?, entry: next.try_into().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_unacknowledged_entry_is_read_from_pulsar_statistics_of_own_subscription() {
        let stats = |acknowledged: &str| {
            serde_json::json!({
                "ledgers": [{ "ledgerId": 7, "entries": 51 }, { "ledgerId": 9, "entries": 0 }],
                "cursors": {
                    "tidegate-cloud": { "markDeletePosition": acknowledged },
                    "site%3Acloud%3D1": { "markDeletePosition": "7:3" },
                },
            })
        };
        let read = |acknowledged, subscription, ledger| {
            let place = unacknowledged_in(&stats(acknowledged), subscription, EntryId { ledger, entry: 3 });
            place.map(|place| (place.ledger, place.entry))
        };
        assert_eq!(read("7:50", "tidegate-cloud", 9), Some((7, 51)));
        assert_eq!(read("9:-1", "tidegate-cloud", 9), Some((9, 0)));
        assert_eq!(read("7:50", "tidegate-cloud", 8), None, "of another cluster");
        assert_eq!(read("7:50", "another", 9), None);
        assert_eq!(read("7:50", "site:cloud=1", 9), Some((7, 4)));
        assert_eq!(unacknowledged_in(&Value::Null, "tidegate-cloud", EntryId { ledger: 9, entry: 3 }), None);
    }
}
