//! Applies the settings from joining when they change: by a reload, or by a restart for a new name or key.

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use crate::blocking::run_blocking;
use tidegate_config::EdgeConfig;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JoinedChange {
    /// The settings on disk may differ from the running ones.
    Settings,
    /// The name or the key on disk differs from the running one.
    Identity,
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Applies a waiting change, unless a document is on trial. A restart or a new broker could fail its trial.
    pub(super) async fn apply_joined_change(&mut self) {
        if self.running.trial.is_some() {
            return;
        }
        if self.joined_change.take_if(|change| *change == JoinedChange::Settings).is_some() {
            let local = self.local.clone();
            // The file is not read again, because it may be in the middle of an edit.
            match run_blocking(move || local.refreshed()).await {
                Ok(fresh) if fresh.config().joined == self.local.config().joined => {}
                Ok(fresh) => self.apply_local(fresh).await,
                Err(errors) => {
                    tracing::error!(errors, "the settings from joining conflict with the local configuration")
                }
            }
        }
        if self.joined_change.take().is_none() {
            return;
        }
        match (self.reload)() {
            // The next process starts with what is on disk, so it needs no further restart.
            Ok(local) => {
                tracing::info!(node = local.config().node.id, "restarting with the name and key from joining");
                self.membership.request_restart();
            }
            Err(errors) => {
                tracing::error!(%errors, "cannot restart with the name and key from joining; correct the file, and reload");
            }
        }
    }
}

pub(super) fn has_same_identity(running: &EdgeConfig, new: &EdgeConfig) -> bool {
    match (&running.joined, &new.joined) {
        (Some(running), Some(new)) => running.has_identity_of(new),
        (running, new) => running.is_none() && new.is_none(),
    }
}
