//! Reads the current state of one Pulsar cluster without changing it.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::access::Roles;
use super::broker::BrokerSettings;
use super::desired::{DesiredSetup, Retention};
use super::topic_policies::{self, TopicPolicies};
use tidegate_pulsar::admin::{Admin, encode};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names::{self, Shard};

/// Maximum number of partitions that an inspected topic may have. Each partition takes its own admin request, so a
/// higher count is treated as an error.
const PARTITIONS_MAX: u32 = 4096;

/// The current state of one cluster, limited to the resources in [`DesiredSetup`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    /// Pulsar's cluster registry, as a map from cluster name to raw JSON settings. All fields are kept, so that an
    /// update does not erase any.
    pub known: BTreeMap<String, Map<String, Value>>,
    /// The clusters in `known` whose settings the token may not read. Their entries are empty.
    pub unreadable: BTreeSet<String>,
    pub tenant: Option<Tenant>,
    /// The current policies of each required namespace, by name. Namespaces that do not exist yet are missing from the
    /// map.
    pub namespaces: BTreeMap<String, Policies>,
    /// The current state of each required topic, by name. Topics that do not exist yet are missing from the map.
    pub topics: BTreeMap<String, Topic>,
    /// The full names of the topics in the namespace of the models.
    pub model_topics: Vec<String>,
    /// The broker's settings, or `None` if the token may not read them.
    pub broker: Option<BrokerSettings>,
    /// The broker's version, such as "4.0.7", if it is known.
    pub version: Option<String>,
    /// The scalable topics (Pulsar 5) in the required namespaces, as `tenant/namespace/topic`.
    pub scalable: Vec<String>,
    /// Whether the cluster sends its clients to another one (blue/green migration).
    pub is_migrated: bool,
    pub last_shard: Shard,
    /// The number of inboxes in each required shard, from the first on.
    pub gateways: Vec<usize>,
}

impl Observed {
    pub fn major_version(&self) -> Option<u32> {
        self.version.as_ref()?.split('.').next()?.parse().ok()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Tenant {
    pub admin_roles: Vec<String>,
    pub allowed_clusters: Vec<String>,
}

/// The policies that provisioning checks, as the Pulsar admin API returns them for a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Policies {
    /// The clusters that the namespace's topics are replicated to.
    pub replication_clusters: Vec<String>,
    /// Whether deduplication is enabled, or `None` for the broker's default.
    #[serde(rename = "deduplicationEnabled")]
    pub deduplication: Option<bool>,
    /// The retention policy, or `None` for the broker's default.
    pub retention_policies: Option<Retention>,
    /// The inactive topic policy, or `None` for the broker's default. Kept as raw JSON, because provisioning changes
    /// only one field.
    pub inactive_topic_policies: Option<Map<String, Value>>,
    /// The automatic topic creation policy, or `None` for the broker's default.
    #[serde(rename = "autoTopicCreationOverride")]
    pub auto_topics: Option<AutoTopics>,
    /// Seconds after which unacknowledged messages are dropped.
    pub message_ttl_in_seconds: Option<i64>,
    /// Minutes after which an unused subscription is deleted.
    pub subscription_expiration_time_minutes: Option<i64>,
    /// Backlog quotas by quota type.
    pub backlog_quota_map: BTreeMap<String, BacklogQuota>,
    pub auth_policies: AuthPolicies,
}

/// The permissions on a namespace, and on each of its topics by the topic's full name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AuthPolicies {
    #[serde(rename = "namespace_auth")]
    pub namespace: Roles,
    #[serde(rename = "destination_auth")]
    pub topics: BTreeMap<String, Roles>,
}

/// A namespace's policy for creating topics automatically on first use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AutoTopics {
    #[serde(rename = "allowAutoTopicCreation")]
    pub allowed: bool,
    /// Whether automatically created topics are partitioned or non-partitioned.
    #[serde(rename = "topicType")]
    pub kind: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct BacklogQuota {
    /// The broker's action when the quota is exceeded, such as `consumer_backlog_eviction`.
    pub policy: String,
    /// Negative for no limit.
    #[serde(rename = "limitSize")]
    pub bytes: i64,
    #[serde(rename = "limitTime")]
    pub seconds: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topic {
    /// Number of partitions, or 0 for a non-partitioned topic.
    pub partitions: u32,
    /// Subscription names for each partition, or for the topic if it is not partitioned. `None` marks a missing
    /// partition.
    pub subscriptions: Vec<Option<BTreeSet<String>>>,
    /// Replicators of each partition, keyed by target cluster. Empty if the namespace has only one cluster.
    pub replicators: Vec<BTreeMap<String, Replicator>>,
    /// Whether a partition is terminated, so that it accepts no more messages.
    pub is_terminated: bool,
    pub policies: TopicPolicies,
}

/// Statistics of the replicator that copies a topic to another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Replicator {
    /// Whether the replicator is connected. An idle one may be disconnected.
    pub connected: bool,
    /// Number of messages waiting to be replicated.
    #[serde(rename = "replicationBacklog")]
    pub backlog: i64,
}

pub fn observe(admin: &Admin, desired: &DesiredSetup) -> Result<Observed, AdminError> {
    let mut observed = Observed { broker: broker(admin)?, version: admin.version()?, ..Observed::default() };
    for name in admin.get::<Vec<String>>("clusters")?.unwrap_or_default() {
        let entry = match admin.get(&format!("clusters/{}", encode(&name))) {
            Err(error) if error.is_denial() => {
                observed.unreadable.insert(name.clone());
                Some(Map::new())
            }
            entry => entry?,
        };
        observed.known.extend(entry.map(|entry| (name, entry)));
    }
    observed.is_migrated = is_migrated(admin, &observed);
    let tenant = encode(&desired.tenant);
    observed.tenant = observe_tenant(admin, desired, &observed)?;
    if observed.tenant.is_none() {
        return Ok(observed);
    }
    observed.last_shard = last_shard(admin, &desired.tenant)?;
    for shard in desired.last_shard.min(observed.last_shard).and_earlier() {
        let topics = optional::<Vec<String>>(admin, &format!("persistent/{tenant}/{}", shard.namespace()));
        observed.gateways.push(topics.iter().flatten().filter(|topic| topic.contains("/inbox-")).count());
    }
    for namespace in &desired.namespaces {
        if let Some(policies) = admin.get(&format!("namespaces/{tenant}/{}", encode(&namespace.name)))? {
            observed.namespaces.insert(namespace.name.clone(), policies);
            if observed.major_version().is_some_and(|major| major >= 5) {
                let path = format!("scalable/{tenant}/{}", encode(&namespace.name));
                let topics = optional::<Vec<String>>(admin, &path).unwrap_or_default();
                observed.scalable.extend(topics.iter().map(|topic| topic.trim_start_matches("topic://").to_owned()));
            }
        }
    }
    if observed.namespaces.contains_key(names::MODELS) {
        observed.model_topics = admin.get(&format!("persistent/{tenant}/{}", names::MODELS))?.unwrap_or_default();
    }
    if let Some(policies) = observed.namespaces.get(names::TELEMETRY) {
        let replicated = policies.replication_clusters.len() > 1;
        for topic in &desired.topics {
            let path = format!("persistent/{tenant}/{}/{}", names::TELEMETRY, encode(&topic.name));
            if let Some(found) = observe_topic(admin, &path, replicated)? {
                let policies = topic_policies::observe(admin, &path, policies, observed.broker.as_ref())?;
                observed.topics.insert(topic.name.clone(), Topic { policies, ..found });
            }
        }
    }
    Ok(observed)
}

/// Reads the tenant's settings. A token that may only list its namespaces gets the settings that Tidegate needs, as far
/// as they are possible. If the tenant lacks a cluster, the step that needs it fails.
fn observe_tenant(admin: &Admin, desired: &DesiredSetup, observed: &Observed) -> Result<Option<Tenant>, AdminError> {
    let tenant = encode(&desired.tenant);
    match admin.get(&format!("tenants/{tenant}")) {
        Err(error) if error.is_denial() => {}
        settings => return settings,
    }
    let namespaces: Option<Vec<String>> = admin.get(&format!("namespaces/{tenant}"))?;
    let allowed_clusters = desired.names.iter().filter(|name| observed.known.contains_key(*name)).cloned().collect();
    Ok(namespaces.map(|_| Tenant { admin_roles: Vec::new(), allowed_clusters }))
}

pub(super) fn last_shard(admin: &Admin, tenant: &str) -> Result<Shard, AdminError> {
    Ok(Shard::last_in(&admin.get::<Vec<String>>(&format!("namespaces/{}", encode(tenant)))?.unwrap_or_default()))
}

fn observe_topic(admin: &Admin, path: &str, replicated: bool) -> Result<Option<Topic>, AdminError> {
    #[derive(Deserialize)]
    struct Metadata {
        partitions: u32,
    }
    #[derive(Default, Deserialize)]
    struct Stats {
        #[serde(default)]
        replication: BTreeMap<String, Replicator>,
    }
    #[derive(Deserialize)]
    struct InternalStats {
        state: String,
    }
    let Some(Metadata { partitions }) = admin.get(&format!("{path}/partitions"))? else { return Ok(None) };
    if partitions > PARTITIONS_MAX {
        let reason = format!("the topic has {partitions} partitions, the limit is {PARTITIONS_MAX}");
        return Err(AdminError::UnexpectedResponse { url: format!("{}/admin/v2/{path}", admin.url()), reason });
    }
    // Query each partition: a partitioned topic lists the union of their subscriptions, which hides one that is missing
    // on a single partition (seen with 4.0.7).
    let each: Vec<String> = match partitions {
        0 => vec![path.to_owned()],
        n => (0..n).map(|i| format!("{path}-partition-{i}")).collect(),
    };
    let mut topic = Topic { partitions, ..Topic::default() };
    for path in each {
        topic.subscriptions.push(admin.get(&format!("{path}/subscriptions"))?);
        let state = optional::<InternalStats>(admin, &format!("{path}/internalStats"));
        topic.is_terminated |= state.is_some_and(|stats| stats.state == "Terminated");
        if replicated {
            // Exclude publishers, since a lane can have thousands.
            let stats = admin.get::<Stats>(&format!("{path}/stats?excludePublishers=true&excludeConsumers=true"))?;
            topic.replicators.push(stats.unwrap_or_default().replication);
        }
    }
    Ok(Some(topic))
}

/// Returns whether the cluster has migrated. Older brokers keep the flag in the cluster's registry entry.
fn is_migrated(admin: &Admin, observed: &Observed) -> bool {
    let Some(name) = observed.broker.as_ref().and_then(|broker| broker.cluster.as_ref()) else { return false };
    let policies = optional::<Map<String, Value>>(admin, &format!("clusters/{}/migrate", encode(name)));
    policies.iter().chain(observed.known.get(name)).any(|data| data.get("migrated") == Some(&Value::Bool(true)))
}

/// Fetches an admin API resource that provisioning can do without. Returns `None` on any error, because the broker may
/// lack the feature and the token may lack the permission.
fn optional<T: DeserializeOwned>(admin: &Admin, path: &str) -> Option<T> {
    admin.get(path).ok().flatten()
}

/// Reads the broker's settings. Returns `None` if the token is not a superuser's.
fn broker(admin: &Admin) -> Result<Option<BrokerSettings>, AdminError> {
    match admin.get::<Map<String, Value>>("brokers/configuration/runtime") {
        Ok(settings) => Ok(settings.as_ref().map(BrokerSettings::read)),
        Err(error) if error.is_denial() => Ok(None),
        Err(e) => Err(e),
    }
}
