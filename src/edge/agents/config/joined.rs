//! Applies the settings from joining when they change: by a reload, or by a restart for a new name or key.

use tokio::time::Instant;

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use crate::blocking::run_blocking;
use crate::upgrade::programs::Programs;
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::{KeyError, TrustStore};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JoinedChange {
    /// The settings on disk may differ from the running ones.
    Settings,
    /// The name or the key on disk differs from the running one.
    Identity,
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Takes the signing keys on disk at once, also during a trial, which a thief could prolong. The rest waits for
    /// [`Self::apply_joined_change`].
    pub(super) async fn handle_joined_change(&mut self) {
        self.joined_change = Some(JoinedChange::Settings);
        let local = self.local.clone();
        // `apply_joined_change` logs an error.
        if let Ok(fresh) = run_blocking(move || local.refreshed()).await {
            self.set_trust(TrustStore::new(&fresh.config().downlink));
        }
    }

    /// Replaces the trusted keys, also for the tasks that verify device commands and models.
    pub(super) fn set_trust(&mut self, trust: Result<TrustStore, KeyError>) {
        let trust = match trust {
            Ok(trust) if trust == *self.inbox.trust() => return,
            Ok(trust) => trust,
            Err(error) => return tracing::error!(%error, "cannot load the signing keys; keeping the previous ones"),
        };
        tracing::info!(bundle = trust.bundle_version(), epoch = trust.epoch(), "applied the trusted signing keys");
        self.inbox.set_trust(trust.clone());
        self.trust.send_replace(trust.clone().into());
        self.reporter.request_presence();
        if let Some(message) = self.rejected_message.take() {
            self.pending_message.get_or_insert((Instant::now(), message));
        }
        let programs = Programs::of(&self.local.config().gateway.data_dir);
        let membership = self.membership.clone();
        self.tasks.spawn_contained("release key check", async move {
            if tokio::task::spawn_blocking(move || programs.runs_untrusted(&trust)).await.unwrap_or(false) {
                tracing::warn!("the key that signed this release is revoked; restarting with another program");
                membership.request_restart();
            }
        });
    }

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
                tracing::info!(gateway = local.config().gateway.id, "restarting with the name and key from joining");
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
