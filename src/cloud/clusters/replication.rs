//! Proves that Pulsar replicates from one cluster to another, and finds the messages that wait for that.
//!
//! "Connected, backlog 0" proves nothing. Pulsar 4.0.7 deduplicates replicated messages by their position in the source,
//! for each topic. A cluster that was rebuilt or restored starts low again, and is ignored without a trace. So the
//! *probes* go through the lanes' own partitions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use tokio::time::sleep;

use super::sites::{Site, admin_path};
use tidegate_common::sys::random;
use tidegate_provision::observe::Replicator;
use tidegate_pulsar::admin::{Admin, Change, Verb, encode};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_pulsar::names;
use tidegate_topics::{EntryId, OutgoingMessage, TopicError, TopicRange};

/// Number of topics that are probed at the same time. Each takes a connection.
const CONCURRENT_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Time after which a probe that has left its cluster, and has not arrived, counts as dropped.
const DROPPED_AFTER: Duration = Duration::from_secs(4);

/// Time limit for a change of the deduplication to reach all partitions.
const POLICY_WAIT_MAX: Duration = Duration::from_secs(30);

/// Time limit for the probes of a check, and for those that follow a cure.
const CHECK_WAIT: Duration = Duration::from_secs(6);
const CURED_WAIT: Duration = Duration::from_secs(90);

/// What [`prove`] may change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cure {
    None,
    /// It cures what a probe shows.
    IfNeeded,
    /// It also restarts all replicators first, because a cluster has just got the namespaces.
    AfterRebuild,
}

#[derive(Debug, thiserror::Error)]
pub enum ReplicationError {
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("cluster {0} lacks the topics of the lanes; run \"tidegate broker provision\"")]
    Unprovisioned(String),
    #[error(
        "{to} drops the messages of {from} in {topic}, as after {from} was built again or restored; run \"tidegate \
         broker provision\", and check that the namespace is replicated and has no TTL"
    )]
    Dropped { from: String, to: String, topic: String },
    #[error(
        "the brokers of {from} are not connected to {to} for {topic}; run \"tidegate broker provision\", and if that \
         fails, see in their log whether the service URL of {to}, brokerClientTrustCertsFilePath or their token is wrong"
    )]
    Disconnected { from: String, to: String, topic: String },
    #[error("{backlog} messages of {topic} wait in {from} for {to}; try again when replication has caught up")]
    Behind { from: String, to: String, topic: String, backlog: i64 },
    #[error("cluster {0} has not applied a change of the deduplication; run \"tidegate broker provision\" again")]
    PolicyNotApplied(String),
}

/// The part of a topic's statistics that concerns replication.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TopicStats {
    replication: BTreeMap<String, Replicator>,
    deduplication_status: String,
}

/// Sends a probe through each partition of each lane, and through the namespaces of reports and inboxes, and waits
/// until all have arrived in `to`. Returns whether `to` had ignored `from`.
pub async fn prove(from: &Site, to: &Site, cure: Cure) -> Result<bool, ReplicationError> {
    let partitions = partitions_of(from).await?;
    let mut probed = match cure {
        Cure::None => return probe_all(from, to, &partitions, CHECK_WAIT).await.map(|()| false),
        Cure::IfNeeded => Some(probe_all(from, to, &partitions, CHECK_WAIT).await),
        Cure::AfterRebuild => None,
    };
    if matches!(probed, None | Some(Err(ReplicationError::Disconnected { .. }))) {
        restart_replicators(from).await?;
        probed = None;
    }
    let probed = match probed {
        Some(probed @ (Ok(()) | Err(ReplicationError::Dropped { .. }))) => probed,
        _ => probe_patiently(from, to, &partitions).await,
    };
    if !matches!(probed, Err(ReplicationError::Dropped { .. })) {
        return probed.map(|()| false);
    }
    // Gateways may send an event twice meanwhile, which the sinks store once.
    let switched_off = set_deduplication(to, &partitions, false).await;
    set_deduplication(to, &partitions, true).await.and(switched_off)?;
    probe_patiently(from, to, &partitions).await.map(|()| true)
}

/// Loads the replicated topics of `site` again, which disconnects their clients for a moment.
///
/// In Pulsar 4.0.7, a replicator that finds its peer without the namespace never connects again. A probe shows that
/// only for its own topic, and each gateway has two.
async fn restart_replicators(site: &Site) -> Result<(), AdminError> {
    let tenant = encode(&site.pulsar.tenant).to_string();
    site.admin(move |admin| {
        let namespaces: Vec<String> = admin.get(&format!("namespaces/{tenant}"))?.unwrap_or_default();
        // Pulsar replicates nothing of the fleet's topics.
        for namespace in namespaces.iter().filter(|name| name.rsplit('/').next() != Some(names::ROLLOUTS)) {
            unload_namespace(admin, namespace)?;
        }
        Ok(())
    })
    .await
}

/// Only a superuser may unload a namespace at once. A tenant's admin unloads one topic after the other.
fn unload_namespace(admin: &Admin, namespace: &str) -> Result<(), AdminError> {
    let unload = |path: &str| admin.change(&Change { verb: Verb::Put, path: format!("{path}/unload"), body: None });
    match unload(&format!("namespaces/{namespace}")) {
        Err(error) if error.is_denial() => {}
        unloaded => return unloaded.map(drop),
    }
    let topics: Vec<String> = admin.get(&format!("persistent/{namespace}"))?.unwrap_or_default();
    topics.iter().try_for_each(|topic| unload(&admin_path(topic)).map(drop))
}

/// Like [`probe_all`], but tries again while topics are being loaded.
async fn probe_patiently(from: &Site, to: &Site, partitions: &[String]) -> Result<(), ReplicationError> {
    let started = Instant::now();
    loop {
        match probe_all(from, to, partitions, CURED_WAIT).await {
            Err(ReplicationError::Topic(_) | ReplicationError::Admin(_)) if started.elapsed() < CURED_WAIT => {
                sleep(RETRY_PAUSE).await;
            }
            probed => return probed,
        }
    }
}

/// Returns the number of lanes' messages that wait in `from` for a connection to the cluster `to`.
pub async fn stuck_messages(from: &Site, to: &str) -> Result<i64, ReplicationError> {
    let mut stuck = 0;
    for partition in partitions_of(from).await? {
        let replicator = stats(from, &partition).await?.replication.remove(to).unwrap_or_default();
        if !replicator.connected {
            stuck += replicator.backlog;
        }
    }
    Ok(stuck)
}

async fn partitions_of(site: &Site) -> Result<Vec<String>, ReplicationError> {
    site.lane_partitions().await?.ok_or_else(|| ReplicationError::Unprovisioned(site.name.clone()))
}

async fn probe_all(from: &Site, to: &Site, partitions: &[String], wait: Duration) -> Result<(), ReplicationError> {
    let tenant = &from.pulsar.tenant;
    let mut topics = partitions.to_vec();
    topics.extend([names::REPORTS, names::CONTROL].map(|namespace| names::probe_topic(tenant, namespace)));
    let probes = stream::iter(topics).map(|topic| Box::pin(probe(from, to, topic, wait)));
    probes.buffer_unordered(CONCURRENT_MAX).try_collect().await
}

async fn probe(from: &Site, to: &Site, topic: String, wait: Duration) -> Result<(), ReplicationError> {
    let mut read_through =
        tidegate_topics::newest(&to.cluster, &topic).await?.filter(|end| *end != tidegate_topics::UNNAMED);
    let id = random::hex16();
    from.write(&topic, &OutgoingMessage::probe(&id, format!("/clusters/{}", from.name))).await?;
    let started = Instant::now();
    let mut left_at = None;
    loop {
        sleep(POLL_INTERVAL).await;
        if has_arrived(to, &topic, &id, &mut read_through).await? {
            return Ok(());
        }
        let replicator = stats(from, &topic).await?.replication.remove(&to.name).unwrap_or_default();
        left_at = if replicator.backlog == 0 { left_at.or(Some(Instant::now())) } else { None };
        let is_dropped = left_at.is_some_and(|at| at.elapsed() >= DROPPED_AFTER);
        if is_dropped || (left_at.is_none() && started.elapsed() >= wait) {
            let from = from.name.clone();
            let to = to.name.clone();
            return Err(if is_dropped {
                ReplicationError::Dropped { from, to, topic }
            } else if replicator.connected {
                ReplicationError::Behind { from, to, topic, backlog: replicator.backlog }
            } else {
                ReplicationError::Disconnected { from, to, topic }
            });
        }
    }
}

async fn has_arrived(site: &Site, topic: &str, id: &str, through: &mut Option<EntryId>) -> Result<bool, TopicError> {
    let mut range = TopicRange::open(&site.cluster, topic, (*through).into()).await?;
    while let Some((position, entry)) = range.next().await? {
        *through = Some(position);
        let Ok(entry) = entry else { continue };
        // Two names may lead to the same cluster.
        let is_replicated = entry.metadata.replicated_from.is_some();
        if is_replicated && entry.metadata.properties.iter().any(|found| found.key == names::PROBE && found.value == id)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Switching it off makes a partition forget the positions that it has seen.
async fn set_deduplication(site: &Site, partitions: &[String], is_on: bool) -> Result<(), ReplicationError> {
    let path = format!("namespaces/{}/{}/deduplication", encode(&site.pulsar.tenant), names::TELEMETRY);
    let change = Change { verb: Verb::Post, path, body: Some(is_on.into()) };
    site.admin(move |admin| admin.change(&change)).await?;
    let wanted = if is_on { "Enabled" } else { "Disabled" };
    let started = Instant::now();
    for partition in partitions {
        while stats(site, partition).await?.deduplication_status != wanted {
            if started.elapsed() >= POLICY_WAIT_MAX {
                return Err(ReplicationError::PolicyNotApplied(site.name.clone()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn stats(site: &Site, topic: &str) -> Result<TopicStats, AdminError> {
    // A lane can have thousands of publishers.
    let path = format!("{}/stats?excludePublishers=true&excludeConsumers=true", admin_path(topic));
    Ok(site.admin(move |admin| admin.get(&path)).await?.unwrap_or_default())
}
