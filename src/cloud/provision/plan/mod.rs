//! Computes the steps from the observed to the desired state, in a safe order. `[pure]`
//!
//! Clusters are registered with each other first, followed by tenants, namespaces, topics and subscriptions. A
//! namespace is created with all its policies in one request, so that no event arrives before deduplication, retention
//! and replication are on. That matters because a replicator starts at the *latest* message of an existing topic
//! (`replicationStartAt` in 4.0.7).
//!
//! Replication of an existing namespace is enabled last, once the other clusters have its topics and subscriptions.

mod policies;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::access::{Permission, Roles};
use super::broker::BrokerSettings;
use super::capacity;
use super::conflict::{Conflict, conflicts};
use super::desired::{ClusterEndpoint, DesiredSetup, Namespace, Topic};
use super::observe::{Observed, Policies};
use super::superuser;
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_pulsar::admin::{Change, Verb, encode};
use tidegate_pulsar::names::{self, Shard};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProvisionPlan {
    /// The steps in the order in which they must be applied.
    pub steps: Vec<Step>,
    /// Geo-replicators that Pulsar has not created yet. It creates them asynchronously, so provisioning waits until
    /// this list is empty.
    pub waiting: Vec<ClusterNote>,
    /// Differences from the configuration that are deliberately left unchanged.
    pub notes: Vec<ClusterNote>,
    /// What the token may not check, and how the cluster's administrator can. Each cause starts with its cluster.
    pub unchecked: Vec<Diagnosis>,
    /// Settings that can lose events, but that provisioning does not change. Each cause starts with its cluster.
    pub warnings: Vec<Diagnosis>,
}

/// One admin request to one cluster, with its description.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// Index of the cluster in [`DesiredSetup::clusters`].
    pub cluster_index: usize,
    pub description: String,
    pub change: Change,
    /// The same change as a command, if a tenant's admin may not make it.
    pub superuser_command: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNote {
    pub cluster: String,
    pub text: String,
}

/// Computes the admin requests that bring the Pulsar clusters to the desired setup, or returns all conflicts.
///
/// `observed` has one entry for each of [`DesiredSetup::clusters`].
pub fn plan(desired: &DesiredSetup, observed: &[Observed]) -> Result<ProvisionPlan, Vec<Conflict>> {
    assert_eq!(desired.clusters.len(), observed.len(), "expected one observation per cluster");
    let conflicts = conflicts(desired, observed);
    if !conflicts.is_empty() {
        return Err(conflicts);
    }
    let mut planner = Planner { desired, observed, cluster_index: 0, plan: ProvisionPlan::default(), last: Vec::new() };
    planner.at_each_cluster(Planner::clusters);
    planner.at_each_cluster(Planner::tenant);
    for namespace in &desired.namespaces {
        planner.at_each_cluster(|planner, observed| planner.namespace(observed, namespace));
    }
    for topic in &desired.topics {
        planner.at_each_cluster(|planner, observed| planner.topic(observed, topic));
        planner.at_each_cluster(|planner, observed| planner.topic_policies(observed, topic));
    }
    for topic in &desired.topics {
        for subscription in &topic.subscriptions {
            planner.at_each_cluster(|planner, observed| planner.subscription(observed, topic, subscription));
        }
    }
    planner.at_each_cluster(Planner::pipeline_topics);
    planner.at_each_cluster(Planner::wildcards);
    planner.at_each_cluster(Planner::replicators);
    planner.at_each_cluster(Planner::broker);
    let Planner { mut plan, last, .. } = planner;
    plan.steps.extend(last);
    Ok(plan)
}

struct Planner<'a> {
    desired: &'a DesiredSetup,
    observed: &'a [Observed],
    cluster_index: usize,
    plan: ProvisionPlan,
    last: Vec<Step>,
}

impl<'a> Planner<'a> {
    fn at_each_cluster(&mut self, phase: impl Fn(&mut Self, &Observed)) {
        for (index, observed) in self.observed.iter().enumerate() {
            self.cluster_index = index;
            phase(self, observed);
        }
    }

    fn cluster(&self) -> &'a ClusterEndpoint {
        &self.desired.clusters[self.cluster_index]
    }

    fn step(&mut self, description: String, verb: Verb, path: String, body: Option<Value>) {
        self.plan.steps.push(Step {
            cluster_index: self.cluster_index,
            description,
            change: Change { verb, path, body },
            superuser_command: None,
        });
    }

    fn superuser_step(&mut self, description: String, change: Change, command: String) {
        let superuser_command = Some(command);
        self.plan.steps.push(Step { cluster_index: self.cluster_index, description, change, superuser_command });
    }

    fn note(&mut self, text: String) {
        self.plan.notes.push(ClusterNote { cluster: self.cluster().name.clone(), text });
    }

    fn warn(&mut self, warning: Diagnosis) {
        self.plan.warnings.push(warning.with_context(&self.cluster().name));
    }

    /// Adds the steps that register every other Pulsar cluster with this cluster for geo-replication. The cluster's own
    /// entry is never changed.
    fn clusters(&mut self, observed: &Observed) {
        let cluster = self.cluster();
        for other in self.desired.clusters.iter().filter(|c| c.name != cluster.name) {
            let mut expected = addresses(other);
            // With TLS in a cluster's entry, Pulsar 4.0.7 ignores the CA file in the broker's own settings.
            let entry_ca_file = observed.known.get(&other.name).and_then(|entry| entry.get(CA_FILE)?.as_str());
            if expected.contains_key(TLS_ENABLED)
                && entry_ca_file.is_none_or(str::is_empty)
                && let Some(ca_file) = observed.broker.as_ref().and_then(|broker| broker.client_ca_file.as_ref())
            {
                expected.insert(CA_FILE.to_owned(), json!(ca_file));
            }
            let path = format!("clusters/{}", encode(&other.name));
            match observed.known.get(&other.name) {
                None => {
                    let description = format!("register cluster {} at {}", other.name, other.service);
                    let change = Change { verb: Verb::Put, path, body: Some(Value::Object(expected)) };
                    self.superuser_step(description, change, superuser::register_cluster(other));
                }
                // The probes of the replication show whether the entry is right.
                Some(_) if observed.unreadable.contains(&other.name) => {}
                Some(there) if expected.iter().all(|(k, v)| there.get(k) == Some(v)) => {}
                Some(existing) => {
                    let mut merged = existing.clone();
                    merged.extend(expected);
                    let description = format!("correct the address of cluster {} to {}", other.name, other.service);
                    self.step(description, Verb::Post, path, Some(Value::Object(merged)));
                }
            }
        }
    }

    fn tenant(&mut self, observed: &Observed) {
        let path = format!("tenants/{}", encode(&self.desired.tenant));
        let tenant = &self.desired.tenant;
        let Some(existing) = &observed.tenant else {
            let description = format!("create tenant {tenant}, allowed in {}", list(&self.desired.names));
            let body = json!({ "adminRoles": [], "allowedClusters": self.desired.names });
            let change = Change { verb: Verb::Put, path, body: Some(body) };
            return self.superuser_step(description, change, superuser::create_tenant(self.desired));
        };
        if let Some((all, added)) = union(&existing.allowed_clusters, &self.desired.names) {
            let description = format!("allow tenant {tenant} in {} as well", list(&added));
            let body = json!({ "adminRoles": existing.admin_roles, "allowedClusters": all });
            let change = Change { verb: Verb::Post, path, body: Some(body) };
            self.superuser_step(description, change, superuser::allow_clusters(self.desired));
        }
        let extra = others(&existing.allowed_clusters, &self.desired.names);
        if !extra.is_empty() {
            self.note(format!("tenant {tenant} may also use {}; left as it is", list(&extra)));
        }
    }

    fn namespace(&mut self, observed: &Observed, expected: &Namespace) {
        let name = format!("{}/{}", self.desired.tenant, expected.name);
        let path = format!("namespaces/{}/{}", encode(&self.desired.tenant), encode(&expected.name));
        let Some(existing) = observed.namespaces.get(&expected.name) else {
            let mut body = json!({
                "replication_clusters": self.desired.names,
                "deduplicationEnabled": expected.deduplication,
                "retention_policies": expected.retention,
                "inactive_topic_policies": inactive_json(None),
            });
            if let Some(bundles) = expected.bundles {
                body["bundles"] = json!({ "numBundles": bundles });
            }
            body["autoTopicCreationOverride"] = auto_topics_json(expected.auto_topics);
            let deduplication = if expected.deduplication { "deduplication on, " } else { "" };
            let mut description = format!("create namespace {name}: {deduplication}retention {}", expected.retention);
            if self.desired.names.len() > 1 {
                description += &format!(", replicated between {}", list(&self.desired.names));
            }
            return self.step(description, Verb::Put, path, Some(body));
        };
        self.policies(&name, &path, existing, expected);
        self.replication(&name, &path, existing);
        self.risks(&name, existing);
    }

    fn policies(&mut self, name: &str, path: &str, existing: &Policies, expected: &Namespace) {
        if expected.deduplication && existing.deduplication != Some(true) {
            let description = format!("turn deduplication on in {name}");
            self.step(description, Verb::Post, format!("{path}/deduplication"), Some(json!(true)));
        }
        let quotas = existing.backlog_quota_map.values();
        let now = existing.retention_policies;
        let target = self.raise_retention(name, format!("{path}/retention"), now, expected.retention, quotas);
        if target != expected.retention {
            let text =
                format!("{name} keeps {target}, longer than the configured {}; left as it is", expected.retention);
            self.note(text);
        }
        let inactive = existing.inactive_topic_policies.as_ref();
        if inactive.and_then(|p| p.get("deleteWhileInactive")) != Some(&Value::Bool(false)) {
            let description = format!("disable deletion of inactive topics in {name}");
            let path = format!("{path}/inactiveTopicPolicies");
            let change = Change { verb: Verb::Post, path, body: Some(inactive_json(inactive)) };
            self.superuser_step(description, change, superuser::keep_inactive_topics(name));
        }
        let auto_topics = existing.auto_topics.clone().unwrap_or_default();
        let is_right = if expected.auto_topics {
            auto_topics.allowed && auto_topics.kind.as_deref() == Some(NOT_PARTITIONED)
        } else {
            existing.auto_topics.is_some() && !auto_topics.allowed
        };
        if !is_right {
            let description = if expected.auto_topics {
                format!("enable automatic creation of non-partitioned topics in {name}")
            } else {
                format!("disable automatic topic creation in {name}")
            };
            let body = auto_topics_json(expected.auto_topics);
            self.step(description, Verb::Post, format!("{path}/autoTopicCreation"), Some(body));
        }
    }

    fn replication(&mut self, name: &str, path: &str, existing: &Policies) {
        if let Some((all, added)) = union(&existing.replication_clusters, &self.desired.names) {
            let description = format!("replicate {name} to {} as well", list(&added));
            let change = Change { verb: Verb::Post, path: format!("{path}/replication"), body: Some(json!(all)) };
            self.last.push(Step { cluster_index: self.cluster_index, description, change, superuser_command: None });
        }
        let extra = others(&existing.replication_clusters, &self.desired.names);
        if !extra.is_empty() {
            self.note(format!("{name} is also replicated to {}; left as it is", list(&extra)));
        }
    }

    fn topic(&mut self, observed: &Observed, expected: &Topic) {
        let path = self.topic_path(&expected.name);
        let name = &expected.name;
        let existing = observed.topics.get(&expected.name);
        // Use "LocalTopicOnly" and one step per cluster. Otherwise 4.0.7 forwards the request and returns 204 even if
        // the other cluster failed (seen when the namespace was missing there).
        match (expected.partitions, existing) {
            (Some(n), None) => {
                let description = format!("create topic {name} with {}", count(n, "partition"));
                let path = format!("{path}/partitions?createLocalTopicOnly=true");
                self.step(description, Verb::Put, path, Some(json!(n)));
            }
            (None, None) => {
                let description = format!("create topic {name} for events of {} that cannot be stored", expected.lane);
                self.step(description, Verb::Put, path, None);
            }
            (Some(n), Some(existing)) if existing.partitions < n => {
                let description =
                    format!("grow topic {name} from {} to {}", existing.partitions, count(n, "partition"));
                let path = format!("{path}/partitions?updateLocalTopicOnly=true");
                self.step(description, Verb::Post, path, Some(json!(n)));
            }
            (Some(_), Some(existing)) if existing.subscriptions.iter().any(Option::is_none) => {
                let description = format!("create the partitions that topic {name} is missing");
                self.step(description, Verb::Post, format!("{path}/createMissedPartitions"), None);
            }
            _ => {}
        }
    }

    fn subscription(&mut self, observed: &Observed, expected: &Topic, subscription: &String) {
        let existing = observed.topics.get(&expected.name);
        if observed.is_migrated {
            // A migrated cluster deletes every subscription that has reached the end.
            return;
        }
        let has =
            |of_partition: &Option<BTreeSet<String>>| of_partition.as_ref().is_some_and(|s| s.contains(subscription));
        let present = existing.map_or(0, |t| t.subscriptions.iter().filter(|s| has(s)).count());
        if existing.is_some_and(|t| present == t.subscriptions.len()) {
            // A new partition inherits the subscriptions of the others (seen with 4.0.7).
            return;
        }
        let topic = self.topic_path(&expected.name);
        // If no partition has the subscription, one request creates it on all. Otherwise that request fails with 409,
        // so create it on each partition that lacks it.
        let targets: Vec<(String, String)> = match existing {
            Some(t) if present > 0 => (0..t.subscriptions.len())
                .filter(|&i| !has(&t.subscriptions[i]))
                .map(|i| (format!("{topic}-partition-{i}"), format!("{}-partition-{i}", expected.name)))
                .collect(),
            _ => vec![(topic, expected.name.clone())],
        };
        // The undocumented JSON form of Java's MessageId.earliest, so that existing messages are delivered too.
        let earliest = json!({ "ledgerId": -1, "entryId": -1, "partitionIndex": -1 });
        for (path, name) in targets {
            let description = format!("create subscription {subscription} on {name}, from the first event on");
            let path = format!("{path}/subscription/{}", encode(subscription));
            self.step(description, Verb::Put, path, Some(earliest.clone()));
        }
    }

    /// Creates the topics of training pipelines before their first use, because a grant needs its topic.
    fn pipeline_topics(&mut self, observed: &Observed) {
        let tenant = &self.desired.tenant;
        for topic in [names::updates_topic(tenant), names::results_topic(tenant)] {
            if !observed.model_topics.contains(&topic) && !observed.is_migrated {
                let Permission { resource, path, .. } = Permission::produce(&topic);
                self.step(format!("create topic {resource} for training pipelines"), Verb::Put, path, None);
            }
        }
    }

    fn wildcards(&mut self, observed: &Observed) {
        if !self.matches_wildcards(observed) {
            return;
        }
        for permission in self.desired.shared_permissions() {
            let resource = &permission.resource;
            let role = names::GATEWAY_ROLES;
            let namespace = namespace_of(&permission);
            if has_wildcard(observed, &permission) {
                continue;
            }
            if namespace == names::REPORTS {
                self.step(format!("create topic {resource}"), Verb::Put, permission.path.clone(), None);
            }
            let description = format!("allow all joined gateways to {} {resource}", permission.action);
            let path = format!("{}/permissions/{}", permission.path, encode(role));
            self.step(description, Verb::Post, path, Some(json!([permission.action])));
        }
    }

    /// A wildcard that the brokers do not match would leave gateways without permissions. If the token may not read
    /// that setting, the administrator confirms it with the first grant.
    fn matches_wildcards(&mut self, observed: &Observed) -> bool {
        if let Some(broker) = &observed.broker {
            return broker.matches_wildcards == Some(true);
        }
        let tenant = &self.desired.tenant;
        let is_confirmed = has_wildcard(observed, &Permission::models(tenant));
        if !is_confirmed && self.desired.last_shard != Shard::FIRST {
            self.warn(Diagnosis::new(
                "each gateway needs its own permission on the lanes, so joining slows down as the fleet grows",
                format!(
                    "ask the cluster's administrator to set authorizationAllowWildcardsMatching=true, and then to run \
                     \"{}\". Then provision again",
                    superuser::confirm_wildcards(tenant)
                ),
            ));
        }
        is_confirmed
    }

    /// Adds the geo-replicators that Pulsar has not created yet to the list that provisioning waits for.
    ///
    /// A new replicator starts at the latest message, and Pulsar creates those of existing topics some time *after* it
    /// confirms the replication change. Anything sent in between never reaches the other cluster. With 4.0.7, 3 of 16
    /// partitions still had no replicator after 170 ms.
    fn replicators(&mut self, observed: &Observed) {
        let here = self.cluster();
        for (name, topic) in &observed.topics {
            let mut stuck = std::collections::BTreeMap::<&String, i64>::new();
            for (i, existing) in topic.replicators.iter().enumerate() {
                for other in self.desired.names.iter().filter(|n| **n != here.name) {
                    match existing.get(other) {
                        None => {
                            let text = format!("replication of {name} (partition {i}) to {other} has not begun");
                            self.plan.waiting.push(ClusterNote { cluster: here.name.clone(), text });
                        }
                        Some(r) if !r.connected && r.backlog > 0 => *stuck.entry(other).or_default() += r.backlog,
                        Some(_) => {}
                    }
                }
            }
            for (other, backlog) in stuck {
                self.warn(Diagnosis::new(
                    format!("{backlog} events of {name} wait for {other}, and replication is not connected"),
                    format!(
                        "check that the brokers of {} reach {other}'s service URL, trust its CA and have a token \
                         for it",
                        here.name
                    ),
                ));
            }
        }
    }

    fn broker(&mut self, observed: &Observed) {
        if observed.is_migrated {
            self.warn(Diagnosis::new(
                "the cluster has migrated and sends gateways to its successor",
                "once the server has read every topic to its end, set pulsar.service and pulsar.admin to the new \
                 cluster (docs/reference/pulsar.md)",
            ));
        }
        capacity::warnings(self.desired, observed).into_iter().for_each(|warning| self.warn(warning));
        match &observed.broker {
            Some(broker) => broker.warnings().into_iter().for_each(|warning| self.warn(warning)),
            None => self.plan.unchecked.push(BrokerSettings::unchecked().with_context(&self.cluster().name)),
        }
    }

    fn topic_path(&self, topic: &str) -> String {
        format!("persistent/{}/{}/{}", encode(&self.desired.tenant), names::TELEMETRY, encode(topic))
    }
}

fn namespace_of(permission: &Permission) -> &str {
    permission.resource.split('/').next().unwrap_or_default()
}

fn has_wildcard(observed: &Observed, permission: &Permission) -> bool {
    let roles = observed.namespaces.get(namespace_of(permission)).and_then(|policies| {
        if permission.is_topic() {
            policies.auth_policies.topics.get(&permission.path.replacen('/', "://", 1))
        } else {
            Some(&policies.auth_policies.namespace)
        }
    });
    roles.is_some_and(|roles: &Roles| roles.contains_key(names::GATEWAY_ROLES))
}

const TLS_ENABLED: &str = "brokerClientTlsEnabled";
const CA_FILE: &str = "brokerClientTrustCertsFilePath";

/// Returns the URL fields of Pulsar's `ClusterData` for `cluster`.
fn addresses(cluster: &ClusterEndpoint) -> serde_json::Map<String, Value> {
    let admin = cluster.admin.trim_end_matches('/');
    let mut data = serde_json::Map::new();
    let key = if admin.starts_with("https:") { "serviceUrlTls" } else { "serviceUrl" };
    data.insert(key.to_owned(), json!(admin));
    if cluster.service.starts_with("pulsar+ssl:") {
        data.insert("brokerServiceUrlTls".to_owned(), json!(cluster.service));
        data.insert(TLS_ENABLED.to_owned(), json!(true));
    } else {
        data.insert("brokerServiceUrl".to_owned(), json!(cluster.service));
    }
    data
}

/// Pulsar's topic type without partitions. It is set explicitly, because message order depends on it and the broker
/// default may differ.
const NOT_PARTITIONED: &str = "non-partitioned";

fn auto_topics_json(allowed: bool) -> Value {
    if allowed {
        json!({ "allowAutoTopicCreation": true, "topicType": NOT_PARTITIONED })
    } else {
        json!({ "allowAutoTopicCreation": false })
    }
}

/// Builds the namespace policy that stops Pulsar from deleting inactive topics, preserving any other fields that the
/// operator set.
///
/// The 60 s are Pulsar's default and have no effect here.
fn inactive_json(existing: Option<&serde_json::Map<String, Value>>) -> Value {
    let mut policies = existing.cloned().unwrap_or_default();
    policies.entry("inactiveTopicDeleteMode").or_insert_with(|| json!("delete_when_no_subscriptions"));
    policies.entry("maxInactiveDurationSeconds").or_insert_with(|| json!(60));
    policies.insert("deleteWhileInactive".to_owned(), json!(false));
    Value::Object(policies)
}

/// Returns the union of both lists and the names that were added, or `None` if `existing` already has all of
/// `expected`.
fn union(existing: &[String], expected: &[String]) -> Option<(Vec<String>, Vec<String>)> {
    let added = others(expected, existing);
    (!added.is_empty()).then(|| ([existing, &added].concat(), added))
}

fn others(of: &[String], without: &[String]) -> Vec<String> {
    of.iter().filter(|n| !without.contains(n)).cloned().collect()
}

fn list(names: &[String]) -> String {
    names.join(", ")
}

fn count(n: u32, what: &str) -> String {
    if n == 1 { format!("1 {what}") } else { format!("{n} {what}s") }
}

#[cfg(test)]
mod tests;
