//! Copies a tenant from a broker that nobody else uses anymore to another cluster, for `tidegate broker migrate`.
//!
//! Entries keep their bytes, order and publish time, but get new message IDs. Nothing that is signed or logged contains
//! a message ID: assignments are numbered by their place in the rollout log, and packs number their own messages.
//! Message IDs persist in only two places:
//! - Subscriptions. Each is moved to the copy of its last handled entry.
//! - The sinks' checkpoints. Their positions are moved to the same copies at the end.

mod copy;
mod rules;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub use self::copy::Copied;
use self::copy::TopicCopy;
use self::rules::{Subscription, is_plain};
use tidegate_cloud_config::{CloudConfig, Pulsar, Sink};
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::admin::{Admin, encode};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_store::checkpoint::{Checkpoint, Position, fingerprint};
use tidegate_store::gap_reader::contains;
use tidegate_store::sinks::{self, LaneLock, LaneSink, OpenOutcome, SinkError};
use tidegate_topics::{Cluster, EntryId, TopicError, entry_at, newest, unacknowledged};

/// The namespaces in the order of copying.
const NAMESPACES: [&str; 5] = [names::TELEMETRY, names::ROLLOUTS, names::MODELS, names::CONTROL, names::REPORTS];

#[derive(Debug, thiserror::Error)]
pub enum MigrateError {
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("cannot update the checkpoint of a sink: {0}")]
    Sink(#[from] SinkError),
    #[error("a server process is storing lane {lane} in sink {sink}; stop it")]
    SinkInUse { sink: String, lane: String },
    #[error(
        "the target already has other data in {topic}; keep gateways and server away from the target until the \
         migration is done, and use a cluster on which this tenant is empty"
    )]
    OtherData { topic: String },
    #[error("{topic} has a message of {bytes} bytes, but the target's limit is {max}; raise maxMessageSize there")]
    TooLarge { topic: String, bytes: usize, max: usize },
    #[error("the target confirmed all messages of {topic}, but does not deliver all of them; check its logs")]
    Incomplete { topic: String },
}

/// The topics and partitions of the source.
#[derive(Debug, Default)]
pub struct SourceTopics {
    pub to_copy: Vec<String>,
    /// The topics of any tenant that are not copied although they have unread entries, with the number of those.
    pub left_behind: BTreeMap<String, u64>,
}

/// A migration between two brokers. Its methods block, so do not call them from async code.
pub struct Migration {
    /// The configuration of the cloud, with the source in `[pulsar]`.
    config: CloudConfig,
    source: Endpoint,
    target: Endpoint,
    runtime: Handle,
}

struct Endpoint {
    cluster: Cluster,
    admin: Admin,
}

/// The last entry that each sink has stored, by partition. Copying a partition replaces its entries by their copies.
#[derive(Debug, Default)]
pub struct StoredPositions(BTreeMap<String, PositionsBySubscription>);

type PositionsBySubscription = BTreeMap<String, Option<EntryId>>;

impl StoredPositions {
    fn get(&self, partition: &str, subscription: &str) -> Option<EntryId> {
        *self.0.get(partition)?.get(subscription)?
    }
}

impl Migration {
    pub fn new(config: CloudConfig, target: &Pulsar, runtime: Handle) -> Result<Self, MigrateError> {
        Ok(Self { source: Endpoint::new(&config.pulsar)?, target: Endpoint::new(target)?, config, runtime })
    }

    /// Fails if the target cannot be reached, or has a message in any of the tenant's topics.
    pub fn check_target_is_empty(&self) -> Result<(), MigrateError> {
        for topic in self.target.topics(&self.config.pulsar.tenant)? {
            if self.runtime.block_on(newest(&self.target.cluster, &topic))?.is_some() {
                return Err(MigrateError::OtherData { topic });
            }
        }
        Ok(())
    }

    /// Fails unless the target's service URL leads to a provisioned cluster that has or creates each of `topics`.
    pub fn check_target_accepts(&self, topics: &[String]) -> Result<(), MigrateError> {
        let tenant = &self.config.pulsar.tenant;
        let lanes = self.config.all_lanes();
        let first_partitions = lanes.iter().map(|lane| names::partition(&names::lane_topic(tenant, &lane.name), 0));
        for topic in first_partitions.chain(topics.iter().cloned()) {
            self.runtime.block_on(newest(&self.target.cluster, &topic))?;
        }
        Ok(())
    }

    pub fn source_topics(&self) -> Result<SourceTopics, MigrateError> {
        let tenant = &self.config.pulsar.tenant;
        let mut configured = BTreeSet::new();
        for lane in &self.config.all_lanes() {
            let topic = names::lane_topic(tenant, &lane.name);
            configured.extend((0..lane.partitions).map(|index| names::partition(&topic, index)));
            configured.insert(names::dead_topic(tenant, &lane.name));
        }
        let mut to_copy = self.source.topics(tenant)?;
        to_copy.retain(|topic| if self.is_lane(topic) { configured.contains(topic) } else { is_plain(topic) });
        let copied = BTreeSet::from_iter(&to_copy);
        let mut left_behind = BTreeMap::new();
        for topic in self.source.topics_of_all_tenants()? {
            if copied.contains(&topic) {
                continue;
            }
            let unread = self.source.unread_entries(&topic)?;
            if unread > 0 {
                left_behind.insert(topic, unread);
            }
        }
        Ok(SourceTopics { to_copy, left_behind })
    }

    /// Reads the positions in the checkpoints of all sinks.
    pub fn stored_positions(&self) -> Result<StoredPositions, MigrateError> {
        let mut positions = StoredPositions::default();
        self.for_each_checkpoint(|sink, lane, _, checkpoint| {
            let topic = names::lane_topic(&self.config.pulsar.tenant, &lane.name);
            for index in 0..lane.partitions {
                let partition = names::partition(&topic, index);
                let stored = self.position_in(&self.source, &partition, checkpoint.through.get(&index))?;
                let of_partition = positions.0.entry(partition).or_default();
                of_partition.insert(self.config.subscription(sink), stored.map(|at| at.entry));
            }
            Ok(())
        })?;
        Ok(positions)
    }

    /// Copies the entries of `topic` that the target lacks, verifies them, and moves the subscriptions.
    pub fn copy(
        &self,
        topic: &str,
        positions: &mut StoredPositions,
        progress: &mut dyn FnMut(Copied),
    ) -> Result<Copied, MigrateError> {
        let mut subscriptions = self.source_subscriptions(topic, positions)?;
        let first_unacknowledged = subscriptions.iter().map(|subscription| subscription.unacknowledged).min();
        let copy = TopicCopy {
            source: &self.source.cluster,
            target: &self.target.cluster,
            topic,
            from: if self.is_queue(topic) { first_unacknowledged } else { None },
            expires: topic == names::Shard::FIRST.reports_topic(&self.config.pulsar.tenant),
            subscriptions: &mut subscriptions,
        };
        let copied = self.runtime.block_on(Box::pin(copy.run(progress)))?;
        let moved = subscriptions.into_iter().map(|subscription| (subscription.name, subscription.acknowledge));
        positions.0.insert(topic.to_owned(), moved.collect());
        Ok(copied)
    }

    /// Writes the positions of the copies to the checkpoints of all sinks. The audit in them stays.
    pub fn move_stored_positions(&self, copies: &StoredPositions) -> Result<(), MigrateError> {
        self.for_each_checkpoint(|sink, lane, writer, mut checkpoint| {
            let before = std::mem::take(&mut checkpoint.through);
            for index in 0..lane.partitions {
                let topic = names::partition(&names::lane_topic(&self.config.pulsar.tenant, &lane.name), index);
                // An interrupted run may have moved the position already.
                let mut moved = self.position_in(&self.target, &topic, before.get(&index))?;
                if moved.is_none()
                    && let Some(copy) = copies.get(&topic, &self.config.subscription(sink))
                {
                    let entry = self.runtime.block_on(entry_at(&self.target.cluster, &topic, copy))?;
                    moved = entry.map(|entry| Position::new(copy, u32::MAX, fingerprint(&entry)));
                }
                if let Some(position) = moved {
                    checkpoint.through.insert(index, position);
                }
            }
            if checkpoint.through != before && writer.commit(&checkpoint)?.is_none() {
                writer.finish_commit()?;
            }
            Ok(())
        })
    }

    /// Returns the subscriptions of `topic` in the source, and those for which a sink has a position.
    fn source_subscriptions(
        &self,
        topic: &str,
        positions: &StoredPositions,
    ) -> Result<Vec<Subscription>, MigrateError> {
        let mut stored_by_name = positions.0.get(topic).cloned().unwrap_or_default();
        for name in self.source.list(&admin_path(topic, "subscriptions"))? {
            stored_by_name.entry(name).or_default();
        }
        let mut subscriptions = Vec::new();
        for (name, stored) in stored_by_name {
            let position = self.runtime.block_on(unacknowledged(&self.source.cluster, topic, &name))?;
            subscriptions.push(Subscription::new(name, position.unwrap_or(EntryId { ledger: 0, entry: 0 }), stored));
        }
        Ok(subscriptions)
    }

    /// Returns `position` if it belongs to the topic of this `broker`.
    fn position_in(
        &self,
        broker: &Endpoint,
        topic: &str,
        position: Option<&Position>,
    ) -> Result<Option<Position>, TopicError> {
        let Some(&position) = position else { return Ok(None) };
        let is_there = self.runtime.block_on(contains(&broker.cluster, topic, position))?;
        Ok(is_there.then_some(position))
    }

    fn for_each_checkpoint(
        &self,
        mut visit: impl FnMut(
            &Sink,
            &tidegate_cloud_config::Lane,
            &mut dyn LaneSink,
            Checkpoint,
        ) -> Result<(), MigrateError>,
    ) -> Result<(), MigrateError> {
        let clock = Clock::system();
        let never_stop = CancellationToken::new();
        for sink in &self.config.sinks {
            for lane in &self.config.lanes_of(sink) {
                // With a service of its own, the migration shares a database with no running process.
                let service = "migration".to_owned();
                let subscription = self.config.subscription(sink);
                let pulsar = Pulsar { service, subscription, ..self.config.pulsar.clone() };
                match sinks::open(sink, &LaneLock::default(), &pulsar, &lane.name, &clock, &self.runtime, &never_stop)?
                {
                    OpenOutcome::Owned(mut writer, checkpoint) => visit(sink, lane, &mut *writer, checkpoint)?,
                    OpenOutcome::OwnedByOther(_) => {
                        return Err(MigrateError::SinkInUse { sink: sink.name().to_owned(), lane: lane.name.clone() });
                    }
                }
            }
        }
        Ok(())
    }

    fn is_lane(&self, topic: &str) -> bool {
        topic.starts_with(&names::lane_topic(&self.config.pulsar.tenant, ""))
    }

    /// Returns whether an entry of `topic` is no longer needed once all subscriptions have acknowledged it.
    fn is_queue(&self, topic: &str) -> bool {
        let tenant = &self.config.pulsar.tenant;
        self.is_lane(topic)
            || topic.starts_with(&names::Shard::FIRST.commands_topic(tenant, ""))
            || topic == names::updates_topic(tenant)
    }
}

impl Endpoint {
    fn new(pulsar: &Pulsar) -> Result<Self, MigrateError> {
        let admin = pulsar.admin_client()?;
        Ok(Self { cluster: Cluster::of(pulsar)?, admin })
    }

    /// Lists the topics and partitions in Tidegate's namespaces, without Pulsar's system topics.
    fn topics(&self, tenant: &str) -> Result<Vec<String>, AdminError> {
        let mut all = Vec::new();
        for namespace in NAMESPACES {
            let topics = self.list(&format!("persistent/{}/{namespace}", encode(tenant)))?;
            all.extend(topics.into_iter().filter(|topic| !topic.contains("/__")));
        }
        Ok(all)
    }

    fn topics_of_all_tenants(&self) -> Result<Vec<String>, AdminError> {
        let mut all = Vec::new();
        for tenant in self.list("tenants")? {
            for namespace in self.list(&format!("namespaces/{tenant}"))? {
                all.extend(self.list(&format!("persistent/{namespace}"))?);
            }
        }
        Ok(all)
    }

    /// Returns the largest backlog of the topic's subscriptions. Without a subscription, every entry is unread.
    fn unread_entries(&self, topic: &str) -> Result<u64, AdminError> {
        let get = |resource| self.admin.get::<Value>(&admin_path(topic, resource)).map(Option::unwrap_or_default);
        let stats = get("stats")?;
        let subscriptions = stats["subscriptions"].as_object().into_iter().flatten();
        match subscriptions.filter_map(|(_, subscription)| subscription["msgBacklog"].as_u64()).max() {
            Some(backlog) => Ok(backlog),
            None => Ok(get("internalStats")?["numberOfEntries"].as_u64().unwrap_or(0)),
        }
    }

    fn list(&self, path: &str) -> Result<BTreeSet<String>, AdminError> {
        Ok(self.admin.get(path)?.unwrap_or_default())
    }
}

/// Returns the admin API's path for a `resource` of `topic`.
fn admin_path(topic: &str, resource: &str) -> String {
    let segments: Vec<String> = topic.replacen("://", "/", 1).split('/').map(encode).collect();
    format!("{}/{resource}", segments.join("/"))
}
