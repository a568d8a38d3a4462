//! Makes the broker follow the keys topic: grants and withdraws permissions, and deletes the topics of removed
//! gateways.
//!
//! The keys topic lists each withdrawal until it is done, so it is finished after a crash or an outage.
//! A join may grant a role while a revocation withdraws it. The control process therefore also looks for roles that
//! should have no permissions, at its start and after each revocation. It also grants those that a restored broker
//! lacks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::NO_OPERATOR;
use crate::state::membership::record::{Change, Cleanup};
use crate::state::rollout::{EventKind, GatewayName};
use crate::topics::{ControlTopics, KeysTopic, Replica, RequestError, RolloutLog, Topic};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::random;
use tidegate_provision::{ProvisionError, access};
use tidegate_pulsar::admin_error::ErrorClass;
use tidegate_pulsar::names::{self, Shard};

/// Time for which an operator's request waits for the broker. The work then goes on in the background.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(20);

/// Number of *turns*, the permits for calls to one cluster's admin API.
///
/// A call that reads permissions takes one turn. A change takes all of them and so runs alone, because Pulsar keeps the
/// permissions of a namespace in one record. The exception is a grant that changes only the gateway's own topics, in a
/// shard other than the first. It takes one turn.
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
    replica: Arc<Replica>,
    log: Arc<RolloutLog>,
    keys: Arc<KeysTopic>,
    /// Never empty. The first is the cloud's own.
    clusters: Vec<ClusterAdmin>,
    /// Whether the cloud creates broker tokens, and so grants permissions itself.
    is_granting: bool,
    /// Allows one round of [`Self::clean_up`] at a time.
    cleaning: Mutex<()>,
    /// The highest shard that exists, and when it was read.
    last_shard: Mutex<Option<(Instant, Shard)>>,
    /// The reason why the last round of work has failed.
    problem: parking_lot::Mutex<Option<String>>,
}

/// Each cluster has its own turns, so that an unreachable one does not hold up the others.
struct ClusterAdmin {
    config: Arc<CloudConfig>,
    turns: Arc<Semaphore>,
    /// The roles that this process has granted. A concurrent withdrawal can leave any part of their permissions.
    granted: Mutex<BTreeSet<String>>,
    /// Whether a wildcard role seems to have the permissions that all gateways share: the last grant changed none.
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
    pub fn new(topics: &ControlTopics, config: &CloudConfig, is_granting: bool) -> Self {
        let admin = |config| ClusterAdmin {
            config: Arc::new(config),
            turns: Arc::new(Semaphore::new(TURNS as usize)),
            granted: Mutex::default(),
            has_wildcard: AtomicBool::new(false),
        };
        let clusters = access::split_by_cluster(config).into_iter().map(admin).collect();
        Self {
            replica: topics.replica.clone(),
            log: topics.log.clone(),
            keys: topics.keys.clone(),
            clusters,
            is_granting,
            cleaning: Mutex::default(),
            last_shard: Mutex::default(),
            problem: parking_lot::Mutex::default(),
        }
    }

    /// Finishes the work that the keys topic lists, until `stop` is canceled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let log = LogThrottle::default();
        let work = async {
            loop {
                self.keys.cleanups_due.notified().await;
                self.work_until_done(&log).await;
            }
        };
        stop.run_until_cancelled(work).await;
    }

    async fn work_until_done(&self, log: &LogThrottle) {
        let mut pause = HEAD_START;
        loop {
            tokio::time::sleep(HEAD_START).await;
            // New work ends the pause, and so does a cluster that has come back.
            let _ = tokio::time::timeout(pause - HEAD_START, self.keys.cleanups_due.notified()).await;
            if self.keys.require_read().is_err() {
                return;
            }
            let cleaned = self.clean_up().await;
            let reconciled = self.reconcile_roles().await;
            let error = cleaned.err().or(reconciled.err());
            let problem = error.map(|e| format!("cannot withdraw permissions or delete topics of gateways: {e}"));
            self.problem.lock().clone_from(&problem);
            let Some(problem) = problem else { return };
            if log.should_log(&problem) {
                tracing::warn!("{problem} (retrying)");
            }
            pause = (2 * pause).min(PAUSE_MAX);
        }
    }

    /// Returns the reason why the work in the broker is not done.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Does the work that an operator's change has caused, and returns warnings about the part that is not done.
    pub(super) async fn wait_for_cleanup(&self) -> Vec<String> {
        let reason = match tokio::time::timeout(CLEANUP_WAIT_MAX, self.clean_up()).await {
            Ok(Ok(remarks)) => return remarks,
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("it took more than {} s", CLEANUP_WAIT_MAX.as_secs()),
        };
        vec![format!(
            "the permissions and topics in the broker are not changed yet, and the server keeps trying: {reason}"
        )]
    }

    /// Returns the shard for a gateway that joins now.
    pub(super) async fn choose_shard(&self) -> Result<Shard, RequestError> {
        let last = self.last_shard().await.map_err(RequestError::unavailable)?;
        Ok(self.replica.with(|state| state.members.choose_shard(last, random::bits())))
    }

    /// Returns the last shard of the cloud's own cluster. If permissions are granted by hand, only the first is used.
    async fn last_shard(&self) -> Result<Shard, PermissionError> {
        if !self.is_granting {
            return Ok(Shard::FIRST);
        }
        let mut cached = self.last_shard.lock().await;
        if let Some((read_at, last)) = *cached
            && read_at.elapsed() < SHARDS_TTL
        {
            return Ok(last);
        }
        let cluster = &self.clusters[0];
        // The call takes no turn, so it never waits for a change. If it fails, the outdated answer is used.
        let last = match (cluster.call(cluster.turn(0).await?, access::last_shard).await, *cached) {
            (Ok(last), _) | (Err(_), Some((_, last))) => last,
            (Err(error), None) => return Err(error),
        };
        *cached = Some((Instant::now(), last));
        Ok(last)
    }

    /// Makes sure that `role` has the permissions of gateway `gateway`, unless the role has lost that ID.
    pub(super) async fn grant(&self, gateway: &GatewayName, role: &str, is_new: bool) -> Result<(), GrantFailure> {
        if !self.is_granting {
            return Ok(());
        }
        let grant = |index: usize| async move {
            let cluster = &self.clusters[index];
            let is_own_cluster = index == 0;
            let limit = if is_own_cluster { OWN_GRANT_MAX } else { OTHER_GRANT_MAX };
            let reason = match tokio::time::timeout(limit, self.grant_at(cluster, gateway, role, is_new)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(e)) => e.to_string(),
                Err(_) => format!("cluster {} timed out", cluster.config.pulsar.clusters.join(", ")),
            };
            Err(GrantFailure { reason, is_own_cluster })
        };
        // Clusters may share the record of a namespace, so the cloud's own cluster goes first, and alone.
        let first = grant(0).await;
        let others = join_all((1..self.clusters.len()).map(grant)).await;
        std::iter::once(first).chain(others).collect()
    }

    /// Grants the permissions in one cluster. A key that is not new usually has them, so a dry run checks that first.
    async fn grant_at(
        &self,
        cluster: &ClusterAdmin,
        gateway: &GatewayName,
        role: &str,
        is_new: bool,
    ) -> Result<(), PermissionError> {
        let shard = self.shard(gateway);
        let grant = |dry_run| {
            let gateway = gateway.clone();
            let role = role.to_owned();
            move |config: &CloudConfig| access::grant(config, (shard, gateway.as_str()), &role, dry_run)
        };
        if !is_new {
            let missing = cluster.call(cluster.turn(1).await?, grant(true)).await?;
            if missing.iter().all(|cluster| cluster.changed.is_empty()) {
                return Ok(());
            }
        }

        let changes_only_shard = shard != Shard::FIRST && cluster.has_wildcard.load(Relaxed);
        let turn = cluster.turn(if changes_only_shard { 1 } else { TURNS }).await?;
        // Record the role before `is_stale` is checked. A revocation after the check then finds it, and withdraws it.
        cluster.granted.lock().await.insert(role.to_owned());
        if !self.is_stale(gateway, role) {
            let done = cluster.call(turn, grant(false)).await?;
            let has_changed_shared = done.iter().flat_map(|cluster| &cluster.changed).any(|changed| changed.is_shared);
            cluster.has_wildcard.store(!has_changed_shared, Relaxed);
        }
        Ok(())
    }

    /// Does all work that the keys topic lists, and returns remarks for the operator. A failure delays no other work.
    async fn clean_up(&self) -> Result<Vec<String>, PermissionError> {
        let _cleaning = self.cleaning.lock().await;
        let mut remarks = Vec::new();
        let mut failure = None;
        let mut down = BTreeSet::new();
        for cleanup in self.replica.with(|state| state.members.cleanups().clone()) {
            match self.finish(cleanup, &mut down).await {
                Ok(remark) => remarks.extend(remark),
                Err(e) => failure = failure.or(Some(e)),
            }
        }
        failure.map_or(Ok(remarks), Err)
    }

    /// Does one piece of work in all clusters, and returns a remark for the operator.
    ///
    /// `down` has the indexes of the clusters that have failed in this round. They are skipped, because each attempt
    /// could cost a timeout. The cloud's own cluster is never among them.
    async fn finish(&self, cleanup: Cleanup, down: &mut BTreeSet<usize>) -> Result<Option<String>, PermissionError> {
        let mut done = Ok(());
        for (index, cluster) in self.clusters.iter().enumerate() {
            if down.contains(&index) {
                done = done.and(Err(PermissionError::Skipped));
                continue;
            }
            let turn = cluster.turn(TURNS).await?;
            // Another process may have finished the work meanwhile.
            if !self.replica.with(|state| state.members.cleanups().contains(&cleanup)) {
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
                    // This work is in the rollout log, so it needs no turn and is done once for all clusters.
                    drop(turn);
                    self.leave_rollouts(name).await?;
                    break;
                }
            };
            let is_own_cluster = index == 0;
            let is_down = matches!(&result, Err(PermissionError::Admin(e)) if e.class() == ErrorClass::Retry);
            if is_down && !is_own_cluster {
                down.insert(index);
            }
            done = done.and(result);
        }
        let remark = match done {
            Ok(()) => None,
            // A cloud that grants no permissions need not have the right to change them.
            Err(PermissionError::Admin(e)) if !self.is_granting && e.class() != ErrorClass::Retry => {
                tracing::warn!(reason = %e, "left a gateway's permissions or topics in the broker");
                Some(format!(
                    "the server may not change the broker, so run \"tidegate broker access revoke\" as its \
                     administrator: {e}"
                ))
            }
            Err(e) => return Err(e),
        };
        self.keys.offer(NO_OPERATOR, Change::CleanedUp(cleanup)).await.map_err(RequestError::from)?;
        Ok(remark)
    }

    /// Records in the rollout log that a gateway is gone, in the name of the operator who has excluded it.
    async fn leave_rollouts(&self, name: GatewayName) -> Result<(), PermissionError> {
        self.replica.require_read(Topic::Log)?;
        let by = self.replica.with(|state| state.members.get(&name).map(|gateway| gateway.excluded_by.clone()));
        let departed = EventKind::Departed { gateways: vec![name] };
        let applied = self.log.append_as_operator(&by.unwrap_or_default(), departed).await;
        applied.map_err(RequestError::from)?.map_err(RequestError::from)?;
        Ok(())
    }

    async fn reconcile_roles(&self) -> Result<(), PermissionError> {
        if !self.is_granting {
            return Ok(());
        }
        join_all(self.clusters.iter().map(|cluster| self.reconcile_roles_at(cluster))).await.into_iter().collect()
    }

    async fn reconcile_roles_at(&self, cluster: &ClusterAdmin) -> Result<(), PermissionError> {
        let roles = cluster.call(cluster.turn(1).await?, access::roles).await?;
        // A role is granted only after its key's record is stored. After catching up, no new role looks stale.
        self.keys.catch_up().await?;
        let granted = cluster.granted.lock().await.clone();
        for role in roles.union(&granted) {
            let Some(gateway) = names::gateway_of_role(role).map(GatewayName::from) else { continue };
            if self.is_stale(&gateway, role) {
                let turn = cluster.turn(TURNS).await?;
                let stale = role.clone();
                let shard = self.shard(&gateway);
                cluster.call(turn, move |config| withdraw(config, (shard, gateway.as_str()), &stale)).await?;
                cluster.granted.lock().await.remove(role);
                if roles.contains(role) {
                    tracing::info!(role, "withdrew the permissions of a key that does not have its name");
                }
            }
        }
        let lacking: Vec<(GatewayName, String)> = self.replica.with(|state| {
            let joined = state.members.after(None).filter_map(|(name, gateway)| Some((name, gateway.role(name)?)));
            joined.filter(|(_, role)| !roles.contains(role)).map(|(name, role)| (name.clone(), role)).collect()
        });
        for (gateway, role) in lacking {
            // The gateway also asks for its permissions itself, when the broker refuses it.
            if let Err(error) = self.grant_at(cluster, &gateway, &role, false).await {
                tracing::warn!(role, %error, "cannot grant the permissions that a gateway lacks");
                break;
            }
        }
        Ok(())
    }

    fn shard(&self, gateway: &GatewayName) -> Shard {
        self.replica.with(|state| state.members.shard(gateway))
    }

    /// Returns whether the ID is known, and `role` does not have it. An unknown ID may still bring a receipt.
    fn is_stale(&self, name: &GatewayName, role: &str) -> bool {
        self.replica
            .with(|state| state.members.get(name).is_some_and(|gateway| gateway.role(name).as_deref() != Some(role)))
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
        let done = spawn_blocking(move || {
            let _turn = turn;
            call(&config)
        });
        Ok(done.await.map_err(|_| PermissionError::Stopping)??)
    }
}

/// Withdraws the permissions of `role`.
///
/// The role of a gateway that has not joined is its ID, which it chooses itself. That may be the name of a role with
/// other duties, so such a role is withdrawn only if its permissions are those of a gateway.
fn withdraw(config: &CloudConfig, (shard, gateway): access::Gateway<'_>, role: &str) -> Result<(), ProvisionError> {
    if role != gateway {
        access::revoke(config, (shard, gateway), role)?;
    } else if access::is_gateway_role(config, gateway, role)? {
        access::revoke(config, (Shard::FIRST, gateway), role)?;
    }
    Ok(())
}
