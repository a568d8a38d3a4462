//! The model agent: fetches and activates assigned models, and reverts unhealthy versions. Its progress is on disk, so
//! it resumes after a crash. A release of Tidegate is a model too, whose steps are in [`upgrade`].
//!
//! Architecture invariants:
//! - Each step of a model change is on disk, with its report, before anything acts on it. A version that is not known
//!   to be healthy is on trial or reverted.
//! - Each start of the process is counted on disk before a model on trial or its hook runs, because either may have
//!   caused the previous crash.

pub mod control_socket;
mod hooks;
mod metrics;
mod start;
mod steps;
#[cfg(test)]
pub(super) mod tests;
pub mod upgrade;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::metrics::ModelMetrics;
pub use self::start::{start_with_retry, verify_only};
use self::steps::{StepContext, StepOutcome};
use crate::blocking::run_blocking;
use crate::inference::Inference;
use tidegate_commands::Publisher;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_downlink::link::Settings;
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_fleet::artifact::model::MODELS_MAX;
use tidegate_fleet::artifact::{Mode, ModelAssignment, TrustStore};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;
use tidegate_fleet::report::{ModelScores, ModelStatus};
use tidegate_models::desired::{DesiredModels, DesiredVersion, PendingReport, Step};
use tidegate_models::fetch::run::{DownloadProgress, FetchError, SharedFetchBudget, SharedStore};
use tidegate_models::scheduler::ModelScheduler;
use tidegate_models::store::{DIR, Files, ModelStore, StartupFinding, StoreError, Version};

/// File that records which model versions the cloud has assigned to this gateway. It is in the models directory, so its
/// name must not be a valid model name.
const RECORD: &str = "assigned.json";

/// Capacity of the request queue. Callers either wait for their response or can safely repeat the request.
const REQUESTS_MAX: usize = 16;

/// Number of download attempts (about 15 s) before a missing or invalid model is rejected. The model may still be
/// replicating to this Pulsar cluster.
const ATTEMPTS_MAX: u32 = 5;

/// Maximum delay between two attempts to download a model.
const ATTEMPT_WAIT_MAX: Duration = Duration::from_secs(15);

/// Retry delay after a temporary local failure, such as a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Download rate in bytes per second that stands for "unlimited". It exceeds the speed of any link.
const NO_LIMIT: u64 = 1 << 40;

/// Current state of the gateway's ML models, for the status page and for reports to the cloud.
#[derive(Clone, Debug, Default)]
pub struct ModelSnapshot {
    /// Reports that the cloud has not acknowledged yet.
    pub reports: Vec<PendingReport>,
    /// Status of each model that is on disk or being fetched.
    pub present: Vec<ModelStatus>,
    /// The reason why fetching an assigned model is delayed, if any.
    pub waits_for: Option<String>,
}

enum ModelRequest {
    Assign(AssignmentNumber, Vec<ModelAssignment>, oneshot::Sender<Result<(), String>>),
    Acknowledged(u64),
    Rollback(ModelName, oneshot::Sender<Result<u64, String>>),
}

/// Handle to the background task that downloads and activates ML models. Cheap to clone.
#[derive(Clone)]
pub struct Models {
    requests: mpsc::Sender<ModelRequest>,
    link: Arc<watch::Sender<Option<Settings>>>,
    snapshot: watch::Receiver<ModelSnapshot>,
    inference: Inference,
}

impl Models {
    /// Loads the model store and spawns the model agent in `tasks`. Blocks on disk I/O.
    pub fn start(
        tasks: &Tasks,
        config: &EdgeConfig,
        trust: watch::Receiver<Arc<TrustStore>>,
        (inference, publisher, upgrades): (Inference, Arc<dyn Publisher>, upgrade::Upgrades),
        metrics: &Metrics,
    ) -> Result<Self, StoreError> {
        let (store, found) = ModelStore::open(&config.gateway.data_dir, config.models.max_bytes)?;
        found.iter().for_each(|found| tracing::error!("{found}"));
        let record = config.gateway.data_dir.join(DIR).join(RECORD);
        let desired = start::load_assignments(&record, &store);
        inference.set_verifier(Arc::new(start::StoreVerifier(store.verified_versions())));
        start::retain(&store, &config.model, publisher.as_ref());
        let (requests, request_rx) = mpsc::channel(REQUESTS_MAX);
        let (link, link_rx) = watch::channel(None);
        let (snapshot_tx, snapshot) = watch::channel(ModelSnapshot::default());
        let (progress, progress_rx) = watch::channel(DownloadProgress::default());
        let scoring = inference.clone();
        let context = StepContext {
            store: SharedStore::new(store),
            hooks: config.model.clone(),
            fetch_budget: SharedFetchBudget::new(config.models.rate.unwrap_or(NO_LIMIT)),
            progress,
            others_waiting: watch::channel(false).0,
            trust,
            inference,
            publisher,
            upgrades,
        };
        let agent = ModelAgent {
            desired,
            record,
            context,
            link: link_rx,
            snapshot: snapshot_tx,
            present: Vec::new(),
            origin: Instant::now(),
            scheduler: ModelScheduler::default(),
            in_flight: None,
            metrics: ModelMetrics::new(metrics),
            tasks: tasks.clone(),
        };
        let stopping = tasks.stopping().clone();
        match control_socket::open(&config.gateway.data_dir) {
            Ok(listener) => {
                let (request_channel, stopping) = (requests.clone(), stopping.clone());
                tasks.spawn_contained("model control socket", async move {
                    stopping.run_until_cancelled(control_socket::accept_loop(listener, request_channel)).await;
                });
            }
            Err(reason) => {
                tracing::warn!(%reason, "cannot open the model control socket; `tidegate model rollback` will not work while this gateway is \
                 running")
            }
        }
        // A panic in the model agent must not stop event delivery.
        tasks.spawn_contained("models", agent.run(found, request_rx, progress_rx, stopping));
        Ok(Self { requests, link: Arc::new(link), snapshot, inference: scoring })
    }

    /// Sets the model versions that the cloud wants this gateway to run, and returns once that list is on disk.
    pub async fn assign(&self, number: AssignmentNumber, models: Vec<ModelAssignment>) -> Result<(), String> {
        ask(&self.requests, |answer| ModelRequest::Assign(number, models, answer)).await
    }

    /// Marks report `seq` as acknowledged by the cloud.
    pub fn acknowledged(&self, seq: u64) {
        // If the queue is full, the report is sent and acknowledged again later.
        let _ = self.requests.try_send(ModelRequest::Acknowledged(seq));
    }

    /// Sets the Pulsar connection settings for downloading models.
    pub fn set_link(&self, settings: Option<Settings>) {
        self.link.send_if_modified(|before| {
            let changed = *before != settings;
            if changed {
                *before = settings;
            }
            changed
        });
    }

    /// Returns the scoring statistics of a model's versions, or `None` if the model is not used for inference.
    pub fn scores(&self, name: &ModelName) -> Option<ModelScores> {
        self.inference.scores(name.as_str())
    }

    pub fn subscribe(&self) -> watch::Receiver<ModelSnapshot> {
        self.snapshot.clone()
    }
}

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
    in_flight: Option<(DesiredVersion, BoxFuture<'static, StepOutcome>)>,
    metrics: ModelMetrics,
    tasks: Tasks,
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
        let mut proving = Some(Box::pin(self.context.clone().verify_all(self.models_to_verify())));
        loop {
            self.start_next_step();
            self.publish_snapshot();
            let due = self.due();
            let verified = async {
                match &mut proving {
                    Some(proving) => proving.await,
                    None => std::future::pending().await,
                }
            };
            let ended = async {
                match &mut self.in_flight {
                    Some((_, work)) => work.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stopping.cancelled() => return,
                Some(request) = request_channel.recv() => self.handle_request(request).await,
                damaged = verified => {
                    proving = None;
                    self.handle_damaged(damaged).await;
                }
                ended = ended => self.finish_step(ended).await,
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
            (model.version, model.shadow) = (model.version.filter(stays), model.shadow.filter(stays));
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
        let is_superseded = self.desired.undecided().is_some_and(|own| self.desired.is_superseded(own));
        self.context.upgrades.is_superseded.send_replace(is_superseded);
        if let Some((target, _)) = &self.in_flight {
            let others = self.scheduler.has_other_ready(&self.desired, &target.version(), now_ms);
            self.context.others_waiting.send_replace(others);
            return;
        }
        let link = self.link.borrow_and_update().clone();
        let Some(target) = self.scheduler.next(&self.desired, now_ms, link.is_some()).cloned() else { return };
        self.scheduler.start(&self.desired, &target.version());
        let shadowed = self.desired.has_shadow(&target.assigned.name);
        let work = self.context.clone().perform(target.clone(), link, self.desired.pinned(), shadowed);
        self.in_flight = Some((target, Box::pin(work)));
    }

    fn interrupt(&mut self, which: impl Fn(&DesiredVersion) -> bool) {
        if self.in_flight.as_ref().is_some_and(|(target, _)| which(target)) {
            self.in_flight = None;
        }
    }

    async fn handle_request(&mut self, request: ModelRequest) {
        match request {
            ModelRequest::Assign(number, models, answer) => {
                let (before, present) = (self.desired.clone(), self.present.clone());
                self.desired.assign(number, &models, |model| is_used(&present, model));
                let stored = self.persist(before).await;
                self.end_shadows().await;
                // Cancel a fetch that is no longer needed. A trial always runs to its end first, so it stays desired.
                let desired = self.desired.clone();
                self.interrupt(|target| !desired.contains(target));
                self.scheduler.clear_delays();
                // The caller may have stopped waiting.
                let _ = answer.send(stored);
            }
            ModelRequest::Rollback(name, answer) => {
                let back = self.roll_back(name).await;
                let _ = answer.send(back);
            }
            ModelRequest::Acknowledged(seq) => {
                let before = self.desired.clone();
                self.desired.acknowledged(seq);
                // If the write fails, the report is sent again after a restart.
                let _ = self.persist(before).await;
            }
        }
    }

    /// Rolls a model back to its previous version at an operator's request.
    ///
    /// The rolled-back version stays inactive even though the cloud still assigns it.
    async fn roll_back(&mut self, name: ModelName) -> Result<u64, String> {
        if let Some(target) = self.desired.on_trial(&name) {
            let version = target.assigned.version;
            return Err(format!(
                "version {version} of model {name} is on trial; it is reverted automatically if it is unhealthy"
            ));
        }
        let (of, trust) = (name.clone(), Arc::clone(&self.context.trust.borrow()));
        let back = self.context.store.with(move |store| {
            let version = store.rollback(&of, &trust)?;
            Ok((version, steps::version_change(store, &of, Some(version))))
        });
        let (version, change) = back.await.map_err(|failed| failed.detail().to_owned())?;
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
    async fn finish_step(&mut self, ended: StepOutcome) {
        let Some((target, _)) = self.in_flight.take() else { return };
        let (before, this) = (self.desired.clone(), target.version());
        match ended {
            StepOutcome::Fetched => self.desired.fetched(&target),
            StepOutcome::Done => self.desired.done(&target),
            StepOutcome::Failing { reason, detail } => self.desired.start_revert(&target, reason, &detail),
            StepOutcome::Reverted => self.desired.reverted(&target),
            StepOutcome::Failed(FetchError::Rejected { reason, detail }) => {
                self.desired.rejected(&target, reason, &detail)
            }
            StepOutcome::Failed(FetchError::Pack { reason, detail }) => {
                let attempts = self.scheduler.failed(&this);
                if attempts < ATTEMPTS_MAX {
                    let wait = Duration::from_secs(1 << (attempts - 1)).min(ATTEMPT_WAIT_MAX);
                    return self.retry_later(&this, detail, wait);
                }
                self.desired.rejected(&target, reason, &detail);
            }
            StepOutcome::Failed(FetchError::Transient { detail }) => {
                return self.retry_later(&this, detail, RETRY_DELAY);
            }
            StepOutcome::Failed(FetchError::Yielded { detail }) => {
                tracing::info!(name = %this.0, version = this.1, detail, "postponed a model download so that other queued downloads can run first");
                return;
            }
        }
        self.scheduler.finish(&this);
        self.context.progress.send_replace(DownloadProgress::default());
        self.scan().await;
        let present = self.present.clone();
        self.desired.advance(|model| is_used(&present, model));
        if let Err(detail) = self.persist(before).await {
            self.retry_later(&this, detail, RETRY_DELAY);
        }
        self.end_shadows().await;
    }

    /// Stops model versions that ran only for comparison (shadow mode) and are no longer assigned.
    ///
    /// This waits until the model's assigned version is installed.
    async fn end_shadows(&mut self) {
        let assigned = |name: &ModelName| {
            self.desired.versions().iter().filter(move |w| w.assigned.name == *name).collect::<Vec<_>>()
        };
        let is_alone = |name: &ModelName| {
            let assigned = assigned(name);
            assigned.iter().any(|w| w.step == Step::Done) && assigned.iter().all(|w| w.assigned.mode != Mode::Shadow)
        };
        let with_one = self.present.iter().filter(|model| model.shadow.is_some()).map(|model| model.name.clone());
        let ended: Vec<ModelName> = with_one.filter(is_alone).collect();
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

    fn retry_later(&mut self, version: &Version, detail: String, wait: Duration) {
        tracing::warn!(name = %version.0, version = version.1, detail, "model deployment did not complete; retrying in {wait:?}");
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
        damaged.iter().for_each(|(name, version)| self.desired.damaged(name, *version));
        self.scan().await;
        for (name, _) in damaged {
            let change = self.context.store.with(move |store| {
                let now = store.model_dir(&name)?.active().current;
                Ok(steps::version_change(store, &name, now))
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
    async fn persist(&mut self, before: DesiredModels) -> Result<(), String> {
        if self.desired == before {
            return Ok(());
        }
        let known: Vec<u64> = before.reports().map(|report| report.seq).collect();
        let (path, bytes) = (self.record.clone(), self.desired.encode());
        let written = run_blocking(move || files::replace(&path, &bytes)).await;
        match &written {
            Ok(()) => {
                for report in self.desired.reports().filter(|told| !known.contains(&told.seq)) {
                    self.metrics.count_outcome(report);
                    let (name, version, outcome) = (&report.name, report.version, report.outcome.text());
                    match report.reason.is_empty() {
                        true => {
                            tracing::info!(%name, version, outcome, "finished applying a model version assigned by the cloud")
                        }
                        false => {
                            tracing::warn!(%name, version, outcome, reason = report.reason, detail = report.detail, "a model version assigned by the cloud was not activated")
                        }
                    }
                }
            }
            Err(reason) => {
                tracing::error!(reason, path = %self.record.display(), "cannot save the list of models assigned to this gateway");
                self.desired = before;
            }
        }
        written
    }

    /// Reloads the active, previous and shadow version of each model from the model store.
    async fn scan(&mut self) {
        let found = self.context.store.with(|store| {
            let names = store.names()?;
            let present =
                names.into_iter().filter(|name| !release::is_reserved(name.as_str())).take(MODELS_MAX).map(|name| {
                    let dir = store.model_dir(&name)?;
                    let active = dir.active();
                    let (version, previous) = (active.current, active.previous);
                    Ok(ModelStatus { name, version, previous, shadow: dir.shadow, fetching: None, scores: None })
                });
            present.collect::<Result<Vec<_>, StoreError>>()
        });
        match found.await {
            Ok(present) => self.present = present.into_iter().chain(self.context.upgrades.status().await).collect(),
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
        self.snapshot.send_replace(ModelSnapshot { reports, present, waits_for: progress.stall_reason.or(waits_for) });
    }

    fn needs_fetch(&self, version: &Version) -> bool {
        self.desired.versions().iter().any(|target| {
            let is_program = version.0.as_str() == release::FILES && target.assigned.name.as_str() == release::NAME;
            target.step == Step::Fetch && (target.version() == *version || is_program)
        })
    }
}

/// Sends a request to the task that installs models and waits for the response.
async fn ask<T>(
    requests: &mpsc::Sender<ModelRequest>,
    request: impl FnOnce(oneshot::Sender<Result<T, String>>) -> ModelRequest,
) -> Result<T, String> {
    let (answer, answered) = oneshot::channel();
    // If the agent has stopped, the request is dropped, and with it `answer`.
    let _ = requests.send(request(answer)).await;
    answered.await.unwrap_or_else(|_| Err("the gateway is stopping".to_owned()))
}

fn is_used(present: &[ModelStatus], assigned: &ModelAssignment) -> bool {
    let of = present.iter().find(|model| model.name == assigned.name);
    match assigned.mode {
        Mode::Active => of.is_some_and(|model| model.version == Some(assigned.version)),
        Mode::Shadow => of.is_some_and(|model| model.shadow == Some(assigned.version)),
        Mode::Off => of.is_none_or(|model| model.version.is_none()),
    }
}
