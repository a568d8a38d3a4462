//! Grants and revokes a gateway role's Pulsar permissions: producing events and reports, and consuming its own control
//! topics and models.
//!
//! In a large fleet, one wildcard covers all joined gateways on the resources that they share.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;

use super::apply::{ProvisionError, access_error, connect};
use super::desired::{ClusterEndpoint, DesiredSetup};
use super::observe::{Policies, last_shard as observe_last_shard};
use tidegate_cloud_config::CloudConfig;
use tidegate_config::EPISODES_LANE;
use tidegate_pulsar::admin::{Admin, Change, Changed, Verb, encode};
use tidegate_pulsar::admin_error::{AdminError, status_error};
use tidegate_pulsar::names::{self, Shard};

/// Pauses between the attempts at a grant, in ms.
const GRANT_PAUSES_MS: [u64; 6] = [0, 10, 40, 150, 500, 1500];

/// A Pulsar permission: one action on one topic or namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The Pulsar action, either `produce` or `consume`.
    pub action: &'static str,
    /// The resource, as `namespace/topic` or a whole `namespace`.
    pub resource: String,
    /// The resource's admin path, relative to `/admin/v2`.
    pub(super) path: String,
    /// Whether other gateways need the same permission.
    pub is_shared: bool,
}

impl Permission {
    /// Returns the permission for all gateways to produce to `topic`.
    pub(super) fn produce(topic: &str) -> Self {
        let path = topic.replace("://", "/");
        let resource = path.splitn(3, '/').last().unwrap_or_default().to_owned();
        Self { action: "produce", resource, path, is_shared: true }
    }

    /// Every model pack is a new topic, so the permission must cover the namespace.
    pub(super) fn models(tenant: &str) -> Self {
        let path = format!("namespaces/{tenant}/{}", names::MODELS);
        Self { action: "consume", resource: names::MODELS.to_owned(), path, is_shared: true }
    }

    pub(super) fn is_topic(&self) -> bool {
        self.path.starts_with("persistent/")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolePermissions {
    pub cluster: String,
    /// Permissions that were granted or revoked, or would be in a dry run.
    pub changed: Vec<Permission>,
    /// Permissions that the role already had and still has.
    ///
    /// After [`revoke`], these are the permissions that it inherits from the namespace.
    pub unchanged: Vec<Permission>,
}

/// A gateway's shard and name.
pub type Gateway<'a> = (Shard, &'a str);

/// The actions of each role on one resource.
pub type Roles = BTreeMap<String, Vec<String>>;

fn required_permissions(tenant: &str, lanes: &[String], (shard, gateway): Gateway<'_>) -> Vec<Permission> {
    let exclusive = |topic: String| Permission { action: "consume", is_shared: false, ..Permission::produce(&topic) };
    let mut all: Vec<_> = lanes.iter().map(|lane| Permission::produce(&names::lane_topic(tenant, lane))).collect();
    all.push(Permission::produce(&shard.reports_topic(tenant)));
    all.extend([shard.inbox_topic(tenant, gateway), shard.commands_topic(tenant, gateway)].map(exclusive));
    all.push(Permission::models(tenant));
    all
}

/// Grants `role` the permissions that `gateway` needs at every cluster. Its other permissions are kept.
pub fn grant(
    config: &CloudConfig,
    gateway: Gateway<'_>,
    role: &str,
    dry_run: bool,
) -> Result<Vec<RolePermissions>, ProvisionError> {
    let episodes = Permission::produce(&names::lane_topic(&config.pulsar.tenant, EPISODES_LANE));
    for_each_cluster(config, gateway, |admin, permissions| {
        let has_wildcard = names::gateway_of_role(role).is_some() && has_wildcard(admin, &permissions)?;
        let (mut unchanged, needed): (Vec<_>, _) = permissions.into_iter().partition(|p| p.is_shared && has_wildcard);
        let mut missing = Vec::new();
        for permission in needed {
            let is_new = !dry_run && !permission.is_shared && create_topic(admin, &permission)? == Changed::Done;
            let mut actions = if is_new { Vec::new() } else { actions(admin, &permission, role)? };
            if actions.iter().any(|action| action == permission.action) {
                unchanged.push(permission);
                continue;
            }
            // In a tenant that was provisioned without this lane, gateways must still be able to join. A grant would
            // create the topic without a partition, and `provision` could not fix that.
            if permission == episodes && !has_partitions(admin, &permission)? {
                continue;
            }
            // The request replaces the role's actions, so include the existing ones.
            actions.push(permission.action.to_owned());
            missing.push((permission, actions));
        }
        if !dry_run && !permit_together(admin, &missing, role) {
            missing.iter().try_for_each(|(permission, actions)| permit(admin, permission, role, actions))?;
        }
        Ok((missing.into_iter().map(|(permission, _)| permission).collect(), unchanged))
    })
}

fn has_partitions(admin: &Admin, topic: &Permission) -> Result<bool, AdminError> {
    #[derive(Deserialize)]
    struct Metadata {
        partitions: u32,
    }
    let metadata: Option<Metadata> = admin.get(&format!("{}/partitions", topic.path))?;
    Ok(metadata.is_some_and(|metadata| metadata.partitions > 0))
}

/// Returns whether one request has granted a gateway's own topics. After each request, every broker looks through all
/// its topics. Older brokers lack this one.
fn permit_together(admin: &Admin, missing: &[(Permission, Vec<String>)], role: &str) -> bool {
    let grant = |(right, actions): &(Permission, _)| {
        let topic = right.path.replacen('/', "://", 1);
        json!({ "topic": topic, "role": role, "actions": actions })
    };
    let path = "namespaces/grantPermissionsOnTopics".to_owned();
    let body = Some(missing.iter().map(grant).collect());
    missing.len() > 1
        && missing.iter().all(|(right, _)| !right.is_shared)
        && admin.change(&Change { verb: Verb::Post, path, body }).is_ok_and(|done| done == Changed::Done)
}

/// `provision` gives the wildcard to the first permission last.
fn has_wildcard(admin: &Admin, permissions: &[Permission]) -> Result<bool, AdminError> {
    permissions.first().map_or(Ok(false), |first| Ok(!actions(admin, first, names::GATEWAY_ROLES)?.is_empty()))
}

fn permit(admin: &Admin, right: &Permission, role: &str, actions: &[String]) -> Result<(), AdminError> {
    let path = format!("{}/permissions/{}", right.path, encode(role));
    let permission = Change { verb: Verb::Post, path, body: Some(json!(actions)) };
    let mut pauses = GRANT_PAUSES_MS.into_iter();
    loop {
        let error = match admin.change(&permission) {
            Ok(Changed::Done) => return Ok(()),
            Ok(Changed::AlreadyExists) => {
                let reason = "other requests change the namespace at the same time".to_owned();
                status_error(admin.url(), 409, Some(reason), true)
            }
            // The topic must exist, and a broker learns of another broker's new topic with a delay.
            Err(missing @ AdminError::Refused { status: 404, .. }) if right.is_topic() => {
                create_topic(admin, right)?;
                missing
            }
            Err(other) => return Err(other),
        };
        std::thread::sleep(Duration::from_millis(pauses.next().ok_or(error)?));
    }
}

fn create_topic(admin: &Admin, permission: &Permission) -> Result<Changed, AdminError> {
    admin.change(&Change { verb: Verb::Put, path: permission.path.clone(), body: None })
}

/// Revokes all of `role`'s permissions on the resources that [`grant`] covers.
///
/// On Pulsar, the topics are then unloaded so that the change takes effect immediately, also for a producer that waits
/// for exclusive access. Other gateways reconnect soon. The embedded broker closes only the role's
/// clients.
pub fn revoke(config: &CloudConfig, gateway: Gateway<'_>, role: &str) -> Result<Vec<RolePermissions>, ProvisionError> {
    for_each_cluster(config, gateway, |admin, permissions| {
        let mut changed = Vec::new();
        let mut unchanged = Vec::new();
        let (topics, namespaces): (Vec<_>, Vec<_>) = permissions.into_iter().partition(Permission::is_topic);
        let mut withdraw = |permission: &Permission| {
            if actions(admin, permission, role)?.is_empty() {
                return Ok(false);
            }
            match admin.delete(&format!("{}/permissions/{}", permission.path, encode(role))) {
                // Pulsar returns 412 for "Permissions are not set at the topic level".
                Ok(()) | Err(AdminError::Refused { status: 412, .. }) => {}
                Err(e) => return Err(e),
            }
            let is_gone = actions(admin, permission, role)?.is_empty();
            if is_gone { &mut changed } else { &mut unchanged }.push(permission.clone());
            Ok(is_gone)
        };
        // The namespace comes last. While the role has it, an interrupted call may have left a topic loaded.
        let mut had_own = false;
        let mut had_shared = false;
        for permission in &topics {
            *if permission.is_shared { &mut had_shared } else { &mut had_own } |= withdraw(permission)?;
        }
        for permission in &namespaces {
            had_shared |= !actions(admin, permission, role)?.is_empty();
        }
        let needs_unload = (had_own || had_shared) && !admin.version()?.is_some_and(|version| is_embedded(&version));
        for permission in topics.iter().filter(|topic| needs_unload && (had_shared || !topic.is_shared)) {
            let unload = Change { verb: Verb::Put, path: format!("{}/unload", permission.path), body: None };
            ignore_missing(admin.change(&unload).map(drop))?;
        }
        namespaces.iter().try_for_each(|permission| withdraw(permission).map(drop))?;
        Ok((changed, unchanged))
    })
}

/// Returns whether `role` may read, but not write, the inbox of `gateway` or the models, as after [`grant`].
pub fn is_gateway_role(config: &CloudConfig, gateway: &str, role: &str) -> Result<bool, ProvisionError> {
    let mut is_gateway = false;
    for_each_cluster(config, (Shard::FIRST, gateway), |admin, permissions| {
        for permission in permissions.iter().filter(|permission| permission.action == "consume") {
            is_gateway |= actions(admin, permission, role)? == ["consume"];
        }
        Ok(Default::default())
    })?;
    Ok(is_gateway)
}

/// Returns the roles that have the first permission of [`grant`], or one in a shard after the first.
pub fn roles(config: &CloudConfig) -> Result<BTreeSet<String>, ProvisionError> {
    let mut roles = BTreeSet::new();
    let tenant = &config.pulsar.tenant;
    for_each_cluster(config, (Shard::FIRST, ""), |admin, permissions| {
        if let Some(first) = permissions.first() {
            roles.extend(actions_by_role(admin, first)?.unwrap_or_default().into_keys());
        }
        for shard in observe_last_shard(admin, tenant)?.and_earlier().skip(1) {
            let policies: Option<Policies> = admin.get(&format!("namespaces/{tenant}/{}", shard.namespace()))?;
            roles.extend(policies.unwrap_or_default().auth_policies.topics.into_values().flat_map(Roles::into_keys));
        }
        Ok(Default::default())
    })?;
    Ok(roles)
}

/// Returns the last shard that all clusters have.
pub fn last_shard(config: &CloudConfig) -> Result<Shard, ProvisionError> {
    let mut found = Vec::new();
    for_each_cluster(config, (Shard::FIRST, ""), |admin, _| {
        found.push(observe_last_shard(admin, &config.pulsar.tenant)?);
        Ok(Default::default())
    })?;
    Ok(found.into_iter().min().unwrap_or_default())
}

/// Returns the later shard that has an inbox for `gateway`, or else the first. One reachable cluster is enough.
pub fn find_shard(config: &CloudConfig, gateway: &str) -> Result<Shard, ProvisionError> {
    let mut found = None;
    let tenant = &config.pulsar.tenant;
    let searched = for_each_cluster(config, (Shard::FIRST, gateway), |admin, _| {
        for shard in observe_last_shard(admin, tenant)?.and_earlier().skip(1) {
            let topics: Option<Vec<String>> = admin.get(&format!("persistent/{tenant}/{}", shard.namespace()))?;
            if topics.unwrap_or_default().contains(&shard.inbox_topic(tenant, gateway)) {
                found = Some(shard);
                break;
            }
        }
        found.get_or_insert(Shard::FIRST);
        Ok(Default::default())
    });
    found.map_or(searched.map(|_| Shard::FIRST), Ok)
}

/// Returns whether a broker of this `version` is the embedded one.
pub(super) fn is_embedded(version: &str) -> bool {
    version.starts_with("tidegate-")
}

/// Deletes the inbox and the commands of `gateway` at every cluster, even if they are in use.
pub fn delete_topics(config: &CloudConfig, gateway: Gateway<'_>) -> Result<(), ProvisionError> {
    let deleted = for_each_cluster(config, gateway, |admin, permissions| {
        for topic in permissions.iter().filter(|permission| !permission.is_shared) {
            ignore_missing(admin.delete(&format!("{}?force=true", topic.path)))?;
        }
        Ok(Default::default())
    });
    deleted.map(drop)
}

/// A 404 means that the topic has never been used.
fn ignore_missing(result: Result<(), AdminError>) -> Result<(), AdminError> {
    match result {
        Err(AdminError::Refused { status: 404, .. }) => Ok(()),
        other => other,
    }
}

/// Returns the `[[cluster]]` tables. The first is the one with `pulsar.service` or `pulsar.admin`, if there is one.
pub fn own_cluster_first(config: &CloudConfig) -> Vec<ClusterEndpoint> {
    let mut clusters = config.clusters.clone();
    clusters.sort_by_key(|cluster| (cluster.service != config.pulsar.service, cluster.admin != config.pulsar.admin));
    clusters
}

/// Returns one configuration per cluster, so that a caller need not wait for all of them. The cloud's own is the first.
pub fn split_by_cluster(config: &CloudConfig) -> Vec<CloudConfig> {
    let clusters = own_cluster_first(config);
    let only = |cluster: ClusterEndpoint| {
        let mut config = config.clone();
        config.pulsar.clusters = vec![cluster.name.clone()];
        config.clusters = vec![cluster];
        config
    };
    if clusters.is_empty() { vec![config.clone()] } else { clusters.into_iter().map(only).collect() }
}

/// Tries every cluster, and returns the first failure.
fn for_each_cluster(
    config: &CloudConfig,
    gateway: Gateway<'_>,
    mut change: impl FnMut(&Admin, Vec<Permission>) -> Result<(Vec<Permission>, Vec<Permission>), AdminError>,
) -> Result<Vec<RolePermissions>, ProvisionError> {
    let DesiredSetup { tenant, clusters, .. } = DesiredSetup::from_config(config)?;
    let lanes: Vec<String> = config.all_lanes().into_iter().map(|lane| lane.name).collect();
    let access = |(endpoint, admin): (&ClusterEndpoint, Admin)| {
        let (changed, unchanged) = change(&admin, required_permissions(&tenant, &lanes, gateway))
            .map_err(|error| access_error(endpoint, error))?;
        Ok(RolePermissions { cluster: endpoint.name.clone(), changed, unchanged })
    };
    let results: Vec<_> = clusters.iter().zip(connect(&clusters, &config.pulsar)?).map(access).collect();
    results.into_iter().collect()
}

/// Returns the actions that `role` has on the resource, including those inherited from the namespace.
fn actions(admin: &Admin, permission: &Permission, role: &str) -> Result<Vec<String>, AdminError> {
    Ok(actions_by_role(admin, permission)?.and_then(|mut roles| roles.remove(role)).unwrap_or_default())
}

/// Returns `None` if the resource does not exist.
fn actions_by_role(admin: &Admin, permission: &Permission) -> Result<Option<Roles>, AdminError> {
    admin.get(&format!("{}/permissions", permission.path))
}
