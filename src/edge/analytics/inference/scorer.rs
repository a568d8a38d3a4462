//! Manages the active and shadow versions for one `[[inference]]` section, and reloads them when their symlinks change.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use tokio::sync::oneshot;

use super::commits::Store;
use super::engine::{self, EngineFactory, ModelShape};
use super::error::{LoadError, NotScoringError, UnhealthyError};
use super::failure::ScoreError;
use super::features::FeatureError;
use super::metrics::{InferenceMetrics, ScorerMetrics};
use super::refill::Refill;
use super::score_stats::{ScoreRecord, ScoreStats};
use super::self_test;
use super::unusual::Explainer;
use super::verifier::VerifierSlot;
use super::worker::{LoadedModel, Loader, Worker, WorkerStats};
use tidegate_common::event::Event;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_config::edge::Inference;
use tidegate_fleet::model_layout::{CURRENT, MODEL, SHADOW};
use tidegate_fleet::report::ModelScores;
use tidegate_storage::outbox::Seq;

/// Maximum number of waiting devices that the status names for one version.
const WAITING_LISTED_MAX: usize = 10;
/// Time for which a lack of memory for windows stays a problem.
const MEMORY_SHOWN_FOR: Duration = Duration::from_secs(3600);

/// Delay before retrying a version that failed to load. The cause may be transient, such as a busy disk.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Number of live events used to validate a new model version. The version is rejected if more than half of them fail,
/// or more than half time out.
const CHECKED_EVENTS: u64 = 50;
/// Number of timeouts from which a new version can count as slow. Fewer may be stalls of the machine.
const TIMEOUTS_MIN: u64 = 3;
/// A version whose first scores were late is observed up to this many times as long. That makes 150 s out of 5 s,
/// enough for [`TIMEOUTS_MIN`] at one event a minute.
const DOUBT_FACTOR: u32 = 30;

/// Number of events in a row without a score from which the gateway reports a problem.
const UNSCORED_MAX: u64 = 20;
/// Time without a loaded version from which the gateway reports a problem, even without events.
const UNLOADED_MAX: Duration = Duration::from_secs(600);
/// Time since its last score within which a model counts as scoring.
const RECENT: Duration = Duration::from_secs(30);
/// Polling interval while a new version is being evaluated.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Runtime state of one configured model: its active and shadow workers and their statistics.
pub struct Scorer {
    pub config: Inference,
    pub metrics: ScorerMetrics,
    stats: Mutex<ScoreStats>,
    streak: Mutex<Streak>,
    /// Whether it replaces a section that had other devices and was scoring events.
    expects_events: bool,
    configured_at: Instant,
    active: Slot,
    shadow: Slot,
    dir: PathBuf,
    context: ScorerContext,
    threads: Arc<AtomicUsize>,
    /// The last event of its devices, by lane.
    last_seqs: Mutex<HashMap<Arc<str>, Seq>>,
}

/// What all scorers share.
#[derive(Clone)]
pub struct ScorerContext {
    pub engine_factory: EngineFactory,
    pub verifier: VerifierSlot,
    pub store: Option<Store>,
    /// The number of commits that have failed.
    pub generation: Arc<AtomicU64>,
}

/// A loaded version of a model in the gateway's status.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ScoringVersion"))]
pub struct VersionView {
    model: String,
    version: u64,
    is_shadow: bool,
    /// The number of devices that have sent one of its inputs.
    devices: usize,
    /// The number of those whose events get no score, because a window is not full.
    devices_waiting: usize,
    /// The first ten of them, each with the reason.
    waiting: Vec<String>,
}

/// The latest results of the active version, or else of the shadow, including those that are not the model's fault.
#[derive(Clone, Copy, Default)]
struct Streak {
    scored_at: Option<Instant>,
    /// Whether an event has entered a window that is not full yet.
    is_filling: bool,
    /// The number of events without a score since then, and the last reason.
    unscored: Option<(u64, ScoreError)>,
}

#[derive(Default)]
struct Slot {
    worker: RwLock<Option<Arc<Worker>>>,
    last_load: tokio::sync::Mutex<Option<LoadResult>>,
}

struct LoadResult {
    version: u64,
    /// Time and reason of the failure, if the attempt failed.
    failed: Option<(Instant, Arc<LoadError>)>,
}

impl LoadResult {
    /// Returns whether `version` needs no further attempt to load it, for now.
    fn settles(&self, version: u64) -> bool {
        self.version == version && self.failed.as_ref().is_none_or(|(at, _)| at.elapsed() < RETRY_AFTER)
    }
}

impl Slot {
    fn worker(&self) -> Option<Arc<Worker>> {
        self.worker.read().clone()
    }

    fn set(&self, worker: Option<Arc<Worker>>) {
        *self.worker.write() = worker;
    }
}

fn version_at(link: &Path) -> Option<u64> {
    std::fs::read_link(link).ok()?.to_str()?.parse().ok()
}

impl Scorer {
    /// Creates a scorer without loading anything. `models` is the directory that contains all models.
    pub fn new(config: &Inference, models: &Path, context: ScorerContext, metrics: &InferenceMetrics) -> Self {
        Self {
            config: config.clone(),
            metrics: metrics.of(&config.model),
            stats: Mutex::default(),
            streak: Mutex::default(),
            expects_events: false,
            configured_at: Instant::now(),
            active: Slot::default(),
            shadow: Slot::default(),
            dir: models.join(&config.model),
            context,
            threads: Arc::default(),
            last_seqs: Mutex::default(),
        }
    }

    /// Returns the threshold with the precision of a score, so that a score of 0.8 does not exceed 0.8.
    pub fn alarm_above(&self) -> Option<f32> {
        self.config.alarm_above.map(|above| above as f32)
    }

    pub fn scores_device(&self, device: &str) -> bool {
        matches(&self.config.device, device)
    }

    /// Notes the first and the last event of its devices in a commit. Returns an event since which `lane` has had none.
    pub fn note_events(&self, lane: &Arc<str>, seqs: RangeInclusive<Seq>) -> Seq {
        let earlier = self.last_seqs.lock().insert(lane.clone(), *seqs.end());
        earlier.unwrap_or(Seq::MAX).min(seqs.start() - 1)
    }

    pub fn active(&self) -> Option<Arc<Worker>> {
        self.active.worker()
    }

    pub fn shadow(&self) -> Option<Arc<Worker>> {
        self.shadow.worker()
    }

    /// Returns whether the shadow version scores `event`. That depends only on the event's source and ID.
    pub fn is_in_shadow_share(&self, event: &Event) -> bool {
        let mut hash = crc32fast::Hasher::new();
        hash.update(event.source.as_bytes());
        hash.update(event.id.as_bytes());
        hash.finalize() % 100 < u32::from(self.config.shadow_share)
    }

    pub fn count(&self, active: Option<ScoreRecord>, shadow: Option<ScoreRecord>, above: Option<f32>) {
        let mut streak = self.streak.lock();
        match active.or(shadow).map_or(Err(ScoreError::NoModel), |record| record.outcome) {
            Ok(_) => *streak = Streak { scored_at: Some(Instant::now()), ..Streak::default() },
            Err(ScoreError::Features(FeatureError::Filling)) => {
                streak.is_filling = true;
                streak.unscored = None;
            }
            // Once the inputs have been found, this is only an event of another kind.
            Err(ScoreError::Features(FeatureError::NoInput)) if streak.is_filling || streak.scored_at.is_some() => {}
            // The event is outside the shadow's share.
            Err(ScoreError::NoModel) if self.shadow().is_some() => {}
            Err(cause) => {
                let earlier = streak.unscored.map_or(0, |(events, _)| events);
                streak.unscored = Some((earlier + 1, cause));
            }
        }
        drop(streak);
        self.stats.lock().count(active, shadow, above);
    }

    /// Notes that this scorer takes the place of `former`.
    #[must_use]
    pub fn replacing(self, former: Option<&Arc<Self>>) -> Self {
        let was_scoring = |former: &Arc<Self>| former.streak().scored_at.is_some_and(|at| at.elapsed() < RECENT);
        let expects_events =
            former.is_some_and(|former| former.config.device != self.config.device && was_scoring(former));
        Self { expects_events, ..self }
    }

    fn streak(&self) -> Streak {
        *self.streak.lock()
    }

    /// Returns whether an event has been scored. Fails if none has, and the reason is not just that none has arrived.
    pub fn has_scored(&self) -> Result<bool, NotScoringError> {
        let streak = self.streak();
        if self.active().is_none() {
            return Err(self.why_not_loaded());
        }
        if streak.scored_at.is_some() {
            return Ok(true);
        }
        if let Some((events, cause)) = streak.unscored {
            return Err(NotScoringError::Unscored { events, cause });
        }
        if self.expects_events && !streak.is_filling {
            return Err(NotScoringError::NoEvents);
        }
        Ok(false)
    }

    /// Returns why the latest events got no score, if many in a row did not, or why no version runs.
    pub fn problem(&self) -> Option<NotScoringError> {
        let full_at = self.active().and_then(|worker| worker.windows.lock().full_at);
        if full_at.is_some_and(|at| at.elapsed() < MEMORY_SHOWN_FOR) {
            return Some(NotScoringError::Memory);
        }
        let unscored = self.streak().unscored.filter(|(events, _)| *events >= UNSCORED_MAX);
        if self.active().is_none() {
            let why = self.why_not_loaded();
            if matches!(why, NotScoringError::Load(_)) {
                return Some(why);
            }
            // A first version runs as a shadow, without an active one.
            if self.shadow().is_none() {
                return (unscored.is_some() || self.configured_at.elapsed() > UNLOADED_MAX).then_some(why);
            }
        }
        unscored.map(|(events, cause)| NotScoringError::Unscored { events, cause })
    }

    pub fn view(&self) -> Vec<VersionView> {
        let view = |(worker, is_shadow): (Option<Arc<Worker>>, bool)| {
            let worker = worker?;
            let windows = worker.windows.lock();
            let waiting = windows.waiting.iter().take(WAITING_LISTED_MAX);
            Some(VersionView {
                model: self.config.model.clone(),
                version: worker.version,
                is_shadow,
                devices: windows.devices,
                devices_waiting: windows.waiting.len(),
                waiting: waiting.map(|(device, (input, reason))| format!("{device}: {input} {reason}")).collect(),
            })
        };
        [(self.active(), false), (self.shadow(), true)].into_iter().filter_map(view).collect()
    }

    fn why_not_loaded(&self) -> NotScoringError {
        match self.active.last_load.try_lock().as_deref() {
            Ok(Some(LoadResult { failed: Some((_, error)), .. })) => NotScoringError::Load(error.clone()),
            Ok(None) => NotScoringError::NoVersion,
            _ => NotScoringError::Loading,
        }
    }

    /// Returns the statistics of the loaded versions, or `None` if none is loaded.
    pub fn scores(&self) -> Option<ModelScores> {
        let [active, shadow] = [&self.active, &self.shadow].map(|slot| slot.worker().map(|worker| worker.version));
        let runs = *self.stats.lock();
        (active.is_some() || shadow.is_some()).then(|| runs.of(active, shadow))
    }

    /// Loads a new model version if the active or shadow symlink has changed. The previous version keeps scoring during
    /// the load, and stays if the load fails.
    pub async fn poll(&self) {
        self.poll_link(CURRENT, &self.active).await;
        self.poll_link(SHADOW, &self.shadow).await;
    }

    /// Returns whether [`Scorer::poll`] has something to do. Performs blocking I/O.
    pub fn needs_poll(&self) -> bool {
        [(CURRENT, &self.active), (SHADOW, &self.shadow)].into_iter().any(|(link, slot)| {
            let version = version_at(&self.dir.join(link));
            let Ok(last_load) = slot.last_load.try_lock() else { return false };
            version.map_or(last_load.is_some(), |version| self.should_load(version, last_load.as_ref()))
        })
    }

    /// Loads `version` if necessary, checks that it is active, and observes it on incoming events for at most
    /// `observe_for`, or longer if its first scores are late or still in flight.
    ///
    /// The error explains why the version should not be used. The check passes if no events arrive.
    pub async fn check(&self, version: u64, observe_for: Duration) -> Result<(), UnhealthyError> {
        self.check_in(&self.active, version, observe_for).await
    }

    /// Like [`Scorer::check`], but for the shadow version.
    pub async fn check_shadow(&self, version: u64, observe_for: Duration) -> Result<(), UnhealthyError> {
        self.check_in(&self.shadow, version, observe_for).await
    }

    async fn check_in(&self, slot: &Slot, version: u64, observe_for: Duration) -> Result<(), UnhealthyError> {
        self.poll().await;
        let failed = slot.last_load.lock().await.as_ref().and_then(|seen| seen.failed.clone());
        if let Some((_, error)) = failed {
            return Err(UnhealthyError::Load(error));
        }
        let Some(worker) = slot.worker().filter(|worker| worker.version == version) else {
            return Err(UnhealthyError::NotLoaded(version));
        };
        let started = Instant::now();
        let mut stats = worker.stats();
        while stats.events() < CHECKED_EVENTS && started.elapsed() < observe_for {
            tokio::time::sleep(CHECK_INTERVAL).await;
            stats = worker.stats();
        }
        let is_undecided = |stats: WorkerStats| {
            stats.awaits_first_score() || (stats.is_mostly_late() && stats.timeouts < TIMEOUTS_MIN)
        };
        while is_undecided(stats) && started.elapsed() < observe_for * DOUBT_FACTOR {
            tokio::time::sleep(CHECK_INTERVAL).await;
            stats = worker.stats();
        }
        let events = stats.events();
        if stats.failed * 2 > events {
            return Err(UnhealthyError::Failing { failed: stats.failed, events });
        }
        if stats.is_mostly_late() && stats.timeouts >= TIMEOUTS_MIN {
            return Err(UnhealthyError::Slow { late: stats.late, events, latency_max: self.config.latency_max });
        }
        Ok(())
    }

    async fn poll_link(&self, link: &str, slot: &Slot) {
        let mut last_load = slot.last_load.lock().await;
        let Some(version) = self.link_target(link).await else {
            if last_load.take().is_some() {
                tracing::info!(model = self.config.model, link, "unloaded the model because its symlink was removed");
                slot.set(None);
            }
            return;
        };
        // An unverified version is checked again at the next poll.
        if !self.should_load(version, last_load.as_ref()) {
            return;
        }
        match self.load(version).await {
            Ok((worker, warnings)) => {
                tracing::info!(model = self.config.model, version, link, "model loaded");
                slot.set(Some(worker));
                self.streak.lock().unscored.take_if(|(_, cause)| *cause == ScoreError::NoModel);
                for warning in warnings {
                    tracing::warn!(model = self.config.model, version, link, "{warning}");
                }
                *last_load = Some(LoadResult { version, failed: None });
            }
            Err(error) => {
                let before = slot.worker().map(|worker| worker.version);
                tracing::warn!(
                    model = self.config.model,
                    version,
                    link,
                    reason = error.to_string(),
                    still_loaded = before,
                    "cannot load the model version"
                );
                *last_load = Some(LoadResult { version, failed: Some((Instant::now(), Arc::new(error))) });
            }
        }
    }

    async fn link_target(&self, link: &str) -> Option<u64> {
        let path = self.dir.join(link);
        spawn_blocking(move || version_at(&path)).await.ok()?
    }

    fn should_load(&self, version: u64, last_load: Option<&LoadResult>) -> bool {
        last_load.is_none_or(|seen| !seen.settles(version)) && self.is_verified(version)
    }

    fn is_verified(&self, version: u64) -> bool {
        self.context.verifier.get().is_some_and(|verifier| verifier.is_verified(&self.config.model, version))
    }

    /// Returns whether the current active and shadow model versions have either loaded or failed to load.
    pub async fn is_up_to_date(&self) -> bool {
        for (link, slot) in [(CURRENT, &self.active), (SHADOW, &self.shadow)] {
            let seen = slot.last_load.lock().await.as_ref().map(|seen| seen.version);
            if self.link_target(link).await != seen {
                return false;
            }
        }
        true
    }

    /// Starts a worker for a version that passes its self-test. Also returns warnings about what remains untested.
    async fn load(&self, version: u64) -> Result<(Arc<Worker>, Vec<String>), LoadError> {
        let path = self.dir.join(version.to_string()).join(MODEL);
        let ScorerContext { engine_factory: open, verifier, store, generation } = self.context.clone();
        let model = self.config.model.clone();
        let alarm_above = self.alarm_above();
        let (warn, mut warnings) = oneshot::channel();
        let load: Loader = Box::new(move || {
            let bytes = engine::read(&path)?;
            let manifest = verifier.get().ok_or(LoadError::NoVerifier)?.check(&model, version, &bytes)?;
            let inputs = manifest.inputs.ok_or(LoadError::NoInputs)?;
            let mut engine = open(&bytes, &ModelShape::of(&inputs))?;
            let test = manifest.self_test.as_ref();
            if let Some(test) = test {
                self_test::run_on_gateway(test, &inputs, engine.as_mut(), &bytes, open)?;
            }
            let _ = warn.send(self_test::warnings_for_gateway(test, &inputs, engine.as_ref(), &bytes));
            let explainer = Explainer::open(&bytes, &inputs, open)?;
            Ok(LoadedModel { engine, explainer, inputs, alarm_above })
        });
        let refill = Refill::new(store, self.config.device.clone(), generation.load(Ordering::Acquire));
        let worker = Worker::start(version, load, refill, &self.threads).await?;
        Ok((worker, warnings.try_recv().unwrap_or_default()))
    }
}
