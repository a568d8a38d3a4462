//! Derives the desired Pulsar tenant, namespaces and topics from the configuration. `[pure]`

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::access::Permission;
use tidegate_cloud_config::CloudConfig;
use tidegate_config::EPISODES_LANE;
use tidegate_pulsar::names::{self, Shard};
use tidegate_pulsar::shard;

/// Maximum retention in minutes or megabytes. Pulsar stores both as Java ints.
const RETENTION_MAX: i64 = i32::MAX as i64;
/// Retention per topic in the `control` namespace, in MiB. There is no time limit, because a gateway that was offline
/// for a year must still find its desired state.
///
/// Pulsar trims whole ledgers, including the one with the newest message if an empty ledger was started after it (when
/// the topic was reloaded). The limit must therefore exceed the size of one ledger, which by default spans 4 hours,
/// with at most one 1 MiB message per minute. At one 10 KB push per day, reaching the limit takes 280 years.
const CONTROL_MB: i64 = 1024;
/// Initial number of bundles in the `control` namespace.
///
/// Pulsar moves topics between brokers in bundles, starts with 4, and splits a bundle at 1,000 topics. Each gateway has
/// two topics.
const CONTROL_BUNDLES: u32 = 64;
/// How long Pulsar retains gateway status reports, in minutes. Three days are enough, because only a gateway's latest
/// report matters.
///
/// A gateway repeats any outcome that the controller missed.
const REPORTS_MINUTES: i64 = 3 * 1440;
/// Retention of each reports topic in MiB. A cloud process without a snapshot reads all reports at startup.
///
/// At one report of about 600 bytes per minute, including signature and Pulsar's overhead, 2 GiB last three days for
/// 800 gateways and 15 hours for 4,000.
const REPORTS_MB: i64 = 2048;
/// Number of shards for which a lane gets one partition. Pulsar's deduplication saves the list of a partition's
/// producers after every 1,000 entries.
const SHARDS_PER_PARTITION: u32 = 50;

/// The tenant, namespaces and topics that should exist on every cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredSetup {
    pub tenant: String,
    /// The role of the server's token, if it is known. It must be an admin of the tenant, or a superuser.
    pub role: Option<String>,
    /// The clusters to provision, each through its own admin URL. Never empty.
    pub clusters: Vec<ClusterEndpoint>,
    /// Names of the clusters that the tenant may use and that its topics are replicated to.
    pub names: Vec<String>,
    pub namespaces: Vec<Namespace>,
    /// The lane and dead letter topics in the `telemetry` namespace.
    pub topics: Vec<Topic>,
    pub last_shard: Shard,
}

pub type ClusterEndpoint = tidegate_cloud_config::Cluster;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// The namespace name without the tenant.
    pub name: String,
    /// How long, and up to what size, its topics keep acknowledged messages.
    pub retention: Retention,
    /// Initial number of bundles, or `None` for the broker's default.
    pub bundles: Option<u32>,
    /// Whether Pulsar may create topics in this namespace automatically on first use. Off for event topics, which need
    /// partitions and subscriptions first.
    ///
    /// An automatically created topic would lack the right partitions and the cloud's subscription, and Pulsar would
    /// delete events that it had confirmed.
    pub auto_topics: bool,
    /// Off where each producer is new and a repeated message does no harm. It would cost a cursor per topic, and a list
    /// of all producers.
    pub deduplication: bool,
}

/// A retention policy in Pulsar's units. A value of -1 means unlimited, and 0 in both fields retains nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    #[serde(rename = "retentionTimeInMinutes")]
    pub minutes: i64,
    /// Size limit in MiB per topic or partition.
    #[serde(rename = "retentionSizeInMB")]
    pub megabytes: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The topic name without tenant and namespace.
    pub name: String,
    /// Number of partitions, or `None` for a non-partitioned topic.
    pub partitions: Option<u32>,
    pub lane: String,
    /// Names of the Pulsar subscriptions to create with the topic.
    ///
    /// An event topic has one per sink. A dead letter topic has only the one configured as `pulsar.subscription`.
    pub subscriptions: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DesiredError {
    #[error(
        "[pulsar] clusters lists {name:?}, but there is no [[cluster]] with that name; add one, or remove the name"
    )]
    UndefinedCluster { name: String },
    #[error("duplicate [[cluster]] name {name:?}; rename or remove one of them")]
    DuplicateCluster { name: String },
    #[error("[pulsar] clusters is empty; add the name of the cluster that `admin` points to, such as \"standalone\"")]
    NoCluster,
    #[error("the configuration has no [[lane]]; add at least one")]
    NoLane,
    #[error(
        "two lanes would use the same topic {topic:?} (a lane's dead letters go to \"<lane>-dead\"); rename one of \
         them"
    )]
    Topic { topic: String },
    #[error("lane {lane:?} has partitions = 0; set it to at least 1")]
    Partitions { lane: String },
}

impl DesiredSetup {
    pub fn from_config(config: &CloudConfig) -> Result<Self, DesiredError> {
        let pulsar = &config.pulsar;
        let (clusters, names) = clusters(config)?;
        let retention = Retention::new(pulsar.retention, pulsar.retention_bytes);
        let namespace = |name: &str, retention, auto_topics| Namespace {
            name: name.to_owned(),
            retention,
            bundles: None,
            auto_topics,
            deduplication: true,
        };
        let reports = namespace(names::REPORTS, Retention { minutes: REPORTS_MINUTES, megabytes: REPORTS_MB }, true);
        Ok(Self {
            tenant: pulsar.tenant.clone(),
            role: None,
            clusters,
            names,
            namespaces: vec![
                namespace(names::TELEMETRY, retention, false),
                Namespace::of_shard(Shard::FIRST),
                Namespace { deduplication: false, ..reports },
                // The cloud limits the rollout log's own retention once a snapshot covers it.
                namespace(names::ROLLOUTS, Retention { minutes: -1, megabytes: -1 }, true),
                // A partly trimmed pack is useless. The cloud deletes a pack whole once no version needs it.
                namespace(names::MODELS, Retention { minutes: -1, megabytes: -1 }, true),
                namespace(names::REPLAYS, retention, true),
            ],
            topics: topics(config)?,
            last_shard: Shard::FIRST,
        })
    }

    /// Adds the shards up to `last`, and the partitions that their gateways need. Episodes stay in one.
    pub fn grow_to(&mut self, last: Shard) {
        self.namespaces.extend(last.and_earlier().filter(|shard| *shard > self.last_shard).map(Namespace::of_shard));
        self.last_shard = self.last_shard.max(last);
        let growing = self.topics.iter_mut().filter(|topic| topic.lane != EPISODES_LANE);
        for partitions in growing.filter_map(|topic| topic.partitions.as_mut()) {
            *partitions = u32::from(last.0).div_ceil(SHARDS_PER_PARTITION).max(*partitions);
        }
    }

    /// Returns the permissions that all joined gateways of a large fleet get through one wildcard.
    ///
    /// A wildcard on a partitioned topic does not reach its partitions (`PulsarAuthorizationProvider`). The first lane
    /// comes last, because the cloud takes it as the sign that all others are there.
    pub fn shared_permissions(&self) -> Vec<Permission> {
        if self.last_shard == Shard::FIRST {
            return Vec::new();
        }
        let mut topics: Vec<_> =
            (0..=self.last_shard.reports_partition()).map(|n| shard::reports_topic(&self.tenant, n)).collect();
        for (lane, partitions) in self.topics.iter().rev().filter_map(|topic| Some((&topic.lane, topic.partitions?))) {
            let topic = names::lane_topic(&self.tenant, lane);
            topics.extend((0..partitions).map(|index| names::partition(&topic, index)));
            topics.push(topic);
        }
        let produce = topics.iter().map(|topic| Permission::produce(topic));
        std::iter::once(Permission::models(&self.tenant)).chain(produce).collect()
    }
}

impl Namespace {
    /// A later shard has one bundle, so that a gateway finds its inbox and its commands on the same broker.
    fn of_shard(shard: Shard) -> Self {
        Self {
            name: shard.namespace(),
            retention: Retention { minutes: -1, megabytes: CONTROL_MB },
            bundles: Some(if shard == Shard::FIRST { CONTROL_BUNDLES } else { 1 }),
            auto_topics: true,
            deduplication: false,
        }
    }
}

/// Returns the Pulsar clusters to provision: the `[[cluster]]` entries of the configuration, or else the single cluster
/// at the `pulsar.admin` URL.
///
/// That single cluster is named after the first entry of `pulsar.clusters`.
fn clusters(config: &CloudConfig) -> Result<(Vec<ClusterEndpoint>, Vec<String>), DesiredError> {
    let pulsar = &config.pulsar;
    if config.clusters.is_empty() {
        let name = pulsar.clusters.first().ok_or(DesiredError::NoCluster)?.clone();
        let only = ClusterEndpoint { name, service: pulsar.service.clone(), admin: pulsar.admin.clone() };
        return Ok((vec![only], pulsar.clusters.clone()));
    }
    let names: Vec<String> = config.clusters.iter().map(|c| c.name.clone()).collect();
    if let Some(at) = (1..names.len()).find(|&i| names[..i].contains(&names[i])) {
        return Err(DesiredError::DuplicateCluster { name: names[at].clone() });
    }
    // Skip this check if `clusters` still has its default value.
    if pulsar.clusters != CloudConfig::default().pulsar.clusters
        && let Some(name) = pulsar.clusters.iter().find(|n| !names.contains(n))
    {
        return Err(DesiredError::UndefinedCluster { name: name.clone() });
    }
    Ok((config.clusters.clone(), names))
}

fn topics(config: &CloudConfig) -> Result<Vec<Topic>, DesiredError> {
    if config.lanes.is_empty() {
        return Err(DesiredError::NoLane);
    }
    let mut topics: Vec<Topic> = Vec::new();
    for lane in config.all_lanes() {
        let sinks = config.sinks.iter().filter(|sink| config.stores(sink, &lane));
        let of_sinks: Vec<String> = sinks.map(|sink| config.subscription(sink)).collect();
        if lane.partitions == 0 {
            return Err(DesiredError::Partitions { lane: lane.name.clone() });
        }
        for (topic, partitions, subscriptions) in [
            (names::lane_topic(&config.pulsar.tenant, &lane.name), Some(lane.partitions), of_sinks),
            (names::dead_topic(&config.pulsar.tenant, &lane.name), None, vec![config.pulsar.subscription.clone()]),
        ] {
            let name = topic.rsplit('/').next().unwrap_or_default().to_owned();
            if topics.iter().any(|t| t.name == name) {
                return Err(DesiredError::Topic { topic: name });
            }
            topics.push(Topic { name, partitions, lane: lane.name.clone(), subscriptions });
        }
    }
    Ok(topics)
}

impl Retention {
    /// Converts configured limits to Pulsar's units, rounding up. If either is 0, both become 0, because Pulsar rejects
    /// a single zero limit.
    pub fn new(time: Duration, bytes: u64) -> Self {
        let minutes = clamp(time.as_secs().div_ceil(60));
        let megabytes = clamp(bytes.div_ceil(1 << 20));
        if minutes == 0 || megabytes == 0 { Self { minutes: 0, megabytes: 0 } } else { Self { minutes, megabytes } }
    }

    /// Combines two retention policies by taking the longer time and the larger size.
    pub fn or_stronger(self, other: Self) -> Self {
        let longer = |a: i64, b: i64| if a < 0 || b < 0 { -1 } else { a.max(b) };
        Self { minutes: longer(self.minutes, other.minutes), megabytes: longer(self.megabytes, other.megabytes) }
    }
}

fn clamp(n: u64) -> i64 {
    i64::try_from(n).map_or(RETENTION_MAX, |n| n.min(RETENTION_MAX))
}

impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.minutes == 0 && self.megabytes == 0 {
            return f.write_str("nothing");
        }
        match self.minutes {
            m if m < 0 => f.write_str("forever")?,
            m if m % 1440 == 0 => write!(f, "{} d", m / 1440)?,
            m if m % 60 == 0 => write!(f, "{} h", m / 60)?,
            m => write!(f, "{m} min")?,
        }
        match self.megabytes {
            m if m < 0 => f.write_str(" without a size limit"),
            m if m % 1024 == 0 => write!(f, " up to {} GiB", m / 1024),
            m => write!(f, " up to {m} MiB"),
        }
    }
}
