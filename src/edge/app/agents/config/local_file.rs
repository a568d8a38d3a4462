//! Holds the local configuration, and finds out when it changes: by a reload of its file, or by new settings from
//! joining. A new name or key needs a restart.

use crate::upgrade::programs::Programs;
use tidegate_common::sys::blocking::{BlockingError, run_blocking, spawn_blocking};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{ConfigErrors, EdgeConfig, LocalConfig};
use tidegate_fleet::artifact::TrustStore;
use tidegate_membership::Membership;

/// A callback that reads the local configuration from its file.
pub type ReloadFn = Box<dyn Fn() -> Result<LocalConfig, ConfigErrors> + Send + Sync>;

pub(super) struct LocalFile {
    /// The copy that is in effect.
    current: LocalConfig,
    reload: ReloadFn,
    membership: Membership,
    /// A change of the settings from joining that is not applied yet.
    joined_change: Option<JoinedChange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JoinedChange {
    /// The settings on disk may differ from the running ones.
    Settings,
    /// The name or the key on disk differs from the running one.
    Identity,
}

impl LocalFile {
    pub fn new(current: LocalConfig, reload: ReloadFn, membership: Membership) -> Self {
        Self { current, reload, membership, joined_change: None }
    }

    pub fn current(&self) -> &LocalConfig {
        &self.current
    }

    pub fn config(&self) -> &EdgeConfig {
        self.current.config()
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Puts `new` into effect, and returns the previous copy.
    pub fn replace(&mut self, new: LocalConfig) -> LocalConfig {
        std::mem::replace(&mut self.current, new)
    }

    /// Reads the file as the next start would.
    pub fn read(&self) -> Result<LocalConfig, ConfigErrors> {
        (self.reload)()
    }

    /// Reads the file for a reload. Logs why, and returns `None`, if it is invalid.
    pub fn read_for_reload(&self) -> Option<LocalConfig> {
        let new = match self.read() {
            Ok(new) => new,
            Err(errors) => {
                tracing::error!(
                    %errors,
                    "reload failed: the configuration file is invalid; keeping the previous configuration"
                );
                return None;
            }
        };
        for warning in new.warnings() {
            tracing::warn!("{warning}");
        }
        Some(new)
    }

    /// Returns the copy in memory with the settings from joining that are on disk now.
    ///
    /// The file is not read again, because it may be in the middle of an edit.
    pub async fn refreshed(&self) -> Result<LocalConfig, BlockingError<ConfigErrors>> {
        let current = self.current.clone();
        run_blocking(move || current.refreshed()).await
    }

    /// Notes that the settings from joining may have changed on disk.
    pub fn note_joined_change(&mut self) {
        self.joined_change = Some(JoinedChange::Settings);
    }

    /// Returns the local configuration with the new settings from joining, if a noted change has made a difference.
    pub async fn take_joined_settings(&mut self) -> Option<LocalConfig> {
        if self.joined_change != Some(JoinedChange::Settings) {
            return None;
        }
        self.joined_change = None;
        match self.refreshed().await {
            Ok(fresh) if fresh.config().joined == self.config().joined => None,
            Ok(fresh) => Some(fresh),
            Err(errors) => {
                tracing::error!(
                    errors = errors.to_string(),
                    "the settings from joining conflict with the local configuration"
                );
                None
            }
        }
    }

    /// Returns whether `new` has the joined name and key that the gateway runs with.
    pub fn has_identity_of(&self, new: &LocalConfig) -> bool {
        match (&self.config().joined, &new.config().joined) {
            (Some(running), Some(new)) => running.has_identity_of(new),
            (None, None) => true,
            _ => false,
        }
    }

    /// Notes that [`Self::restart_for_new_identity`] must restart the gateway.
    pub fn note_new_identity(&mut self) {
        self.joined_change = Some(JoinedChange::Identity);
    }

    /// Requests a restart if a new name or key was noted, unless the gateway would not start again.
    pub fn restart_for_new_identity(&mut self) {
        if self.joined_change.take().is_none() {
            return;
        }
        match self.read() {
            // The next process starts with what is on disk, so it needs no further restart.
            Ok(local) => {
                tracing::info!(gateway = local.config().gateway.id, "restarting with the name and key from joining");
                self.membership.request_restart();
            }
            Err(errors) => tracing::error!(
                %errors,
                "cannot restart with the name and key from joining; correct the file, and reload"
            ),
        }
    }

    /// Checks in the background whether `trust` still covers the running release, and requests a restart if not.
    pub fn restart_if_release_is_revoked(&self, trust: TrustStore, tasks: &Tasks) {
        let programs = Programs::of(&self.config().gateway.data_dir);
        let membership = self.membership.clone();
        tasks.spawn_contained("release key check", async move {
            let is_revoked = spawn_blocking(move || programs.runs_untrusted(&trust)).await;
            if is_revoked.unwrap_or(false) {
                tracing::warn!("the key that signed this release is revoked; restarting with another program");
                membership.request_restart();
            }
        });
    }
}
