//! Reads entries that Pulsar skipped directly from the topic. These lie between the stored position and the entry that
//! the consumer received (see [`contiguity`](super::contiguity)).
//!
//! A gap is usually empty: the subscription is new, a ledger has ended, or an entry is a geo-replication marker without
//! a message.

use serde_json::Value;
use tidegate_pulsar::wire::{EntryError, Payload};

use super::control::wire::{self, Cluster, EntryId, Start, TopicError, TopicRange, UNNAMED, unacknowledged};
use tidegate_config::cloud;
use tidegate_pulsar::admin::{Admin, encode};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::credentials::Credentials;

#[derive(Debug, thiserror::Error)]
pub enum GapError {
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error("cannot read topic {topic} up to entry {}:{}: the broker delivered that entry, but now reports that the \
         topic ends before it", to.ledger, to.entry)]
    TopicTooShort { topic: String, to: EntryId },
}

/// Returns the ID of the newest Pulsar entry in `topic`, or `None` if the topic is empty.
///
/// Uses a separate connection, because on the consumer's connection the response would queue behind entries. If the
/// broker does not report the ID, returns any entry that shows whether the topic extends to `next`.
pub async fn newest(pulsar: &cloud::Pulsar, topic: &str, next: EntryId) -> Result<Option<EntryId>, GapError> {
    let cluster = Cluster::of(pulsar)?;
    let mut place = wire::newest(&cluster, topic).await?;
    if place == Some(UNNAMED) {
        // If the position does not exist, the broker starts at the topic's first entry, or sends nothing if the topic
        // ends just before it.
        let before = EntryId { ledger: next.ledger, entry: next.entry.saturating_sub(1) };
        let found = TopicRange::open(&cluster, topic, Start::At(before)).await?.next().await?;
        place = Some(found.map_or(EntryId { ledger: 0, entry: 0 }, |(place, _)| place));
    }
    Ok(place)
}

/// Reader for a range of skipped entries in one partition.
pub struct GapReader {
    part: Option<TopicRange>,
    topic: String,
    from: EntryId,
    to: EntryId,
}

impl GapReader {
    /// Opens a reader for the Pulsar entries that the broker skipped before `to`.
    ///
    /// Entries that are already stored are left out. This process stored those before `next`, and another process
    /// stored the acknowledged ones. If the acknowledged position is unavailable, the latter are read too, because
    /// duplicates are better than loss.
    pub async fn open(
        pulsar: &cloud::Pulsar,
        topic: &str,
        next: Option<EntryId>,
        to: EntryId,
    ) -> Result<Self, GapError> {
        let cluster = Cluster::of(pulsar)?;
        let first = EntryId { ledger: 0, entry: 0 };
        let next = next.unwrap_or(first);
        let acknowledged = match unacknowledged(&cluster, topic, &pulsar.subscription).await? {
            None => unacknowledged_by_admin(pulsar, topic, to).await,
            place => place,
        };
        let from = next.max(acknowledged.unwrap_or(first));
        let part = match from < to {
            true => Some(TopicRange::open(&cluster, topic, Start::At(from)).await?),
            false => None,
        };
        Ok(Self { part, topic: topic.to_owned(), from, to })
    }

    /// Returns the next entry (a message or a batch), or `None` at the end of the gap. Must not be called again after
    /// an error or a cancellation.
    pub async fn next(&mut self) -> Result<Option<(EntryId, Result<Payload, EntryError>)>, GapError> {
        let Some(part) = &mut self.part else { return Ok(None) };
        while let Some((entry, payload)) = part.next().await? {
            if entry >= self.to {
                self.part = None;
                return Ok(None);
            }
            if entry >= self.from {
                return Ok(Some((entry, payload)));
            }
        }
        Err(GapError::TopicTooShort { topic: self.topic.clone(), to: self.to })
    }
}

/// Finds the subscription's first unacknowledged entry through Pulsar's admin API. Unlike [`unacknowledged`], this does
/// not need to read the topic's last message.
async fn unacknowledged_by_admin(pulsar: &cloud::Pulsar, topic: &str, to: EntryId) -> Option<EntryId> {
    let unset = cloud::Pulsar::default();
    if pulsar.admin == unset.admin && pulsar.service != unset.service {
        // The default admin address may belong to an unrelated server, which must not see the token.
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
    fn what_is_acknowledged_is_read_from_the_statistics_of_the_right_topic_alone() {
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
