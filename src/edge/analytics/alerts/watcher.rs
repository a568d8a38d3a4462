//! The task that gives one evaluator its events and its time, and passes the transitions on.
//!
//! The site hears of a transition at once. The disk follows in the background, so that a slow card delays no siren.
//!
//! Without rules, the watcher only *surveys* the outbox once a day. A first rule then knows the devices and their last
//! values, even if their events have left the disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::retries::Retries;
use super::site::Site;
use super::state::State;
use super::store::{Store, StoreOutcome};
use super::{Context, Shared, Source, Wanted, lock};
use tidegate_common::event::pattern::matches;
use tidegate_common::event::record::{self, TimeOrigin};
use tidegate_common::sys::{machine, random};
use tidegate_config::EPISODES_LANE;
use tidegate_readings::rules::{Arrival, Episode, Evaluator, RuleSet};
use tidegate_readings::series::with_view;
use tidegate_storage::outbox::{Acceptance, FollowedEvent, OutboxFollower, Positions};

/// Longest time between two saves while events arrive or a rule waits. A crash repeats the work of this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);
/// A save is due sooner once this many times the file's size has been read, so that saving costs 1% of the writes.
const READ_PER_SAVED_BYTE: usize = 100;
const READ_BYTES_MIN: usize = 4 << 20;
/// Time after an append at which the file stops listing its transitions. A crash before then repeats them.
const SAVE_AFTER_APPEND: Duration = Duration::from_secs(2);
/// Pause between two saves for transitions, and the size of a file that adds a millisecond to it.
const STORE_PAUSE_MIN: Duration = Duration::from_millis(200);
const FILE_BYTES_PER_PAUSE_MS: usize = 100;
/// Time after which a failed write or append is tried again.
const STORE_RETRY: Duration = Duration::from_secs(5);
/// Time after which a heartbeat carries the transitions that still wait for the disk.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Time after which a failed read is tried again.
const READ_RETRY: Duration = Duration::from_millis(100);
/// Time for which the watcher may keep a thread of the runtime from ingest.
const WORK_SLICE: Duration = Duration::from_millis(2);
/// Delay between an event's arrival and its judgment from which that is a problem, in milliseconds.
const LAG_MS_MAX: i64 = 60_000;
/// Maximum number of transitions that wait for the lane. Beyond it, the oldest are dropped.
const UNSENT_MAX: usize = 10_000;
/// Number of ended episodes that stay retained.
const ENDED_MAX: usize = 100;
/// Time from the start to the first survey, and between two surveys. The outbox keeps events for a week by default.
const FIRST_SURVEY_AFTER: Duration = Duration::from_secs(3600);
const SURVEY_INTERVAL: Duration = Duration::from_secs(86_400);
/// A survey reads about this much of each lane at most, the newest events. It limits the wait of a first rule too.
const SURVEY_BYTES_MAX: u64 = 64 << 20;

pub struct Inputs {
    pub wanted: watch::Receiver<Option<Wanted>>,
    pub removals: mpsc::Receiver<String>,
    /// The names of the Modbus devices.
    pub polled: watch::Receiver<BTreeSet<String>>,
    /// Changes when the devices that may connect do.
    pub listed: watch::Receiver<()>,
    pub started: watch::Sender<bool>,
    pub stopping: CancellationToken,
}

pub struct Watcher {
    shared: Arc<Mutex<Shared>>,
    context: Context,
    site: Site,
    store: Store,
    /// `None` while there are no rules.
    follower: Option<OutboxFollower>,
    retries: Retries,
    /// When the next survey is due, if there are no rules then.
    survey_at: Instant,
    /// The running time at which this process started, until the events from before then have been read.
    started_ms: Option<i64>,
    /// Whether the switches may no longer match the open episodes.
    are_switches_stale: bool,
    schedule: Schedule,
    /// The number of transitions that have left `State::unsent` since the start.
    retired_transitions: usize,
    /// When the machine has booted, if a trusted clock has told it. The times in the state are then corrected.
    true_boot_ms: Option<i64>,
}

/// When the state is saved, and the transitions are appended.
struct Schedule {
    save_at: Option<Instant>,
    /// The end of the pause after the last job.
    idle_until: Instant,
    file_bytes: usize,
    read_bytes: usize,
    /// When to point the cloud to the latest transitions, unless they are appended by then.
    report_at: Option<Instant>,
}

/// A write of the file and an append, in the background.
struct StoreJob {
    outcome: BoxFuture<'static, StoreOutcome>,
    positions: Positions,
    /// [`Watcher::retired_transitions`] at the job's start.
    first_transition: usize,
}

/// The result of looking for new events.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    CaughtUp,
    Behind,
    Failed,
}

impl Watcher {
    /// Loads the state, and restores the retained messages. Blocks on disk I/O.
    pub fn open(source: Source, data_dir: &Path, context: Context) -> Self {
        let store = Store::new(source, data_dir, context.clone());
        let outbox = &context.parts.outbox;
        let mut state = State { is_local: source == Source::Local, ..store.load().unwrap_or_default() };
        state.timeline.resume(machine::boot_id().unwrap_or_default());
        if state.incarnation != outbox.incarnation() {
            outbox.incarnation().clone_into(&mut state.incarnation);
            state.positions.clear();
            // The surveyed devices may be those of the machine whose disk was copied.
            if state.evaluator.rules().is_empty() {
                state.evaluator = Evaluator::default();
            }
        }
        context.tables.send_modify(|tables| tables.set(source, &state.tables));
        let mut site = Site::new(source, context.parts.publisher.clone());
        for episode in state.ended.iter().cloned().chain(state.open_episodes()) {
            site.restore(&episode);
        }
        let has_rules = !state.evaluator.rules().is_empty();
        let follower =
            has_rules.then(|| OutboxFollower::new(outbox, EPISODES_LANE, state.positions.clone()).with_unstored());
        let schedule =
            Schedule { save_at: None, idle_until: Instant::now(), file_bytes: 0, read_bytes: 0, report_at: None };
        Self {
            shared: Arc::new(Mutex::new(Shared { state, ..Shared::default() })),
            started_ms: Some(context.parts.clock.running_ms()),
            context,
            site,
            store,
            follower,
            retries: Retries::default(),
            survey_at: Instant::now() + FIRST_SURVEY_AFTER,
            are_switches_stale: true,
            schedule,
            retired_transitions: 0,
            true_boot_ms: None,
        }
    }

    pub fn shared(&self) -> Arc<Mutex<Shared>> {
        self.shared.clone()
    }

    /// Runs until the gateway stops, and then saves the state.
    pub async fn run(mut self, mut inputs: Inputs) {
        self.catch_up(&mut inputs).await;
        let mut job = None;
        while !inputs.stopping.is_cancelled() {
            let progress = self.judge_new_events().await;
            self.update_switches();
            if self.schedule.report_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.context.status_changed.notify_one();
            }
            if job.is_none() && self.next_store_at().is_some_and(|at| at <= Instant::now()) {
                job = Some(self.begin_store());
            }
            if job.is_none() && !*inputs.started.borrow() {
                inputs.started.send_replace(true);
            }
            self.wait(progress, &mut job, &mut inputs).await;
        }
        if let Some(job) = job {
            self.complete(job).await;
        }
        if self.follower.is_some() || self.next_store_at().is_some() {
            self.judge_new_events().await;
            self.schedule.save_by(Instant::now());
            self.store.end_patches();
            let job = self.begin_store();
            self.complete(job).await;
        }
    }

    /// Judges the events from before the start by the rules of their time, and then applies today's.
    async fn catch_up(&mut self, inputs: &mut Inputs) {
        while self.started_ms.is_some() && !inputs.stopping.is_cancelled() {
            if self.judge_new_events().await == Progress::Failed {
                sleep(READ_RETRY).await;
            }
        }
        let wanted = inputs.wanted.borrow_and_update().clone();
        self.apply(wanted, &inputs.stopping).await;
        self.follow_known_devices(&inputs.polled.borrow());
    }

    /// Waits until there may be work, and handles a new input.
    async fn wait(&mut self, progress: Progress, job: &mut Option<StoreJob>, inputs: &mut Inputs) {
        let store_at = self.next_store_at().filter(|_| job.is_none());
        let rule_at = match progress {
            Progress::CaughtUp => self.next_deadline(),
            Progress::Behind => None,
            Progress::Failed => Some(Instant::now() + READ_RETRY),
        };
        let wake_at = [store_at, rule_at, self.schedule.report_at].into_iter().flatten().min();
        tokio::select! {
            biased;
            () = inputs.stopping.cancelled() => {}
            Some(outcome) = OptionFuture::from(job.as_mut().map(|job| &mut job.outcome)) => {
                if let Some(StoreJob { positions, first_transition, .. }) = job.take() {
                    self.finish_store(outcome, positions, first_transition);
                }
            }
            Ok(()) = inputs.wanted.changed() => {
                let wanted = inputs.wanted.borrow_and_update().clone();
                self.apply(wanted, &inputs.stopping).await;
                self.follow_known_devices(&inputs.polled.borrow());
            }
            Some(pattern) = inputs.removals.recv() => self.forget_matching(pattern),
            Ok(()) = inputs.polled.changed() => self.follow_known_devices(&inputs.polled.borrow()),
            Ok(()) = inputs.listed.changed() => self.follow_known_devices(&inputs.polled.borrow()),
            () = sleep_until(self.survey_at), if self.follower.is_none() => {
                inputs.stopping.run_until_cancelled(self.survey()).await;
            }
            () = yield_now(), if progress == Progress::Behind => {}
            Some(()) = OptionFuture::from(self.follower.as_mut().map(OutboxFollower::changed)) => {}
            Some(()) = OptionFuture::from(wake_at.map(sleep_until)) => {}
        }
    }

    /// Judges the next events. If there are no more, lets the time pass until now.
    async fn judge_new_events(&mut self) -> Progress {
        let Some(follower) = &mut self.follower else {
            self.started_ms = None;
            return Progress::CaughtUp;
        };
        let running_ms = self.context.parts.clock.running_ms();
        let events = match follower.read().await {
            Ok(events) => events,
            Err(error) => {
                tracing::debug!(%error, "the alert rules must wait for the outbox");
                return Progress::Failed;
            }
        };
        let is_caught_up = follower.is_caught_up();
        if follower.take_has_missed_events() {
            self.report_limit("some events left the outbox before the rules had read them; check the disk".to_owned());
        }
        self.follow_clock();
        let mut slice_start = Instant::now();
        for event in &events {
            self.judge(event);
            if slice_start.elapsed() > WORK_SLICE {
                yield_now().await;
                slice_start = Instant::now();
            }
        }
        if is_caught_up {
            self.pass_time(running_ms);
        }
        let has_deadline = lock(&self.shared).state.evaluator.wake_ms().is_some();
        if has_deadline || !events.is_empty() {
            self.schedule.count_read(events.iter().filter(|it| it.is_stored).map(|it| it.record.len()).sum());
        }
        if is_caught_up { Progress::CaughtUp } else { Progress::Behind }
    }

    fn follow_clock(&mut self) {
        let clock = &self.context.parts.clock;
        self.true_boot_ms = clock.trusted_boot_ms();
        if let Some(boot_ms) = self.true_boot_ms
            && lock(&self.shared).state.correct_times(boot_ms, clock.running_ms())
        {
            self.schedule.save_by(Instant::now());
        }
    }

    /// Returns the true time if it is known, and otherwise that of the wall clock.
    fn unix_ms(&self) -> i64 {
        let clock = &self.context.parts.clock;
        self.true_boot_ms.and_then(|_| clock.trusted_ms()).unwrap_or_else(|| clock.unix_ms())
    }

    fn judge(&mut self, event: &FollowedEvent) {
        let Acceptance { running_ms, is_this_boot, unix_ms } = event.acceptance;
        let now_ms = self.context.parts.clock.running_ms();
        if self.retries.is_repeated(event, now_ms) {
            return;
        }
        let running_ms = running_ms.map(|ms| if is_this_boot { ms.min(now_ms) } else { ms });
        if let Some(running_ms) = running_ms.filter(|_| is_this_boot) {
            if self.started_ms.is_some_and(|started_ms| running_ms >= started_ms) {
                self.end_downtime();
            }
            if self.started_ms.is_none() && now_ms - running_ms > LAG_MS_MAX {
                self.report_limit("the rules are over a minute behind the events; send fewer readings".to_owned());
            }
        }
        let mut shared = lock(&self.shared);
        let State { evaluator, timeline, .. } = &mut shared.state;
        let elapsed_ms = match running_ms {
            Some(running_ms) if is_this_boot => timeline.in_this_boot(running_ms, evaluator.now_ms()),
            Some(running_ms) => timeline.in_former_boot(running_ms),
            None => evaluator.now_ms(),
        };
        let unix_ms = match event.acceptance.running_ms {
            Some(running_ms) if is_this_boot => timeline.date(unix_ms, running_ms, self.true_boot_ms),
            _ => unix_ms,
        };
        observe(evaluator, event, elapsed_ms, unix_ms);
        drop(shared);
        self.pass_on_transitions();
    }

    fn pass_time(&mut self, running_ms: i64) {
        self.end_downtime();
        let mut shared = lock(&self.shared);
        let State { evaluator, timeline, .. } = &mut shared.state;
        evaluator.advance(timeline.in_this_boot(running_ms, evaluator.now_ms()));
        drop(shared);
        self.pass_on_transitions();
    }

    /// Counts the time from the last sign of life of the previous process until this start as downtime, once.
    fn end_downtime(&mut self) {
        let Some(started_ms) = self.started_ms.take() else { return };
        let mut shared = lock(&self.shared);
        let State { evaluator, timeline, .. } = &mut shared.state;
        evaluator.skip_downtime(timeline.in_this_boot(started_ms, evaluator.now_ms()));
        self.schedule.save_by(Instant::now());
    }

    /// Returns when a rule's time runs out next.
    fn next_deadline(&self) -> Option<Instant> {
        self.follower.as_ref()?;
        let mut shared = lock(&self.shared);
        let State { evaluator, timeline, .. } = &mut shared.state;
        let now_ms = timeline.in_this_boot(self.context.parts.clock.running_ms(), evaluator.now_ms());
        let wake_ms = evaluator.wake_ms().into_iter().chain(evaluator.review_ms()).min()?;
        let left_ms = u64::try_from(wake_ms - now_ms).unwrap_or(0);
        Some(Instant::now() + Duration::from_millis(left_ms))
    }

    async fn apply(&mut self, wanted: Option<Wanted>, stopping: &CancellationToken) {
        let Some(Wanted { rules, stamp, switches }) = wanted else { return };
        if self.follower.is_none() && !rules.is_empty() {
            let Some(follower) = stopping.run_until_cancelled(self.survey()).await else { return };
            self.follower = Some(follower.with_unstored());
            lock(&self.shared).state.evaluator.restart_silences();
        }
        let mut shared = lock(&self.shared);
        let state = &mut shared.state;
        if state.tables != rules.tables {
            state.tables.clone_from(&rules.tables);
            let source = if state.is_local { Source::Local } else { Source::Fleet };
            self.context.tables.send_modify(|tables| tables.set(source, &rules.tables));
            self.schedule.save_by(Instant::now());
        }
        let rules = if rules.is_empty() { RuleSet::default() } else { rules };
        if *state.evaluator.rules() != rules || state.stamp != stamp || state.switches != switches {
            self.schedule.save_by(Instant::now());
        }
        if *state.evaluator.rules() != rules {
            tracing::info!(rules = rules.rules.len(), is_local = state.is_local, "applying changed alert rules");
            state.evaluator.set_rules(rules, random::bits(), self.unix_ms());
        }
        self.site.release_switches(&state.switches, &switches);
        state.switches = switches;
        state.stamp = stamp;
        self.are_switches_stale = true;
        if !state.is_local {
            self.context.status_changed.notify_one();
        }
        drop(shared);
        self.pass_on_transitions();

        let mut shared = lock(&self.shared);
        if shared.state.evaluator.rules().is_empty()
            && let Some(follower) = self.follower.take()
        {
            shared.state.positions.clone_from(follower.positions());
        }
    }

    /// Reads the stored events that the evaluator has not seen, while it has no rules. Returns a follower for the
    /// later ones. Cancel-safe: the next survey continues.
    async fn survey(&mut self) -> OutboxFollower {
        let outbox = self.context.parts.outbox.clone();
        let known = lock(&self.shared).state.positions.clone();
        let positions = OutboxFollower::recent_positions(&outbox, &known, SURVEY_BYTES_MAX);
        let mut follower = OutboxFollower::new(&outbox, EPISODES_LANE, positions);
        let running_ms = self.context.parts.clock.running_ms();
        while let Ok(events) = follower.read().await {
            self.remember(&events, follower.positions(), running_ms);
            // Under load, the follower might never catch up.
            let is_new = |event: &FollowedEvent| {
                event.acceptance.is_this_boot && event.acceptance.running_ms >= Some(running_ms)
            };
            if events.last().is_none_or(is_new) {
                break;
            }
            yield_now().await;
        }
        follower.take_has_missed_events();
        follower.release(follower.positions().clone());
        self.survey_at = Instant::now() + SURVEY_INTERVAL;
        let mut shared = lock(&self.shared);
        let State { evaluator, timeline, removed_devices, .. } = &mut shared.state;
        evaluator.advance(timeline.in_this_boot(running_ms, evaluator.now_ms()));
        for device in removed_devices.drain(..) {
            evaluator.forget_device(&device, 0);
            self.schedule.save_by(Instant::now());
        }
        follower
    }

    /// Takes the last values from `events`, which end at `positions`. Those of earlier boots count from this one.
    fn remember(&mut self, events: &[FollowedEvent], positions: &Positions, survey_running_ms: i64) {
        let state = &mut lock(&self.shared).state;
        for event in events {
            let Acceptance { running_ms, is_this_boot, unix_ms } = event.acceptance;
            let running_ms = running_ms.filter(|_| is_this_boot).unwrap_or(0).min(survey_running_ms);
            let elapsed_ms = state.timeline.in_this_boot(running_ms, state.evaluator.now_ms());
            observe(&mut state.evaluator, event, elapsed_ms, unix_ms);
        }
        state.positions.clone_from(positions);
        if !events.is_empty() {
            self.schedule.save_by(Instant::now());
        }
    }

    /// Forgets the devices that were listed or polled, and no longer are.
    fn follow_known_devices(&mut self, polled: &BTreeSet<String>) {
        let Some(mut known) = self.context.parts.authenticator.listed_devices() else { return };
        known.extend(polled.iter().cloned());
        let former = std::mem::replace(&mut lock(&self.shared).state.known_devices, known.clone());
        if former == known {
            return;
        }
        if self.follower.is_none() && former.is_subset(&known) {
            self.schedule.save_by(Instant::now() + SURVEY_INTERVAL);
        } else {
            self.forget_devices(former.difference(&known));
        }
    }

    fn forget_matching(&mut self, pattern: String) {
        let mut devices: Vec<String> =
            lock(&self.shared).state.evaluator.device_names().filter(|name| matches(&pattern, name)).cloned().collect();
        // Events of the device may still wait in the outbox.
        if devices.is_empty() {
            devices.push(pattern);
        }
        self.forget_devices(&devices);
    }

    fn forget_devices<'d>(&mut self, devices: impl IntoIterator<Item = &'d String>) {
        let unix_ms = self.unix_ms();
        for device in devices {
            let state = &mut lock(&self.shared).state;
            state.evaluator.forget_device(device, unix_ms);
            if self.follower.is_none() {
                state.removed_devices.push_back(device.clone());
                self.survey_at = Instant::now();
            }
        }
        self.schedule.save_by(Instant::now());
        self.pass_on_transitions();
    }

    /// Shows the evaluator's new transitions on the site, and queues them for the lane.
    fn pass_on_transitions(&mut self) {
        let mut shared = lock(&self.shared);
        let mut limit = shared.state.evaluator.take_limit().map(|(_, text)| text);
        let state = &mut shared.state;
        let warnings = state.evaluator.take_warnings();
        if warnings.iter().any(Episode::is_open) {
            // The server holds a warning back if it knows by then that a hub or a bridge is down.
            self.context.status_changed.notify_one();
        }
        for episode in warnings.into_iter().chain(state.evaluator.take_transitions()) {
            let episode = state.marked(episode);
            self.site.announce(&episode);
            if !episode.is_open() {
                state.ended.push_back(episode.clone());
            }
            if state.ended.len() > ENDED_MAX
                && let Some(oldest) = state.ended.pop_front()
            {
                self.site.withdraw(&oldest);
            }
            state.unsent.push_back(episode);
            if state.unsent.len() > UNSENT_MAX {
                state.unsent.pop_front();
                self.retired_transitions += 1;
                limit = Some(format!("over {UNSENT_MAX} transitions wait, so the oldest are lost; check the disk"));
            }
            self.are_switches_stale = true;
            self.schedule.report_at.get_or_insert_with(|| Instant::now() + REPORT_AFTER);
            self.schedule.save_by(Instant::now());
        }
        drop(shared);
        if let Some(limit) = limit {
            self.report_limit(limit);
        }
    }

    fn update_switches(&mut self) {
        if std::mem::take(&mut self.are_switches_stale) {
            let state = &lock(&self.shared).state;
            let firing_rules = state.evaluator.open_episodes().map(|episode| episode.rule.as_str()).collect();
            self.site.switch(&state.switches, &firing_rules);
        }
    }

    fn report_limit(&self, limit: String) {
        let mut shared = lock(&self.shared);
        if shared.limit.as_ref().is_none_or(|(_, at)| at.elapsed() > super::LIMIT_SHOWN_FOR) {
            tracing::warn!(limit, "alerts have reached a limit");
        }
        shared.limit = Some((limit, Instant::now().into_std()));
    }

    fn next_store_at(&self) -> Option<Instant> {
        if lock(&self.shared).state.unsent.is_empty() {
            self.schedule.save_at.map(|at| at.max(self.schedule.idle_until))
        } else {
            Some(self.schedule.idle_until)
        }
    }

    fn begin_store(&mut self) -> StoreJob {
        let state = &mut lock(&self.shared).state;
        if let Some(follower) = &self.follower {
            state.positions.clone_from(follower.positions());
        }
        let mut json = None;
        if self.schedule.save_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.schedule.read_bytes = 0;
            // Serializing strings and numbers cannot fail.
            json = Some(serde_json::to_vec(state).unwrap_or_default());
        }
        let true_ms = self.true_boot_ms.map(|_| self.unix_ms());
        StoreJob {
            outcome: self.store.clone().store(json, state.unsent.iter().cloned().collect(), true_ms).boxed(),
            positions: state.positions.clone(),
            first_transition: self.retired_transitions,
        }
    }

    async fn complete(&mut self, job: StoreJob) {
        let StoreJob { outcome, positions, first_transition } = job;
        self.finish_store(outcome.await, positions, first_transition);
    }

    fn finish_store(&mut self, outcome: StoreOutcome, positions: Positions, first_transition: usize) {
        let StoreOutcome { file, appended, lane_error } = outcome;
        let now = Instant::now();
        let mut shared = lock(&self.shared);
        match file {
            Some(Ok(bytes)) => {
                shared.file_error = None;
                self.schedule.file_bytes = bytes;
                if let Some(follower) = &self.follower {
                    follower.release(positions);
                }
            }
            Some(Err(error)) => {
                if shared.file_error.replace(error.to_string()).is_none() {
                    tracing::warn!(%error, "cannot save the state of alerts; they are still raised");
                }
                self.schedule.save_by(now + STORE_RETRY);
            }
            None => {}
        }
        let done = (first_transition + appended).saturating_sub(self.retired_transitions);
        shared.state.unsent.drain(..done);
        self.retired_transitions += done;
        if appended > 0 {
            self.schedule.save_by(now + SAVE_AFTER_APPEND);
        }

        let pause_ms = self.schedule.file_bytes / FILE_BYTES_PER_PAUSE_MS;
        self.schedule.idle_until = now + STORE_PAUSE_MIN + Duration::from_millis(pause_ms as u64);
        let Some(error) = lane_error else {
            shared.lane_error = None;
            self.schedule.report_at = (!shared.state.unsent.is_empty()).then(|| now + REPORT_AFTER);
            return;
        };
        if shared.lane_error.replace(error.to_string()).is_none() {
            tracing::warn!(%error, "cannot store the episodes of alerts; retrying");
        }
        self.schedule.idle_until = now + STORE_RETRY;
        if self.schedule.report_at.take().is_some() {
            self.context.status_changed.notify_one();
        }
    }
}

impl Schedule {
    fn save_by(&mut self, deadline: Instant) {
        self.save_at = Some(self.save_at.map_or(deadline, |at| at.min(deadline)));
    }

    fn count_read(&mut self, bytes: usize) {
        self.read_bytes += bytes;
        let is_much = self.read_bytes > READ_BYTES_MIN.max(READ_PER_SAVED_BYTE * self.file_bytes);
        self.save_by(Instant::now() + if is_much { Duration::ZERO } else { SAVE_INTERVAL });
    }
}

/// Gives `evaluator` the event as the cloud will read it. An import or a former dead letter is old, and is left out.
fn observe(evaluator: &mut Evaluator, followed: &FollowedEvent, elapsed_ms: i64, unix_ms: i64) {
    let Ok((event, _)) = record::decode(&followed.record) else { return };
    let has_sender_time = match record::peek_time(&followed.record) {
        Some((_, TimeOrigin::Sender)) => true,
        Some((_, TimeOrigin::Gateway)) => false,
        Some((_, TimeOrigin::Settled)) | None => return,
    };
    let number = if followed.is_stored {
        // The upper half tells the lanes apart. The sum keeps the numbers of a lane similar, so that they compress well.
        (u64::from(crc32fast::hash(followed.lane.as_bytes())) << 32).wrapping_add(followed.seq)
    } else {
        random::bits()
    };
    with_view(&event, |view| evaluator.observe(view, Arrival { event: number, elapsed_ms, unix_ms, has_sender_time }));
}
