//! Runs one loaded model version on a dedicated thread with its own queue, so that a stuck model blocks nothing else.
//!
//! A version switch starts a new worker, which replaces the old one when it is ready. The old worker finishes its queue
//! and exits, so every submitted event is handled by one of the two.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::circuit_breaker::{BreakerTicket, CircuitBreaker};
use super::engine::{self, Engine, catch_panic};
use super::error::LoadError;
use super::failure::ScoreError;
use super::features::{Features, SharedStatus};
use super::refill::{JobPlace, Refill};
use super::unusual::Explainer;
use tidegate_common::event::record;
use tidegate_common::sys::tasks::thread;
use tidegate_fleet::inputs::ModelInputs;
use tidegate_readings::rules::UnusualSeries;
use tidegate_storage::outbox::Seq;

/// Maximum number of queued jobs per worker.
///
/// This is one second of work for a model that takes 1 ms. The memory of queued events is limited separately.
const QUEUE_MAX: usize = 1024;

/// Maximum number of threads per model.
///
/// Two run the active and shadow versions, and two load their replacements. Two more allow for hung threads.
const WORKERS_MAX: usize = 6;

/// Time limit for loading a model, running its self-test and filling its windows.
const LOAD_TIMEOUT: Duration = Duration::from_secs(90);

/// Events in one run of a model. More gain little speed, and delay the first of them.
const BATCH_MAX: usize = 64;

/// Closure that creates the engine. It runs on the worker's thread.
pub type Loader = Box<dyn FnOnce() -> Result<LoadedModel, LoadError> + Send>;

pub struct LoadedModel {
    pub engine: Box<dyn Engine>,
    pub explainer: Explainer,
    pub inputs: ModelInputs,
    pub alarm_above: Option<f32>,
}

/// The series that have caused the alarms of a job, by the position of their event's outcome.
pub type Explanations = BTreeMap<usize, Vec<UnusualSeries>>;

/// The score of one event, or the reason why there is none.
pub type Outcome = Result<f32, ScoreError>;

/// Handle to the thread that runs one model version. The thread exits when the last handle is dropped.
pub struct Worker {
    pub version: u64,
    pub inputs: ModelInputs,
    pub windows: SharedStatus,
    queue: SyncSender<ScoreJob>,
    breaker: Mutex<CircuitBreaker>,
    stats: Mutex<WorkerStats>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct WorkerStats {
    pub scored: u64,
    /// Events for which the model failed, or returned NaN or infinity.
    pub failed: u64,
    /// Events that were not scored before their deadline.
    pub late: u64,
    /// Missed deadlines. Jobs that have waited at the same time count once, because one stall makes them all late.
    pub timeouts: u64,
    last_timeout: Option<Instant>,
    /// Jobs whose outcomes are not counted yet.
    jobs_in_flight: u64,
}

impl WorkerStats {
    pub fn events(self) -> u64 {
        self.scored + self.failed + self.late
    }

    pub fn is_mostly_late(self) -> bool {
        self.late * 2 > self.events()
    }

    /// Returns whether the model has got events, but has neither scored one nor missed a deadline so far.
    pub fn awaits_first_score(self) -> bool {
        self.events() == 0 && self.jobs_in_flight > 0
    }

    fn count_timeout(&mut self, submitted: Instant, deadline: Instant) {
        if self.last_timeout.is_none_or(|last| submitted >= last) {
            self.timeouts += 1;
            self.last_timeout = Some(deadline);
        }
    }
}

#[derive(Clone)]
pub struct JobEvent {
    pub seq: Seq,
    pub record: Bytes,
    /// If not, it only enters the windows.
    pub needs_score: bool,
}

/// The state of a worker's thread.
struct Runner {
    model: LoadedModel,
    features: Features,
    refill: Refill,
}

/// The rows for one run of a model.
#[derive(Default)]
struct Batch<'j> {
    rows: Vec<f32>,
    /// The [`Features::values`] of each row.
    values: Vec<Option<f64>>,
    slots: Vec<RowSlot<'j>>,
}

/// Guard that keeps a worker thread counted against [`WORKERS_MAX`] until it is dropped.
struct ThreadCountGuard(Arc<AtomicUsize>);

/// The events of one commit, queued for scoring.
struct ScoreJob {
    events: Vec<JobEvent>,
    place: Option<JobPlace>,
    deadline: Instant,
    outcomes: Arc<Mutex<Vec<Option<Outcome>>>>,
    explanations: Arc<Mutex<Explanations>>,
    done: oneshot::Sender<()>,
}

/// Handle for awaiting the scores of a queued job.
pub struct PendingScores {
    worker: Arc<Worker>,
    ticket: BreakerTicket,
    count: usize,
    submitted: Instant,
    deadline: Instant,
    outcomes: Arc<Mutex<Vec<Option<Outcome>>>>,
    /// They follow the outcomes, so a slow explanation costs no alarm.
    pub explanations: Arc<Mutex<Explanations>>,
    done: oneshot::Receiver<()>,
}

impl Worker {
    /// Spawns a thread that loads the model, warms it up and fills its windows. `threads` counts those of the model. If
    /// the future is dropped, the thread exits once loading ends.
    pub async fn start(
        version: u64,
        load: Loader,
        refill: Refill,
        threads: &Arc<AtomicUsize>,
    ) -> Result<Arc<Self>, LoadError> {
        let alive = ThreadCountGuard::new(threads).ok_or(LoadError::StuckThreads)?;
        let (queue, jobs) = sync_channel(QUEUE_MAX);
        let (ready, is_ready) = oneshot::channel();
        let windows = SharedStatus::default();
        let status = windows.clone();
        let run = move || {
            let _alive = alive;
            match catch_panic(|| Runner::new(load, refill, status)) {
                Ok(runner) => {
                    if ready.send(Ok(runner.model.inputs.clone())).is_ok() {
                        runner.serve(&jobs);
                    }
                }
                Err(error) => {
                    // The caller may have stopped waiting.
                    let _ = ready.send(Err(error));
                }
            }
        };
        thread("inference", run).map_err(LoadError::NoThread)?;
        let inputs = match tokio::time::timeout(LOAD_TIMEOUT, is_ready).await {
            Ok(Ok(loaded)) => loaded?,
            Ok(Err(_)) => return Err(LoadError::ThreadExited),
            Err(_) => return Err(LoadError::Timeout(LOAD_TIMEOUT)),
        };
        Ok(Arc::new(Self { version, inputs, windows, queue, breaker: Mutex::default(), stats: Mutex::default() }))
    }

    /// Queues events for scoring. Those that are not scored by `deadline` count as late.
    pub fn submit(
        self: &Arc<Self>,
        events: Vec<JobEvent>,
        place: Option<JobPlace>,
        now: Instant,
        deadline: Instant,
    ) -> Result<PendingScores, ScoreError> {
        let ticket = self.breaker().try_acquire(now).ok_or(ScoreError::CircuitOpen)?;
        let count = events.iter().filter(|event| event.needs_score).count();
        let outcomes = Arc::new(Mutex::new(vec![None; count]));
        let (done, is_done) = oneshot::channel();
        let explanations = Arc::<Mutex<Explanations>>::default();
        let job =
            ScoreJob { events, place, deadline, outcomes: outcomes.clone(), explanations: explanations.clone(), done };
        match self.queue.try_send(job) {
            Ok(()) => {
                self.stats.lock().jobs_in_flight += 1;
                Ok(PendingScores {
                    worker: self.clone(),
                    ticket,
                    count,
                    submitted: now,
                    deadline,
                    outcomes,
                    explanations,
                    done: is_done,
                })
            }
            // The model is stuck or cannot keep up, so count this as a late result.
            Err(TrySendError::Full(_)) => {
                self.breaker().record(ticket, false, now);
                self.stats.lock().count_timeout(now, deadline);
                Err(ScoreError::Busy)
            }
            Err(TrySendError::Disconnected(_)) => Err(ScoreError::Model),
        }
    }

    pub fn stats(&self) -> WorkerStats {
        *self.stats.lock()
    }

    fn count(&self, outcomes: &[Outcome]) {
        let mut tally = self.stats.lock();
        tally.jobs_in_flight -= 1;
        for outcome in outcomes {
            match outcome {
                Ok(_) => tally.scored += 1,
                Err(ScoreError::Model | ScoreError::NotFinite) => tally.failed += 1,
                Err(ScoreError::Late) => tally.late += 1,
                // The remaining failures are caused by the event, not the model.
                Err(_) => {}
            }
        }
    }

    fn breaker(&self) -> parking_lot::MutexGuard<'_, CircuitBreaker> {
        self.breaker.lock()
    }
}

impl PendingScores {
    /// Waits for the scores until the job's deadline, and returns one outcome per event.
    ///
    /// The flag is `true` if missing the deadline opened the circuit breaker.
    pub async fn outcomes(self) -> (Vec<Outcome>, bool) {
        // However the wait ends, the outcomes stored so far are the result.
        let _ = tokio::time::timeout_at(self.deadline.into(), self.done).await;
        let mut outcomes = std::mem::take(&mut *self.outcomes.lock());
        outcomes.resize(self.count, None);
        let late = outcomes.iter().any(Option::is_none);
        let circuit_opened = self.worker.breaker().record(self.ticket, !late, Instant::now());
        let outcomes: Vec<Outcome> =
            outcomes.into_iter().map(|outcome| outcome.unwrap_or(Err(ScoreError::Late))).collect();
        if outcomes.contains(&Err(ScoreError::Late)) {
            self.worker.stats.lock().count_timeout(self.submitted, self.deadline);
        }
        self.worker.count(&outcomes);
        (outcomes, circuit_opened)
    }
}

impl ThreadCountGuard {
    fn new(count: &Arc<AtomicUsize>) -> Option<Self> {
        let counted = Self(count.clone());
        (count.fetch_add(1, Ordering::AcqRel) < WORKERS_MAX).then_some(counted)
    }
}

impl Drop for ThreadCountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Runner {
    fn new(load: Loader, mut refill: Refill, status: SharedStatus) -> Result<Self, LoadError> {
        let mut model = load()?;
        engine::warm_up(model.engine.as_mut(), model.inputs.columns.len())?;
        let mut features = Features::new(model.inputs.clone(), status);
        refill.fill(&mut features);
        Ok(Self { model, features, refill })
    }

    fn serve(mut self, jobs: &Receiver<ScoreJob>) {
        while let Ok(job) = jobs.recv() {
            self.score(&job);
            // Sending fails if the caller timed out and has already taken the partial results.
            let _ = job.done.send(());
        }
    }

    /// After the job's deadline, its events still enter the windows.
    fn score(&mut self, job: &ScoreJob) {
        if let Some(place) = &job.place {
            self.refill.prepare(place, &mut self.features);
        }
        let mut batch = Batch::default();
        let mut indexes = 0..;
        for event in &job.events {
            let index = event.needs_score.then(|| indexes.next()).flatten();
            let is_new = job.place.as_ref().is_none_or(|place| self.refill.advance(&place.lane, event.seq));
            let Some((decoded, _)) = record::decode(&event.record).ok().filter(|_| is_new) else { continue };
            let added = self.features.add(&decoded);
            let Some(index) = index.filter(|_| Instant::now() < job.deadline) else { continue };
            let slot = RowSlot { job, index };
            match added.and_then(|()| self.features.append_row(&mut batch.rows)) {
                Ok(()) => {
                    batch.values.extend_from_slice(self.features.values());
                    batch.slots.push(slot);
                }
                Err(error) => slot.set(Err(ScoreError::Features(error))),
            }
            if batch.slots.len() == BATCH_MAX {
                self.score_batch(&std::mem::take(&mut batch), job);
            }
        }
        self.score_batch(&batch, job);
    }

    fn score_batch(&mut self, Batch { rows, values, slots }: &Batch<'_>, job: &ScoreJob) {
        run(self.model.engine.as_mut(), rows, slots, self.features.columns());
        let Some(above) = self.model.alarm_above else { return };
        if slots.iter().any(|slot| slot.is_above(above)) {
            let explained = self.model.explainer.explain(rows, values, slots.len());
            job.explanations.lock().extend(slots.iter().map(|slot| slot.index).zip(explained));
        }
    }
}

struct RowSlot<'j> {
    job: &'j ScoreJob,
    index: usize,
}

impl RowSlot<'_> {
    fn is_above(&self, above: f32) -> bool {
        matches!(self.job.outcomes.lock().get(self.index), Some(Some(Ok(score))) if *score > above)
    }

    fn set(&self, outcome: Outcome) {
        let mut outcomes = self.job.outcomes.lock();
        if let Some(slot) = outcomes.get_mut(self.index) {
            *slot = Some(outcome);
        }
    }
}

fn run(engine: &mut dyn Engine, rows: &[f32], slots: &[RowSlot<'_>], columns: usize) {
    if slots.is_empty() {
        return;
    }
    match catch_panic(|| engine::run(engine, rows, slots.len())) {
        Ok(scores) => {
            for (slot, score) in slots.iter().zip(scores) {
                slot.set(if score.is_finite() { Ok(score) } else { Err(ScoreError::NotFinite) });
            }
        }
        Err(reason) if slots.len() == 1 => {
            tracing::debug!(reason = reason.to_string(), "the model failed on an event");
            slots.iter().for_each(|slot| slot.set(Err(ScoreError::Model)));
        }
        // One bad row may have failed the whole batch, so retry the rows individually.
        Err(_) => {
            for (slot, row) in slots.iter().zip(rows.chunks(columns)) {
                if Instant::now() < slot.job.deadline {
                    run(engine, row, std::slice::from_ref(slot), columns);
                }
            }
        }
    }
}
