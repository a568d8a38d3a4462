//! Divides the entries of partitioned topics into those before a moment and those after it.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::{Cluster, EntryId, TopicError, UNNAMED, newest};
use tidegate_pulsar::names;

/// Number of partitions whose end is requested at the same time. Each takes a connection.
const CONCURRENT_MAX: usize = 16;

/// The end of some topics at one moment. Positions are used because a producer can forge publish times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The identity of the cluster that the positions belong to.
    cluster: String,
    /// Time of the cut, in Unix milliseconds.
    at_ms: u64,
    /// Ledger and entry of the last entry of each partition that had one.
    ends: BTreeMap<String, (u64, u64)>,
}

impl Cut {
    /// Finds the end of all partitions of `topics`. A partition whose end the broker cannot name counts as empty,
    /// because any producer can cause that.
    pub async fn now(cluster: &Cluster, topics: &[String], at_ms: u64) -> Result<Self, TopicError> {
        let mut partitions = Vec::new();
        for topic in topics {
            let count = match cluster.partitions(topic).await {
                // A lane that is not provisioned yet has no entries.
                Err(error) if error.is_missing_topic() => 0,
                count => count?,
            };
            partitions.extend((0..count).map(|index| names::partition(topic, index)));
        }
        let end_of = |partition: String| async move {
            let end = newest(cluster, &partition).await?.filter(|end| *end != UNNAMED);
            Ok::<_, TopicError>(end.map(|end| (partition, (end.ledger, end.entry))))
        };
        let ends: Vec<_> = stream::iter(partitions).map(end_of).buffer_unordered(CONCURRENT_MAX).try_collect().await?;
        Ok(Self { cluster: cluster.identity(), at_ms, ends: ends.into_iter().flatten().collect() })
    }

    /// Returns whether an entry of `partition` was written before the cut.
    ///
    /// In another cluster, as after a migration, only the entry's publish time can tell. That time can be forged, so it
    /// counts only while genuine entries from before the cut can still exist: those since `retained_since_ms`.
    pub fn includes(
        &self,
        cluster: &Cluster,
        partition: &str,
        position: EntryId,
        published_ms: u64,
        retained_since_ms: u64,
    ) -> bool {
        if self.cluster == cluster.identity() {
            self.ends.get(partition).is_some_and(|end| (position.ledger, position.entry) <= *end)
        } else {
            published_ms <= self.at_ms && retained_since_ms <= self.at_ms
        }
    }
}
