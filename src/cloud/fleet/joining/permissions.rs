//! Makes the broker follow the keys topic: grants and withdraws permissions, and deletes the topics of removed
//! gateways.
//!
//! The keys topic lists each withdrawal until it is done, so any process finishes one after a crash or an outage.
//! Another process may grant a role while this one withdraws it. Every process therefore also looks for roles that
//! should have no permissions, at its start and after each revocation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::fleet::rollouts::operator_requests::{RequestError, rejection_error};
use crate::fleet::state::membership::record::{Change, Cleanup};
use crate::fleet::state::rollout::{EventKind, GatewayName};
use crate::fleet::{Control, LOG};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_config::CloudConfig;
use tidegate_pulsar::admin_error::ErrorClass;
use tidegate_pulsar::names::{self, Shard};
use tidegate_pulsar::provision::{ProvisionError, access};

/// Number of gateways whose permissions are read at the same time. A change takes all turns, because Pulsar keeps the
/// permissions of a namespace in one record. Only a grant that changes nothing but a later shard takes one.
const TURNS: u32 = 8;

/// Time for which the number of shards is remembered.
const SHARDS_TTL: Duration = Duration::from_secs(5);

/// Time that the process which wrote a record gets to do its work alone.
const HEAD_START: Duration = Duration::from_secs(2);

/// Longest pause after a failure. The first is [`HEAD_START`], and it doubles.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Time limits for checking and granting a gateway's permissions, including the wait for other gateways.
const OWN_GRANT_MAX: Duration = Duration::from_secs(15);
const OTHER_GRANT_MAX: Duration = Duration::from_secs(3);

pub struct Permissions {
    /// Never empty. The first is the cloud's own.
    clusters: Vec<ClusterAdmin>,
    /// Whether the cloud creates broker tokens, and so grants permissions itself.
    is_granting: bool,
    cleaning: Mutex<()>,
    last_shard: Mutex<Option<(Instant, Shard)>>,
    /// Notified when the keys topic has been read, or has new work.
    pub changed: Notify,
}

/// Each cluster has its own turns, so that an unreachable one does not hold up the others.
struct ClusterAdmin {
    config: Arc<CloudConfig>,
    turns: Arc<Semaphore>,
    /// The roles that this process has granted. A concurrent withdrawal can leave any part of their permissions.
    granted: Mutex<BTreeSet<String>>,
    /// Whether the last grant changed no shared permission.
    has_wildcard: AtomicBool,
}

pub struct GrantFailure {
    pub reason: String,
    pub is_own_cluster: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum PermissionError {
    #[error(transparent)]
    Admin(#[from] ProvisionError),
    #[error(transparent)]
    Topic(#[from] RequestError),
    #[error("the process is shutting down")]
    Stopping,
    #[error("another cluster has just failed")]
    Skipped,
}

impl Permissions {
    pub fn new(config: &CloudConfig, is_granting: bool) -> Self {
        let admin = |config| ClusterAdmin {
            config: Arc::new(config),
            turns: Arc::new(Semaphore::new(TURNS as usize)),
            granted: Mutex::default(),
            has_wildcard: AtomicBool::new(false),
        };
        let clusters = access::split_by_cluster(config).into_iter().map(admin).collect();
        let (cleaning, last_shard) = Default::default();
        Self { clusters, is_granting, cleaning, last_shard, changed: Notify::new() }
    }

    /// Returns the last shard of the cloud's own cluster. Permissions that are granted by hand are in the first.
    pub async fn last_shard(&self) -> Result<Shard, PermissionError> {
        if !self.is_granting {
            return Ok(Shard::FIRST);
        }
        let (mut known, own) = (self.last_shard.lock().await, &self.clusters[0]);
        if let Some((_, last)) = known.filter(|(at, _)| at.elapsed() < SHARDS_TTL) {
            return Ok(last);
        }
        let last = match own.call(own.turn(0).await?, access::last_shard).await {
            Ok(last) => last,
            Err(e) => known.map(|(_, last)| last).ok_or(e)?,
        };
        Ok(known.insert((Instant::now(), last)).1)
    }
}

impl ClusterAdmin {
    async fn turn(&self, turns: u32) -> Result<OwnedSemaphorePermit, PermissionError> {
        self.turns.clone().acquire_many_owned(turns).await.map_err(|_| PermissionError::Stopping)
    }

    /// Runs `call` on a thread that may block. The turn lasts until it ends, even if the caller stops waiting.
    async fn call<T: Send + 'static>(
        &self,
        turn: OwnedSemaphorePermit,
        call: impl FnOnce(&CloudConfig) -> Result<T, ProvisionError> + Send + 'static,
    ) -> Result<T, PermissionError> {
        let config = self.config.clone();
        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            call(&config)
        });
        Ok(done.await.map_err(|_| PermissionError::Stopping)??)
    }
}

/// Finishes the work that the keys topic lists, until `stop` is canceled.
pub async fn run(control: Control, stop: CancellationToken) {
    let log = LogThrottle::default();
    let work = async {
        loop {
            control.0.permissions.changed.notified().await;
            let mut pause = HEAD_START;
            loop {
                tokio::time::sleep(pause).await;
                if control.require_keys().is_err() {
                    break;
                }
                let cleaned = control.clean_up().await.map(drop);
                let problem = cleaned.and(control.withdraw_stale_roles().await).err();
                let problem = problem.map(|e| format!("cannot withdraw permissions or delete topics of gateways: {e}"));
                control.lock().cleanup_problem.clone_from(&problem);
                let Some(problem) = problem else { break };
                if log.should_log(&problem) {
                    tracing::warn!("{problem} (retrying)");
                }
                pause = (2 * pause).min(PAUSE_MAX);
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

impl Control {
    /// Makes sure that `role` has the permissions of gateway `gateway`, unless the role has lost that name.
    pub(crate) async fn grant(&self, gateway: &GatewayName, role: &str, is_new: bool) -> Result<(), GrantFailure> {
        let Permissions { clusters, is_granting: true, .. } = &self.0.permissions else { return Ok(()) };
        let grant = |index: usize| async move {
            let (cluster, is_own_cluster) = (&clusters[index], index == 0);
            let limit = if is_own_cluster { OWN_GRANT_MAX } else { OTHER_GRANT_MAX };
            let reason = match tokio::time::timeout(limit, self.grant_at(cluster, gateway, role, is_new)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(e)) => e.to_string(),
                Err(_) => format!("cluster {} timed out", cluster.config.pulsar.clusters.join(", ")),
            };
            Err(GrantFailure { reason, is_own_cluster })
        };
        // Clusters may share the record of a namespace, so the own one does not compete with the others.
        let own = grant(0).await;
        own.and(join_all((1..clusters.len()).map(grant)).await.into_iter().collect())
    }

    async fn grant_at(
        &self,
        cluster: &ClusterAdmin,
        gateway: &GatewayName,
        role: &str,
        is_new: bool,
    ) -> Result<(), PermissionError> {
        let shard = self.shard(gateway);
        let grant = |dry_run| {
            let (gateway, role) = (gateway.clone(), role.to_owned());
            move |config: &CloudConfig| access::grant(config, (shard, gateway.as_str()), &role, dry_run)
        };
        if !is_new {
            let missing = cluster.call(cluster.turn(1).await?, grant(true)).await?;
            if missing.iter().all(|cluster| cluster.changed.is_empty()) {
                return Ok(());
            }
        }
        let is_apart = shard != Shard::FIRST && cluster.has_wildcard.load(Relaxed);
        let turn = cluster.turn(if is_apart { 1 } else { TURNS }).await?;
        // This comes before the check, so that a revocation after the check finds the role.
        cluster.granted.lock().await.insert(role.to_owned());
        if !self.is_stale(gateway, role) {
            let done = cluster.call(turn, grant(false)).await?;
            cluster
                .has_wildcard
                .store(done.iter().all(|cluster| cluster.changed.iter().all(|own| !own.is_shared)), Relaxed);
        }
        Ok(())
    }

    /// Does all work that the keys topic lists, and returns remarks for the operator. A failure delays no other work.
    pub(crate) async fn clean_up(&self) -> Result<Vec<String>, PermissionError> {
        let _cleaning = self.0.permissions.cleaning.lock().await;
        let (mut remarks, mut failure, mut down) = (Vec::new(), None, BTreeSet::new());
        for cleanup in self.with(|state| state.members.cleanups().clone()) {
            match self.finish(cleanup, &mut down).await {
                Ok(remark) => remarks.extend(remark),
                Err(e) => failure = failure.or(Some(e)),
            }
        }
        failure.map_or(Ok(remarks), Err)
    }

    /// `down` has the other clusters that have failed in this round. Each attempt there could cost a timeout.
    async fn finish(&self, cleanup: Cleanup, down: &mut BTreeSet<usize>) -> Result<Option<String>, PermissionError> {
        let permissions = &self.0.permissions;
        let mut done = Ok(());
        for (index, cluster) in permissions.clusters.iter().enumerate() {
            if down.contains(&index) && !matches!(cleanup, Cleanup::LeaveRollouts(_)) {
                done = done.and(Err(PermissionError::Skipped));
                continue;
            }
            let turn = cluster.turn(TURNS).await?;
            if !self.with(|state| state.members.cleanups().contains(&cleanup)) {
                return Ok(None);
            }
            let result = match cleanup.clone() {
                Cleanup::Withdraw { gateway: name, role } => {
                    let shard = self.shard(&name);
                    cluster.call(turn, move |config| withdraw(config, (shard, name.as_str()), &role)).await
                }
                Cleanup::DeleteTopics(name) => {
                    let shard = self.shard(&name);
                    cluster.call(turn, move |config| access::delete_topics(config, (shard, name.as_str()))).await
                }
                Cleanup::LeaveRollouts(name) => {
                    drop(turn);
                    self.require_read(LOG, "the rollout log")?;
                    let by = self.with(|state| state.members.get(&name).map(|gateway| gateway.excluded_by.clone()));
                    let departed = EventKind::Departed { gateways: vec![name] };
                    self.append_as_operator(&by.unwrap_or_default(), departed).await?.map_err(rejection_error)?;
                    break;
                }
            };
            if index > 0 && matches!(&result, Err(PermissionError::Admin(e)) if e.class() == ErrorClass::Retry) {
                down.insert(index);
            }
            done = done.and(result);
        }
        let remark = match done {
            Ok(()) => None,
            // A cloud that grants no permissions need not have the right to change them.
            Err(PermissionError::Admin(e)) if !permissions.is_granting && e.class() != ErrorClass::Retry => {
                tracing::warn!(reason = %e, "left a gateway's permissions or topics in the broker");
                Some(format!(
                    "the cloud may not change the broker, so run \"tidegate broker access revoke\" as its \
                     administrator: {e}"
                ))
            }
            Err(e) => return Err(e),
        };
        drop(self.record("", Change::CleanedUp(cleanup)).await.map_err(RequestError::from)?);
        Ok(remark)
    }

    async fn withdraw_stale_roles(&self) -> Result<(), PermissionError> {
        let Permissions { clusters, is_granting: true, .. } = &self.0.permissions else { return Ok(()) };
        join_all(clusters.iter().map(|cluster| self.withdraw_stale_roles_at(cluster))).await.into_iter().collect()
    }

    async fn withdraw_stale_roles_at(&self, cluster: &ClusterAdmin) -> Result<(), PermissionError> {
        let roles = cluster.call(cluster.turn(1).await?, access::roles).await?;
        // A role is granted only after its record was stored.
        self.catch_up_with_keys().await?;
        let granted = cluster.granted.lock().await.clone();
        for role in roles.union(&granted) {
            let Some(gateway) = names::gateway_of_role(role).map(GatewayName::from) else { continue };
            if self.is_stale(&gateway, role) {
                let (turn, stale, shard) = (cluster.turn(TURNS).await?, role.clone(), self.shard(&gateway));
                cluster.call(turn, move |config| withdraw(config, (shard, gateway.as_str()), &stale)).await?;
                cluster.granted.lock().await.remove(role);
                if roles.contains(role) {
                    tracing::info!(role, "withdrew the permissions of a key that does not have its name");
                }
            }
        }
        Ok(())
    }

    pub(crate) fn shard(&self, gateway: &GatewayName) -> Shard {
        self.with(|state| state.members.shard(gateway))
    }

    /// Returns whether the name is known, and `role` does not have it. An unknown name may still bring a receipt.
    fn is_stale(&self, name: &GatewayName, role: &str) -> bool {
        self.with(|state| state.members.get(name).is_some_and(|gateway| gateway.role(name).as_deref() != Some(role)))
    }
}

/// A gateway on its own chooses its name, which may be that of a role with other duties.
fn withdraw(config: &CloudConfig, (shard, gateway): access::Gateway<'_>, role: &str) -> Result<(), ProvisionError> {
    if role != gateway {
        access::revoke(config, (shard, gateway), role)?;
    } else if access::is_gateway_role(config, gateway, role)? {
        access::revoke(config, (Shard::FIRST, gateway), role)?;
    }
    Ok(())
}
