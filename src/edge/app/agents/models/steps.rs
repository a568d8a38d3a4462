//! The steps of a model assignment: fetch, activate and revert. Each step can safely be repeated after a crash.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::hooks::{self, VersionChange};
use super::release_download::ReleaseDownload;
use super::upgrade::Upgrades;
use tidegate_analytics::inference::Inference;
use tidegate_commands::Publisher;
use tidegate_config::edge::Model;
use tidegate_downlink::link::Settings;
use tidegate_fleet::artifact::{Mode, ModelAssignment, TrustStore};
use tidegate_fleet::manifest::{Format, ModelName};
use tidegate_fleet::release;
use tidegate_fleet::report::ModelStatus;
use tidegate_models::desired::{DesiredVersion, Step};
use tidegate_models::fetch::run::{DownloadProgress, FetchError, FetchJob, SharedFetchBudget, SharedStore, fetch};
use tidegate_models::store::{Files, ModelStore, StoreError, VerifiedVersion, Version};

/// Maximum time for which a new model version is observed on live events before it counts as healthy.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);

/// Reason code reported when a model's outputs for its test inputs differ from the expected outputs in its manifest.
const SELF_TEST: &str = "self-test";

#[derive(Clone)]
pub struct StepContext {
    pub store: SharedStore,
    pub hooks: Vec<Model>,
    /// Bandwidth limit for model downloads.
    pub fetch_budget: SharedFetchBudget,
    pub progress: watch::Sender<DownloadProgress>,
    /// Signals to the running download that other models are queued behind it.
    pub others_waiting: watch::Sender<bool>,
    pub trust: watch::Receiver<Arc<TrustStore>>,
    pub inference: Inference,
    pub publisher: Arc<dyn Publisher>,
    pub upgrades: Upgrades,
}

pub enum StepOutcome {
    Fetched,
    Done,
    /// The version failed to activate or is unhealthy, and must be reverted.
    Failing {
        reason: &'static str,
        detail: String,
    },
    /// The previous version is active again.
    Reverted,
    /// The model could not be downloaded, set as a shadow, reverted or turned off. A failed activation is `Failing`.
    Failed(FetchError),
}

impl StepOutcome {
    pub fn failing(reason: &'static str, error: impl Display) -> Self {
        Self::Failing { reason, detail: error.to_string() }
    }
}

/// The means of a download.
#[derive(Clone)]
pub struct Download {
    pub link: Option<Settings>,
    /// The versions that it must not evict.
    pub keep: BTreeSet<Version>,
}

impl StepContext {
    /// Returns the keys that are trusted now.
    pub fn trust(&self) -> Arc<TrustStore> {
        Arc::clone(&self.trust.borrow())
    }

    /// Performs the next operation for an assigned model version: download, activation or revert. If the future is
    /// dropped halfway, the operation is repeated later.
    ///
    /// `keeps_shadow` says whether a shadow version of the model is still assigned.
    pub async fn perform(self, desired: DesiredVersion, download: Download, keeps_shadow: bool) -> StepOutcome {
        let result = if desired.assigned.name.as_str() == release::NAME {
            self.perform_for_release(&desired, download).await
        } else {
            self.perform_for_model(&desired, download, keeps_shadow).await
        };
        result.unwrap_or_else(StepOutcome::Failed)
    }

    async fn perform_for_model(
        &self,
        desired: &DesiredVersion,
        download: Download,
        keeps_shadow: bool,
    ) -> Result<StepOutcome, FetchError> {
        match desired.step {
            Step::Fetch if desired.assigned.mode == Mode::Off => self.switch_off(desired, keeps_shadow).await,
            Step::Fetch => self.fetch(&desired.assigned, download).await,
            Step::Trial => self.activate(desired, keeps_shadow).await,
            Step::Reverting { .. } => self.revert(desired).await,
            // These steps need no work, and the scheduler never selects them.
            Step::Done | Step::Over => Ok(StepOutcome::Done),
        }
    }

    async fn perform_for_release(
        &self,
        desired: &DesiredVersion,
        download: Download,
    ) -> Result<StepOutcome, FetchError> {
        match desired.step {
            Step::Fetch if desired.assigned.mode == Mode::Active => {
                ReleaseDownload::new(self, download).prepare(&desired.assigned).await?;
                Ok(StepOutcome::Fetched)
            }
            Step::Trial => self.upgrades.run_trial(desired.assigned.version).await,
            Step::Reverting { .. } => {
                self.upgrades.discard_candidate().await?;
                Ok(StepOutcome::Reverted)
            }
            // An aborted rollout turns the release off. Only the release key can undo what is committed.
            Step::Fetch | Step::Done | Step::Over => Ok(StepOutcome::Done),
        }
    }

    pub(super) async fn fetch_version(
        &self,
        assigned: &ModelAssignment,
        download: Download,
    ) -> Result<VerifiedVersion, FetchError> {
        let Download { link: Some(link), keep } = download else {
            return Err(FetchError::Transient { detail: "no uplink is configured (uplink.pulsar)".to_owned() });
        };
        let job = FetchJob {
            store: self.store.clone(),
            link,
            assigned: assigned.clone(),
            trust: self.trust(),
            keep,
            format: self.inference.uses(assigned.name.as_str()).then_some(Format::Onnx),
            budget: self.fetch_budget.clone(),
            progress: self.progress.clone(),
            others_waiting: self.others_waiting.subscribe(),
        };
        fetch(&job).await
    }

    async fn fetch(&self, assigned: &ModelAssignment, download: Download) -> Result<StepOutcome, FetchError> {
        let verified = self.fetch_version(assigned, download).await?;
        if assigned.mode != Mode::Shadow {
            return Ok(StepOutcome::Fetched);
        }
        self.store.with(move |store| store.set_shadow(&verified.name().clone(), Some(&verified))).await?;
        // Run the shadow version now, so that a crash happens before the step is recorded as done.
        match self.inference.check_shadow(assigned.name.as_str(), assigned.version, OBSERVATION_TIME).await {
            Err(error) if error.is_failed_self_test() => Ok(StepOutcome::failing(SELF_TEST, error)),
            // The rollout's gates judge all other faults of a shadow version.
            _ => Ok(StepOutcome::Done),
        }
    }

    async fn activate(&self, desired: &DesiredVersion, keeps_shadow: bool) -> Result<StepOutcome, FetchError> {
        let name = desired.assigned.name.clone();
        let version = desired.assigned.version;
        let trust = self.trust();
        let activated = self.store.with(move |store| {
            let verified = match store.verified(&name, version) {
                Some(verified) => verified,
                None => store.verify(&name, version, &trust)?,
            };
            store.activate(&verified)?;
            if !keeps_shadow {
                store.set_shadow(&name, None)?;
            }
            Ok(version_change(store, &name, Some(version)))
        });
        let change = match activated.await {
            Ok(change) => change,
            // The version was verified earlier, but is now missing or damaged on disk.
            Err(FetchError::Rejected { reason, detail }) => return Ok(StepOutcome::Failing { reason, detail }),
            Err(error) => return Ok(StepOutcome::failing("not-activated", error.detail())),
        };
        // Check the version before the hooks announce it.
        if let Err(error) = self.inference.check(&change.name, version, OBSERVATION_TIME).await {
            let reason = if error.is_failed_self_test() { SELF_TEST } else { "unhealthy" };
            return Ok(StepOutcome::failing(reason, error));
        }
        let Some(model) = self.hooks_of(&change) else { return Ok(StepOutcome::Done) };
        let started = Instant::now();
        if let Err(error) = hooks::notify(model, &change, self.publisher.as_ref()).await {
            return Ok(StepOutcome::failing("hook-failed", error));
        }
        match hooks::check(model, &change, started).await {
            Ok(()) => Ok(StepOutcome::Done),
            Err(error) => Ok(StepOutcome::failing("unhealthy", error)),
        }
    }

    /// Reverts to the previous version, or deactivates the model if there is none.
    async fn revert(&self, desired: &DesiredVersion) -> Result<StepOutcome, FetchError> {
        let name = desired.assigned.name.clone();
        let version = desired.assigned.version;
        if desired.assigned.mode == Mode::Shadow {
            self.store.with(move |store| store.set_shadow(&name, None)).await?;
            return Ok(StepOutcome::Reverted);
        }
        let trust = self.trust();
        let change = self.store.with(move |store| {
            if store.model_dir(&name)?.active().current == Some(version) {
                roll_back_or_deactivate(store, &name, &trust)?;
            }
            let active = store.model_dir(&name)?.active().current;
            Ok(version_change(store, &name, active))
        });
        self.notify_unless_stuck(desired, &change.await?).await;
        Ok(StepOutcome::Reverted)
    }

    async fn switch_off(&self, desired: &DesiredVersion, keeps_shadow: bool) -> Result<StepOutcome, FetchError> {
        let name = desired.assigned.name.clone();
        let change = self.store.with(move |store| {
            store.deactivate(&name)?;
            if !keeps_shadow {
                store.set_shadow(&name, None)?;
            }
            Ok(version_change(store, &name, None))
        });
        self.notify_unless_stuck(desired, &change.await?).await;
        Ok(StepOutcome::Done)
    }

    async fn notify_unless_stuck(&self, desired: &DesiredVersion, change: &VersionChange) {
        if desired.is_stuck() {
            tracing::error!(
                model = change.name,
                "skipping the model's hooks because the gateway process exited during all previous attempts to \
                 deploy this version"
            );
            return;
        }
        self.notify(change).await;
    }

    fn hooks_of(&self, change: &VersionChange) -> Option<&Model> {
        self.hooks.iter().find(|model| model.name == change.name)
    }

    /// Notifies local programs of a model version change that can no longer be reverted. A failure is only logged.
    pub async fn notify(&self, change: &VersionChange) {
        let Some(model) = self.hooks_of(change) else { return };
        if let Err(error) = hooks::notify(model, change, self.publisher.as_ref()).await {
            let version = change.version.as_ref().map(|(version, _)| *version);
            tracing::error!(
                model = change.name,
                version,
                detail = error.to_string(),
                "a model hook failed, so local programs might not have been notified of the new model version"
            );
        }
    }

    /// Checks the files of all model versions in use at startup. Damaged versions are deactivated and returned.
    ///
    /// Models used for inference go first, because events wait for them.
    pub async fn verify_all(self, mut present: Vec<ModelStatus>) -> Vec<(ModelName, u64)> {
        present.sort_by_key(|model| !self.inference.uses(model.name.as_str()));
        let mut damaged = Vec::new();
        for model in present {
            let name = model.name;
            for (version, role) in [(model.version, Role::Active), (model.shadow, Role::Shadow)] {
                let Some(version) = version else { continue };
                if self.deactivate_if_damaged(&name, version, role).await {
                    damaged.push((name.clone(), version));
                }
            }
            // Verify the previous version too, so that a rollback need not wait for it. If it is damaged, the rollback
            // detects that.
            if let Some(previous) = model.previous {
                let trust = self.trust();
                let _ = self.store.with(move |store| store.verify(&name, previous, &trust)).await;
            }
        }
        damaged
    }

    /// Verifies one version. Returns `true` if it was damaged and has been deactivated.
    async fn deactivate_if_damaged(&self, name: &ModelName, version: u64, role: Role) -> bool {
        let model = name.clone();
        let trust = self.trust();
        let verified = self.store.with(move |store| match store.verify(&model, version, &trust) {
            Ok(_) => Ok(false),
            Err(error @ StoreError::Damaged { .. }) => {
                tracing::error!("{error}");
                match role {
                    Role::Active => roll_back_or_deactivate(store, &model, &trust)?,
                    Role::Shadow => store.set_shadow(&model, None)?,
                }
                Ok(true)
            }
            Err(error) => {
                tracing::warn!("{error}; the model version stays in use");
                Ok(false)
            }
        });
        verified.await.unwrap_or_else(|reason| {
            tracing::error!(%name, version, ?reason, "cannot deactivate a damaged model version");
            false
        })
    }
}

#[derive(Clone, Copy)]
enum Role {
    Active,
    Shadow,
}

/// Rolls back to the previous version, or deactivates the model if that version is missing or damaged.
fn roll_back_or_deactivate(
    store: &mut ModelStore<Files>,
    name: &ModelName,
    trust: &TrustStore,
) -> Result<(), StoreError> {
    match store.rollback(name, trust) {
        Err(error @ StoreError::Io { .. }) => Err(error),
        Err(error) => {
            tracing::warn!("{error}; model {name} now has no active version");
            store.deactivate(name)
        }
        Ok(_) => Ok(()),
    }
}

pub fn version_change(store: &ModelStore<Files>, name: &ModelName, version: Option<u64>) -> VersionChange {
    let version = version.map(|version| (version, store.version_path(name, version)));
    let previous = store.model_dir(name).ok().and_then(|dir| dir.active().previous).filter(|_| version.is_some());
    VersionChange { name: name.to_string(), version, previous }
}
