//! Makes this process the keeper whenever it stores the first lane and can lock the history's directory.
//!
//! The *keeper* is the one cloud process that runs history and alerts. Every process with the files sink that history
//! follows is a *candidate* for that role.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::question::DirectoryError;
use super::services::Services;
use super::{Keeper, Role};
use tidegate_alerts::Conditions;
use tidegate_common::sys::files::{self, DirLock};
use tidegate_control::DescriptionsTopic;
use tidegate_store::lane_monitor::LaneMonitor;

/// Time before the first attempt to become the keeper.
const FIRST_ATTEMPT_DELAY: Duration = Duration::from_millis(50);
/// Time between two attempts, and between two checks that this process still stores the lane.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub struct Candidate {
    pub keeper: Keeper,
    /// The directory of history and alerts.
    pub dir: PathBuf,
    /// The directory of the sink that history follows.
    pub sink_dir: PathBuf,
    /// The monitor of that sink's first lane.
    pub first_lane: LaneMonitor,
    pub conditions: Conditions,
    pub descriptions: Arc<DescriptionsTopic>,
    pub stopping: CancellationToken,
}

impl Candidate {
    /// Runs until the process stops.
    pub async fn run(self) {
        let mut delay = FIRST_ATTEMPT_DELAY;
        while self.stopping.run_until_cancelled(sleep(delay)).await.is_some() {
            delay = POLL_INTERVAL;
            match self.try_open().await {
                Ok(Some((services, lock))) => self.serve(services, lock).await,
                Ok(None) => self.keeper.set_role(Role::NotKeeper),
                Err(source) => self.report_failure(DirectoryError { dir: self.dir.clone(), source }),
            }
        }
    }

    /// Returns `None` if another process stores the lane, or still has the directory.
    async fn try_open(&self) -> io::Result<Option<(Services, DirLock)>> {
        if !self.first_lane.is_owner() {
            return Ok(None);
        }
        let candidate = self.clone();
        spawn_blocking(move || candidate.lock_and_open()).await.unwrap_or(Ok(None))
    }

    /// Blocks on disk I/O.
    fn lock_and_open(&self) -> io::Result<Option<(Services, DirLock)>> {
        files::create_dir_durable(&self.dir)?;
        let Some(lock) = DirLock::take(&self.dir)? else { return Ok(None) };
        let topic = self.descriptions.clone();
        let keeper = &self.keeper;
        let erasures = keeper.erasures().clone();
        let services = Services::open(&self.dir, &self.sink_dir, keeper.config(), keeper.clock(), topic, erasures);
        Ok(Some((services, lock)))
    }

    async fn serve(&self, services: Services, lock: DirLock) {
        self.keeper.set_role(Role::Keeper(services.clone()));
        services.run(lock, self.conditions.clone(), self.update_tables_until_stop_or_takeover(&services)).await;
        self.keeper.set_role(Role::NotKeeper);
    }

    async fn update_tables_until_stop_or_takeover(&self, services: &Services) {
        while self.first_lane.is_owner() && !self.stopping.is_cancelled() {
            services.described.update_tables();
            self.stopping.run_until_cancelled(sleep(POLL_INTERVAL)).await;
        }
    }

    /// Logs only the first of consecutive failures.
    fn report_failure(&self, error: DirectoryError) {
        if matches!(self.keeper.role(), Role::NotKeeper) {
            tracing::error!("{error}");
        }
        self.keeper.set_role(Role::Failed(Arc::new(error)));
    }
}
