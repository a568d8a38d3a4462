//! Finds all conflicts that provisioning cannot resolve, before anything is changed. `[pure]`

use super::desired::DesiredSetup;
use super::observe::Observed;
use tidegate_pulsar::names;

/// A mismatch between the configuration and a cluster that prevents provisioning.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error(
        "the admin URL {admin} belongs to the cluster {found}, not {name:?}; correct the name in [pulsar] clusters or \
         [[cluster]], or the URL"
    )]
    OtherCluster {
        admin: String,
        /// The cluster name in the configuration.
        name: String,
        /// The actual name of the cluster at the admin URL or, if that cannot be determined, the names of all clusters
        /// registered there.
        found: String,
    },
    #[error(
        "cluster {name:?} is not registered in cluster {at}; add a [[cluster]] for each cluster, with its service \
         and admin URLs"
    )]
    UnknownCluster { at: String, name: String },
    #[error(
        "lane {lane:?} has {actual} partitions at {at} and {desired} in the configuration, but the broker cannot \
         remove partitions; set partitions = {actual}, or use another lane name"
    )]
    Shrink { lane: String, at: String, actual: u32, desired: u32 },
    #[error(
        "the topic {topic} at {at} exists without partitions, probably auto-created, and the broker cannot add them; \
         consume its messages and delete it, or use another lane name"
    )]
    NotPartitioned { topic: String, at: String },
    #[error(
        "the topic {topic} at {at} has partitions, but a dead letter topic must have none; delete it, or rename the \
         lane"
    )]
    Partitioned { topic: String, at: String },
    /// Partitions cannot be added to a replicated topic on this Pulsar version.
    ///
    /// Pulsar 2.10 would create the new partitions without recording their number, and fail every later attempt.
    #[error(
        "lane {lane:?} has {actual} partitions at {at} and {desired} in the configuration, but Pulsar {version} \
         breaks a replicated topic when it adds partitions; upgrade to Pulsar 3.0 or later, set partitions = \
         {actual}, or use another lane name"
    )]
    GrowReplicated { lane: String, at: String, actual: u32, desired: u32, version: String },
    #[error(
        "the topic {topic} at {at} is a scalable topic, which Tidegate cannot use; once the server has read the old \
         partitions to their end, run `pulsar-admin scalable-topics delete {topic}` and provision again"
    )]
    Scalable { topic: String, at: String },
    #[error(
        "the topic {topic} at {at} is terminated, so it accepts no events; once the server has read it to its end, \
         delete it and provision again"
    )]
    Terminated { topic: String, at: String },
}

/// Returns all conflicts between the desired state and the observed clusters.
pub(super) fn conflicts(desired: &DesiredSetup, observed: &[Observed]) -> Vec<Conflict> {
    let mut all = Vec::new();
    for (cluster, observed) in desired.clusters.iter().zip(observed) {
        let itself = observed.broker.as_ref().and_then(|b| b.cluster.clone());
        let known = || observed.known.keys().cloned().collect::<Vec<_>>().join(", ");
        let found = match itself {
            Some(name) if name == cluster.name => None,
            Some(name) => Some(name),
            None => (!observed.known.contains_key(&cluster.name)).then(|| format!("one of {}", known())),
        };
        if let Some(found) = found {
            all.push(Conflict::OtherCluster { admin: cluster.admin.clone(), name: cluster.name.clone(), found });
            continue;
        }
        for name in &desired.names {
            if !observed.known.contains_key(name) && desired.clusters.iter().all(|c| &c.name != name) {
                all.push(Conflict::UnknownCluster { at: cluster.name.clone(), name: name.clone() });
            }
        }
        // Only the namespace of the lanes may hold topics of other programs.
        let lanes = format!("{}/{}/", desired.tenant, names::TELEMETRY);
        let is_ours = |topic: &&String| {
            topic.strip_prefix(&lanes).is_none_or(|name| desired.topics.iter().any(|ours| ours.name == name))
        };
        let scalable = observed.scalable.iter().filter(is_ours);
        all.extend(scalable.map(|topic| Conflict::Scalable { topic: topic.clone(), at: cluster.name.clone() }));
        for topic in &desired.topics {
            let Some(existing) = observed.topics.get(&topic.name) else { continue };
            let at = cluster.name.clone();
            let full = || format!("{lanes}{}", topic.name);
            match (topic.partitions, existing.partitions) {
                _ if observed.scalable.contains(&full()) => {}
                // A migration terminates every topic, and has its own warning.
                _ if existing.is_terminated && !observed.is_migrated => {
                    all.push(Conflict::Terminated { topic: full(), at });
                }
                (Some(desired), actual) if (1..desired).contains(&actual) && cannot_grow(observed) => {
                    let lane = topic.lane.clone();
                    let version = observed.version.clone().unwrap_or_default();
                    all.push(Conflict::GrowReplicated { lane, at, actual, desired, version });
                }
                (Some(_), 0) => all.push(Conflict::NotPartitioned { topic: full(), at }),
                (Some(expected), actual) if actual > expected => {
                    all.push(Conflict::Shrink { lane: topic.lane.clone(), at, actual, desired: expected });
                }
                (None, n) if n > 0 => all.push(Conflict::Partitioned { topic: full(), at }),
                _ => {}
            }
        }
    }
    all
}

/// Returns `true` if partitions cannot be added safely, because the event namespace is replicated and Pulsar is older
/// than 3.0.
fn cannot_grow(observed: &Observed) -> bool {
    let lanes = observed.namespaces.get(names::TELEMETRY);
    observed.major_version().is_some_and(|major| major < 3)
        && lanes.is_some_and(|policies| policies.replication_clusters.len() > 1)
}
