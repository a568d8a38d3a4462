//! The model agent: fetches and activates assigned models, and reverts unhealthy versions. Its progress is on disk, so
//! it resumes after a crash. A release of Tidegate is a model too, whose steps are in [`upgrade`].
//!
//! Architecture invariants:
//! - Each step of a model change is on disk, with its report, before anything acts on it. A version that is not known
//!   to be healthy is on trial or reverted.
//! - Each start of the process is counted on disk before a model on trial or its hook runs, because either may have
//!   caused the previous crash.

pub mod control_socket;
mod handle;
mod hooks;
mod metrics;
mod release_download;
mod start;
mod steps;
#[cfg(test)]
pub(super) mod tests;
pub mod upgrade;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::handle::ModelRequest;
pub use self::handle::{AssignError, ModelSnapshot, ModelUsers, Models, RollbackError};
use self::metrics::ModelMetrics;
pub use self::start::{start_with_retry, verify_only};
use self::steps::{Download, StepContext, StepOutcome};
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;
use tidegate_downlink::link::Settings;
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::artifact::model::MODELS_MAX;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;
use tidegate_fleet::report::ModelStatus;
use tidegate_models::desired::{DesiredModels, DesiredVersion, PendingReport, Step};
use tidegate_models::fetch::run::{DownloadProgress, FetchError};
use tidegate_models::scheduler::ModelScheduler;
use tidegate_models::store::{Files, ModelStore, StartupFinding, StoreError, Version};

/// Number of download attempts (about 15 s) before a missing or invalid model is rejected. The model may still be
/// replicating to this Pulsar cluster.
const ATTEMPTS_MAX: u32 = 5;

/// Maximum delay between two attempts to download a model.
const ATTEMPT_WAIT_MAX: Duration = Duration::from_secs(15);

/// Retry delay after a temporary local failure, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(10);

struct ModelAgent {
    desired: DesiredModels,
    record: PathBuf,
    context: StepContext,
    link: watch::Receiver<Option<Settings>>,
    snapshot: watch::Sender<ModelSnapshot>,
    present: Vec<ModelStatus>,
    /// Reference instant for the millisecond timestamps passed to [`ModelScheduler`].
    origin: Instant,
    scheduler: ModelScheduler,
    in_flight: Option<StepInFlight>,
    metrics: ModelMetrics,
    tasks: Tasks,
}

struct StepInFlight {
    target: DesiredVersion,
    work: BoxFuture<'static, StepOutcome>,
}

impl ModelAgent {
    async fn run(
        mut self,
        found: Vec<StartupFinding>,
        mut request_channel: mpsc::Receiver<ModelRequest>,
        mut progress: watch::Receiver<DownloadProgress>,
        stopping: CancellationToken,
    ) {
        self.scan().await;
        let damaged = found.into_iter().filter_map(|found| match found {
            StartupFinding::Damaged { name, version, .. } => Some((name, version)),
            StartupFinding::RecordDamaged { .. } => None,
        });
        self.handle_damaged(damaged.collect()).await;
        self.end_shadows().await;
        let mut verification = Some(Box::pin(self.context.clone().verify_all(self.models_to_verify())));
        loop {
            self.start_next_step();
            self.publish_snapshot();
            let due = self.due();
            let verified = async {
                match &mut verification {
                    Some(verification) => verification.await,
                    None => std::future::pending().await,
                }
            };
            let step_ended = async {
                match &mut self.in_flight {
                    Some(step) => step.work.as_mut().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stopping.cancelled() => return,
                Some(request) = request_channel.recv() => self.handle_request(request).await,
                damaged = verified => {
                    verification = None;
                    self.handle_damaged(damaged).await;
                }
                outcome = step_ended => self.finish_step(outcome).await,
                Ok(()) = progress.changed() => {}
                Ok(()) = self.link.changed() => self.interrupt(|target| target.step == Step::Fetch),
                () = sleep_until(due.unwrap_or(self.origin)), if due.is_some() => {}
            }
        }
    }

    /// Returns the models whose files must be verified at startup.
    ///
    /// Versions being rolled back are left unverified, which keeps them from running.
    fn models_to_verify(&self) -> Vec<ModelStatus> {
        let mut present = self.present.clone();
        present.retain(|model| !release::is_reserved(model.name.as_str()));
        for model in &mut present {
            let stays = |version: &u64| !self.desired.is_reverting(&model.name, *version);
            model.version = model.version.filter(stays);
            model.shadow = model.shadow.filter(stays);
        }
        present
    }

    fn now_ms(&self) -> u64 {
        millis(self.origin.elapsed())
    }

    /// Returns when the next postponed model operation, such as a download retry, should run.
    fn due(&self) -> Option<Instant> {
        let due_ms = self.scheduler.due_ms(&self.desired, self.now_ms())?;
        Some(self.origin + Duration::from_millis(due_ms))
    }

    /// Starts the next model operation (download, activation or revert), unless one is already running.
    fn start_next_step(&mut self) {
        let now_ms = self.now_ms();
        let is_superseded = self.desired.undecided().is_some_and(|target| self.desired.is_superseded(target));
        self.context.upgrades.set_superseded(is_superseded);
        if let Some(StepInFlight { target, .. }) = &self.in_flight {
            let are_others_ready = self.scheduler.has_other_ready(&self.desired, &target.version(), now_ms);
            self.context.others_waiting.send_replace(are_others_ready);
            return;
        }
        let link = self.link.borrow_and_update().clone();
        let Some(target) = self.scheduler.next(&self.desired, now_ms, link.is_some()).cloned() else { return };
        self.scheduler.start(&self.desired, &target.version());
        let keeps_shadow = self.desired.has_shadow(&target.assigned.name);
        let download = Download { link, keep: self.desired.pinned() };
        let work = self.context.clone().perform(target.clone(), download, keeps_shadow);
        self.in_flight = Some(StepInFlight { target, work: Box::pin(work) });
    }

    /// Cancels the step in flight if its version `is_affected`. The scheduler repeats it if it is still needed.
    fn interrupt(&mut self, is_affected: impl Fn(&DesiredVersion) -> bool) {
        self.in_flight.take_if(|step| is_affected(&step.target));
    }

    async fn handle_request(&mut self, request: ModelRequest) {
        // Sending an answer fails if the caller has stopped waiting.
        match request {
            ModelRequest::Assign(number, models, answer) => {
                let _ = answer.send(self.assign(number, &models).await);
            }
            ModelRequest::Rollback(name, answer) => {
                let _ = answer.send(self.roll_back(name).await);
            }
            ModelRequest::Acknowledged(seq) => {
                let before = self.desired.clone();
                self.desired.acknowledged(seq);
                // If the write fails, the report is sent again after a restart.
                let _ = self.persist(before).await;
            }
        }
    }

    async fn assign(&mut self, number: AssignmentNumber, models: &[ModelAssignment]) -> Result<(), AssignError> {
        let before = self.desired.clone();
        self.desired.assign(number, models, |model| is_used(&self.present, model));
        let stored = self.persist(before).await;
        self.end_shadows().await;
        // Cancel a fetch that is no longer needed. A trial always runs to its end first, so it stays desired.
        let desired = self.desired.clone();
        self.interrupt(|target| !desired.contains(target));
        self.scheduler.clear_delays();
        stored.map_err(AssignError::Disk)
    }

    /// Rolls a model back to its previous version at an operator's request.
    ///
    /// The rolled-back version stays inactive even though the cloud still assigns it.
    async fn roll_back(&mut self, name: ModelName) -> Result<u64, RollbackError> {
        if let Some(target) = self.desired.on_trial(&name) {
            return Err(RollbackError::OnTrial { version: target.assigned.version, name });
        }
        let model = name.clone();
        let trust = self.context.trust();
        let rolled_back = self.context.store.with(move |store| {
            let version = store.rollback(&model, &trust)?;
            Ok((version, steps::version_change(store, &model, Some(version))))
        });
        let (version, change) = rolled_back.await.map_err(RollbackError::Store)?;
        tracing::warn!(%name, version, "a local operator rolled the model back to its previous version");
        self.spawn_hooks(change);
        let before = self.desired.clone();
        self.desired.rolled_back_locally(&name);
        self.scan().await;
        // A failed write is harmless: after a restart the assignment also counts as decided, and no action follows.
        let _ = self.persist(before).await;
        Ok(version)
    }

    /// Records the result of a model download, activation or revert. The new state is written to disk before the next
    /// operation starts.
    async fn finish_step(&mut self, outcome: StepOutcome) {
        let Some(StepInFlight { target, .. }) = self.in_flight.take() else { return };
        let before = self.desired.clone();
        let version = target.version();
        match outcome {
            StepOutcome::Fetched => self.desired.fetched(&target),
            StepOutcome::Done => self.desired.done(&target),
            StepOutcome::Failing { reason, detail } => self.desired.start_revert(&target, reason, &detail),
            StepOutcome::Reverted => self.desired.reverted(&target),
            StepOutcome::Failed(FetchError::Rejected { reason, detail }) => {
                self.desired.rejected(&target, reason, &detail)
            }
            StepOutcome::Failed(FetchError::Pack { reason, detail }) => {
                let attempts = self.scheduler.failed(&version);
                if attempts < ATTEMPTS_MAX {
                    let wait = Duration::from_secs(1 << (attempts - 1)).min(ATTEMPT_WAIT_MAX);
                    return self.retry_later(&version, detail, wait);
                }
                self.desired.rejected(&target, reason, &detail);
            }
            StepOutcome::Failed(FetchError::Transient { detail }) => {
                return self.retry_later(&version, detail, RETRY_DELAY);
            }
            StepOutcome::Failed(FetchError::Yielded { detail }) => {
                tracing::info!(
                    name = %target.assigned.name,
                    version = target.assigned.version,
                    detail,
                    "postponed a model download so that other queued downloads can run first"
                );
                return;
            }
        }
        self.scheduler.finish(&version);
        self.context.progress.send_replace(DownloadProgress::default());
        self.scan().await;
        self.desired.advance(|model| is_used(&self.present, model));
        if let Err(error) = self.persist(before).await {
            self.retry_later(&version, error.to_string(), RETRY_DELAY);
        }
        self.end_shadows().await;
    }

    /// Stops model versions that ran only for comparison (shadow mode) and are no longer assigned.
    ///
    /// This waits until the model's assigned version is installed.
    async fn end_shadows(&mut self) {
        let with_shadow = self.present.iter().filter(|model| model.shadow.is_some()).map(|model| &model.name);
        let ended: Vec<ModelName> = with_shadow.filter(|name| self.is_done_without_shadow(name)).cloned().collect();
        if ended.is_empty() {
            return;
        }
        let ends = move |store: &mut ModelStore<Files>| ended.iter().try_for_each(|name| store.set_shadow(name, None));
        if let Err(reason) = self.context.store.with(ends).await {
            tracing::error!(
                ?reason,
                "cannot turn off shadow mode for a model version that is no longer assigned to this gateway"
            );
        }
        self.scan().await;
    }

    /// Returns whether an assigned version of the model `name` is installed, and none is assigned as its shadow.
    fn is_done_without_shadow(&self, name: &ModelName) -> bool {
        let versions = || self.desired.versions().iter().filter(|target| target.assigned.name == *name);
        let is_done = versions().any(|target| target.step == Step::Done);
        is_done && versions().all(|target| target.assigned.mode != Mode::Shadow)
    }

    fn retry_later(&mut self, version: &Version, detail: String, wait: Duration) {
        let (name, number) = version;
        tracing::warn!(%name, version = number, detail, "model deployment did not complete; retrying in {wait:?}");
        self.context.progress.send_modify(|progress| progress.stall_reason = None);
        let wait_ms = millis(wait);
        self.scheduler.delay(version, self.now_ms().saturating_add(wait_ms), detail);
    }

    /// Schedules a new download of each corrupt model version, and tells local programs that it was deactivated.
    async fn handle_damaged(&mut self, damaged: Vec<(ModelName, u64)>) {
        if damaged.is_empty() {
            return;
        }
        let before = self.desired.clone();
        for (name, version) in &damaged {
            self.desired.damaged(name, *version);
        }
        self.scan().await;
        for (name, _) in damaged {
            let change = self.context.store.with(move |store| {
                let active = store.model_dir(&name)?.active().current;
                Ok(steps::version_change(store, &name, active))
            });
            match change.await {
                Ok(change) => self.spawn_hooks(change),
                Err(reason) => {
                    tracing::error!(?reason, "cannot run the hooks that notify local programs about a damaged model")
                }
            }
        }
        // If the write fails, the damage is detected again at the next start.
        let _ = self.persist(before).await;
    }

    fn spawn_hooks(&self, change: hooks::VersionChange) {
        let context = self.context.clone();
        self.tasks.spawn_contained("model hook", async move { context.notify(&change).await });
    }

    /// Writes the list of assigned model versions to disk. If the write fails, the in-memory list is restored to
    /// `before`.
    async fn persist(&mut self, before: DesiredModels) -> Result<(), BlockingError<io::Error>> {
        if self.desired == before {
            return Ok(());
        }
        let path = self.record.clone();
        let bytes = self.desired.encode();
        if let Err(error) = run_blocking(move || files::replace(&path, &bytes)).await {
            tracing::error!(
                reason = error.to_string(),
                path = %self.record.display(),
                "cannot save the list of models assigned to this gateway"
            );
            self.desired = before;
            return Err(error);
        }
        for report in self.desired.reports() {
            if before.reports().all(|earlier| earlier.seq != report.seq) {
                self.metrics.count_outcome(report);
                log_outcome(report);
            }
        }
        Ok(())
    }

    /// Reloads the active, previous and shadow version of each model from the model store.
    async fn scan(&mut self) {
        match self.context.store.with(|store| list_models(store)).await {
            Ok(mut present) => {
                present.extend(self.context.upgrades.status().await);
                self.present = present;
            }
            Err(reason) => tracing::error!(?reason, "cannot list the models on disk"),
        }
    }

    fn publish_snapshot(&self) {
        let progress = self.context.progress.borrow().clone();
        let mut present = self.present.clone();
        if let Some(((name, _), fetching)) = progress.fetching.filter(|(version, _)| self.needs_fetch(version)) {
            match present.iter_mut().find(|model| model.name == name) {
                Some(model) => model.fetching = Some(fetching),
                None => present.push(ModelStatus {
                    name,
                    version: None,
                    previous: None,
                    shadow: None,
                    fetching: Some(fetching),
                    scores: None,
                }),
            }
        }
        self.metrics.export(&present);
        let reports = self.desired.reports().cloned().collect();
        let waits_for = self.scheduler.delay_reason(&self.desired, self.now_ms()).map(str::to_owned);
        let waits_for = progress.stall_reason.or(waits_for);
        let restatements = Some(self.desired.restatements(|model| is_used(&self.present, model)));
        self.snapshot.send_replace(ModelSnapshot { reports, restatements, present, waits_for });
    }

    fn needs_fetch(&self, version: &Version) -> bool {
        let (name, _) = version;
        self.desired.versions().iter().any(|target| {
            let is_file_of_release = name.as_str() == release::FILES && target.assigned.name.as_str() == release::NAME;
            target.step == Step::Fetch && (target.version() == *version || is_file_of_release)
        })
    }
}

/// Returns the status of the models on disk, without releases.
fn list_models(store: &ModelStore<Files>) -> Result<Vec<ModelStatus>, StoreError> {
    let mut models = Vec::new();
    for name in store.names()?.into_iter().filter(|name| !release::is_reserved(name.as_str())).take(MODELS_MAX) {
        let dir = store.model_dir(&name)?;
        let active = dir.active();
        models.push(ModelStatus {
            name,
            version: active.current,
            previous: active.previous,
            shadow: dir.shadow,
            fetching: None,
            scores: None,
        });
    }
    Ok(models)
}

fn log_outcome(report: &PendingReport) {
    let PendingReport { name, version, reason, detail, .. } = report;
    let outcome = report.outcome.text();
    if reason.is_empty() {
        tracing::info!(%name, version, outcome, "finished applying a model version assigned by the server");
    } else {
        tracing::warn!(
            %name,
            version,
            outcome,
            reason,
            detail,
            "a model version assigned by the server was not activated"
        );
    }
}

/// Returns whether the models in `present` already are as `assigned` wants them.
fn is_used(present: &[ModelStatus], assigned: &ModelAssignment) -> bool {
    let model = present.iter().find(|model| model.name == assigned.name);
    match assigned.mode {
        Mode::Active => model.is_some_and(|model| model.version == Some(assigned.version)),
        Mode::Shadow => model.is_some_and(|model| model.shadow == Some(assigned.version)),
        Mode::Off => model.is_none_or(|model| model.version.is_none()),
    }
}
