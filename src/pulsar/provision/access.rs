//! Grants and revokes a gateway role's Pulsar permissions: producing events and reports, and consuming its own control
//! topics and models.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::apply::{ProvisionError, access_error, connect};
use super::desired::{ClusterEndpoint, DesiredSetup};
use crate::admin::{Admin, Change, Verb, encode};
use crate::admin_error::AdminError;
use crate::names;
use tidegate_config::CloudConfig;

/// A Pulsar permission: one action on one topic or namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The Pulsar action, either `produce` or `consume`.
    pub action: &'static str,
    /// The resource, as `namespace/topic` or a whole `namespace`.
    pub resource: String,
    /// The resource's admin path, relative to `/admin/v2`.
    path: String,
}

impl Permission {
    fn is_topic(&self) -> bool {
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

/// Returns the permissions that gateway `node` needs.
fn required_permissions(tenant: &str, lanes: &[String], node: &str) -> Vec<Permission> {
    let topic = |action, topic: String| {
        let path = topic.replace("://", "/");
        let resource = path.splitn(3, '/').last().unwrap_or_default().to_owned();
        Permission { action, resource, path }
    };
    let lanes = lanes.iter().map(|lane| topic("produce", names::lane_topic(tenant, lane)));
    let mut all: Vec<Permission> = lanes.collect();
    all.push(topic("produce", names::reports_topic(tenant)));
    all.push(topic("consume", names::inbox_topic(tenant, node)));
    all.push(topic("consume", names::commands_topic(tenant, node)));
    // Every model pack is a new topic, so the permission must cover the namespace.
    let path = format!("namespaces/{tenant}/{}", names::MODELS);
    all.push(Permission { action: "consume", resource: names::MODELS.to_owned(), path });
    all
}

/// Grants `role` the permissions that gateway `node` needs at every cluster. Its other permissions are kept.
pub fn grant(
    config: &CloudConfig,
    node: &str,
    role: &str,
    dry_run: bool,
) -> Result<Vec<RolePermissions>, ProvisionError> {
    for_each_cluster(config, node, |admin, permissions| {
        let (mut changed, mut unchanged) = (Vec::new(), Vec::new());
        for permission in permissions {
            let mut actions = actions(admin, &permission, role)?;
            if actions.iter().any(|action| action == permission.action) {
                unchanged.push(permission);
                continue;
            }
            // The request replaces the role's actions, so include the existing ones.
            actions.push(permission.action.to_owned());
            if !dry_run {
                permit(admin, &permission, role, &actions)?;
            }
            changed.push(permission);
        }
        Ok((changed, unchanged))
    })
}

fn permit(admin: &Admin, right: &Permission, role: &str, actions: &[String]) -> Result<(), AdminError> {
    let path = format!("{}/permissions/{}", right.path, encode(role));
    let permission = Change { verb: Verb::Post, path, body: Some(json!(actions)) };
    let done = match admin.change(&permission) {
        // Pulsar requires the topic to exist, and this gateway may never have connected.
        Err(AdminError::Refused { status: 404, .. }) if right.is_topic() => {
            admin.change(&Change { verb: Verb::Put, path: right.path.clone(), body: None })?;
            admin.change(&permission)
        }
        done => done,
    };
    done.map(|_| ())
}

/// Revokes all of `role`'s permissions on the resources that [`grant`] covers.
///
/// On Pulsar, the topics are then unloaded so that the change takes effect immediately, also for a producer that waits
/// for exclusive access. Other gateways reconnect within a second. The embedded broker closes only the role's clients.
pub fn revoke(config: &CloudConfig, node: &str, role: &str) -> Result<Vec<RolePermissions>, ProvisionError> {
    for_each_cluster(config, node, |admin, permissions| {
        let (mut changed, mut unchanged) = (Vec::new(), Vec::new());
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
        let mut needs_unload = false;
        for permission in &topics {
            needs_unload |= withdraw(permission)?;
        }
        for permission in &namespaces {
            needs_unload |= !actions(admin, permission, role)?.is_empty();
        }
        let needs_unload = needs_unload && !admin.version()?.is_some_and(|version| version.starts_with("tidegate-"));
        for permission in topics.iter().filter(|_| needs_unload) {
            let unload = Change { verb: Verb::Put, path: format!("{}/unload", permission.path), body: None };
            ignore_missing(admin.change(&unload).map(drop))?;
        }
        namespaces.iter().try_for_each(|permission| withdraw(permission).map(drop))?;
        Ok((changed, unchanged))
    })
}

/// Returns whether `role` may read, but not write, the inbox of `node` or the models, as after [`grant`].
pub fn is_gateway_role(config: &CloudConfig, node: &str, role: &str) -> Result<bool, ProvisionError> {
    let mut is_gateway = false;
    for_each_cluster(config, node, |admin, permissions| {
        for permission in permissions.iter().filter(|permission| permission.action == "consume") {
            is_gateway |= actions(admin, permission, role)? == ["consume"];
        }
        Ok(Default::default())
    })?;
    Ok(is_gateway)
}

/// Returns the roles that have the permission which [`grant`] gives first.
pub fn roles(config: &CloudConfig) -> Result<BTreeSet<String>, ProvisionError> {
    let mut roles = BTreeSet::new();
    for_each_cluster(config, "", |admin, permissions| {
        if let Some(first) = permissions.first() {
            roles.extend(actions_by_role(admin, first)?.into_keys());
        }
        Ok(Default::default())
    })?;
    Ok(roles)
}

/// Deletes the inbox and the commands of gateway `node` at every cluster, even if they are in use.
pub fn delete_topics(config: &CloudConfig, node: &str) -> Result<(), ProvisionError> {
    let deleted = for_each_cluster(config, node, |admin, permissions| {
        for topic in permissions.iter().filter(|permission| permission.is_topic() && permission.action == "consume") {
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

/// Returns one configuration per cluster, so that a caller need not wait for all of them.
///
/// The first is for the cloud's own: the one with `pulsar.service` or `pulsar.admin`, or else the first `[[cluster]]`.
pub fn split_by_cluster(config: &CloudConfig) -> Vec<CloudConfig> {
    let mut clusters = config.clusters.clone();
    clusters.sort_by_key(|own| (own.service != config.pulsar.service, own.admin != config.pulsar.admin));
    let only = |cluster: ClusterEndpoint| {
        let mut config = config.clone();
        (config.pulsar.clusters, config.clusters) = (vec![cluster.name.clone()], vec![cluster]);
        config
    };
    if clusters.is_empty() { vec![config.clone()] } else { clusters.into_iter().map(only).collect() }
}

/// Tries every cluster, and returns the first failure.
fn for_each_cluster(
    config: &CloudConfig,
    node: &str,
    mut change: impl FnMut(&Admin, Vec<Permission>) -> Result<(Vec<Permission>, Vec<Permission>), AdminError>,
) -> Result<Vec<RolePermissions>, ProvisionError> {
    let DesiredSetup { tenant, clusters, .. } = DesiredSetup::from_config(config)?;
    let lanes: Vec<String> = config.lanes.iter().map(|lane| lane.name.clone()).collect();
    let access = |(endpoint, admin): (&ClusterEndpoint, Admin)| {
        let (changed, unchanged) = change(&admin, required_permissions(&tenant, &lanes, node))
            .map_err(|error| access_error(endpoint, error))?;
        Ok(RolePermissions { cluster: endpoint.name.clone(), changed, unchanged })
    };
    let results: Vec<_> = clusters.iter().zip(connect(&clusters, &config.pulsar)?).map(access).collect();
    results.into_iter().collect()
}

/// Returns the actions that `role` has on the resource, including those inherited from the namespace.
fn actions(admin: &Admin, permission: &Permission, role: &str) -> Result<Vec<String>, AdminError> {
    Ok(actions_by_role(admin, permission)?.remove(role).unwrap_or_default())
}

fn actions_by_role(admin: &Admin, permission: &Permission) -> Result<BTreeMap<String, Vec<String>>, AdminError> {
    Ok(admin.get(&format!("{}/permissions", permission.path))?.unwrap_or_default())
}
