//! Turns the gateways' episodes and the cloud's own checks into alerts, and delivers them at least once.
//! docs/reference/alerts.md describes the behavior.
//!
//! ```text
//! lane `episodes` ───► intake ────┬─► engine ─► sender ─► message ─► receiver, email
//! reports, problems ─► conditions ┘      └────► alerts.json
//! ```
//! The state lives in memory, and the file is only a copy. A full disk can therefore still be reported.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

pub use self::audience::{Audience, console_url};
pub use self::conditions::{Conditions, ProblemList};
use self::conditions::{IntakeState, Situation};
pub use self::destination::Outcome;
use self::destination::{Outcomes, destinations_of, error_of, receiver_name};
pub use self::engine::GatewayAlerts;
use self::engine::{Check, Courses, Engine, Gateways, Now, SavedState, TooManySilencesError};
pub use self::episode_list::{EpisodeIds, EpisodeQuery};
use self::intake::{Intake, IntakeError};
pub use self::marks::mark_episodes;
use self::receiver::CONNECTIONS_MAX;
pub use self::receiver::{SampleResults, send_samples};
use self::sender::Sender;
use tidegate_api::alerts::{AckRequest, AckResult, AlertsView, Key, OpenAlert, ReceiverView, Silence};
use tidegate_api::rules::UnjudgedCounts;
use tidegate_cloud_migrations as migrations;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::clock_steps::ClockSteps;
use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::text::escape;
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_common::sys::{files, quarantine};
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_control::{Control, DescriptionsTopic};
use tidegate_fleet::problem::ProblemCode;
use tidegate_history::History;
use tidegate_history::course::Course;
use tidegate_readings::rules::Severity;
use tidegate_readings::series::{SET_CLOCK_MS_MIN, SeriesKey};

mod audience;
mod conditions;
mod destination;
mod email;
mod engine;
mod episode_list;
mod intake;
mod marks;
mod message;
mod receiver;
mod sender;

const FILE: &str = "alerts.json";
/// Maximum number of alerts that the answer to an acknowledgment lists.
const ACKNOWLEDGED_LISTED_MAX: usize = 20;
const FORMAT: StateFormat = StateFormat::new("alerts", 2, 1 << 30);
/// The file has the receivers' secrets.
const FILE_MODE: u32 = 0o600;
/// Time between two looks for new episodes, for due notifications, and for changes to save.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a check or a save is this many times as long as it took. With a large fleet, each of the two then
/// takes a twentieth of the time.
const PAUSE_PER_WORK: u32 = 19;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The elapsed time is saved this often, so that a crash delays no repeat by more.
const SAVE_INTERVAL_MS: i64 = 600_000;
/// The file grows to megabytes with the past episodes of a large fleet, and each episode changes it. Beyond this budget of
/// about 1.4 GB a day, a change waits for the next save. A crash then repeats the notifications of a few minutes.
const SAVED_BYTES_PER_SECOND: u64 = 16 << 10;
const SAVED_BYTES_BURST: u64 = 256 << 20;
/// A check or an intake that last succeeded before this time hangs.
const STALLED_AFTER: Duration = Duration::from_secs(120);
/// A shorter pause of the whole process delays an alert no more than a failed disk may.
const REPORTED_PAUSE_MS_MIN: i64 = 120_000;
/// The time that a process on a failed disk gives its receivers when it stops.
const LAST_MESSAGES_TIME: Duration = Duration::from_secs(3);
const LISTED_ALERTS_MAX: usize = 500;
/// Maximum number of alerts whose newest values are looked up in history.
const COURSES_MAX: usize = 2000;
/// An episode can begin at the arrival of its first reading, which is a little after that reading's time.
const ARRIVAL_DELAY_MS: i64 = 1000;

#[derive(Debug, thiserror::Error)]
pub enum AlertsError {
    #[error("there is no rule {pattern:?}; use one of {}, or a pattern with * for a gateway's own", rules.join(", "))]
    UnknownRule { pattern: String, rules: Vec<String> },
    #[error(transparent)]
    TooManySilences(#[from] TooManySilencesError),
    #[error("no alert that fires matches the rule {0:?} and the other patterns; run \"tidegate alerts\" to list them")]
    NothingToAcknowledge(String),
}

pub struct Alerts {
    clock: Clock,
    /// The elapsed time minus this machine's running time.
    elapsed_offset_ms: i64,
    /// The directory of the sink from which the episodes are read.
    /// Only the thread that reads the episodes locks this.
    intake: Mutex<Intake>,
    engine: Mutex<Engine>,
    /// Locked after `engine`.
    new_silences: Mutex<NewSilences>,
    /// Locked after `engine`.
    health: Mutex<Health>,
    /// Locked during a whole save, so that an older state cannot replace a newer one.
    file: Mutex<StateFile>,
}

/// The silences that this process has added. Their ends are on its clock, so they move when that is set.
struct NewSilences {
    ids: BTreeSet<String>,
    clock_steps: ClockSteps,
}

/// Tells whether alerts can be raised and sent.
#[derive(Default)]
struct Health {
    has_failed_sink: bool,
    intake: IntakeState,
    /// The time of the last check, if it had the rules and the reports, and episodes were being stored.
    checked_at: Option<Instant>,
    outcomes: Outcomes,
}

struct StateFile {
    path: PathBuf,
    /// The elapsed time of the last attempt to write it.
    saved_ms: i64,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    is_failing: bool,
    /// The bytes that routine saves may still write. It refills with the elapsed time.
    budget: TokenBucket,
}

impl Alerts {
    /// Loads the state from `dir`. If there is none, alerts fire anew and nothing is silenced. Blocks on disk I/O.
    pub fn open(dir: &Path, sink_dir: &Path, clock: Clock) -> Self {
        let path = dir.join(FILE);
        let saved = load_state(&path).map(SavedState::from).unwrap_or_default();
        let budget = TokenBucket::with_burst(SAVED_BYTES_PER_SECOND, SAVED_BYTES_BURST, Duration::ZERO);
        Self {
            elapsed_offset_ms: saved.elapsed_ms - clock.running_ms(),
            intake: Mutex::new(Intake::new(sink_dir)),
            new_silences: Mutex::new(NewSilences { ids: BTreeSet::new(), clock_steps: ClockSteps::new(clock.clone()) }),
            clock,
            health: Mutex::default(),
            file: Mutex::new(StateFile { path, saved_ms: saved.elapsed_ms, is_failing: false, budget }),
            engine: Mutex::new(Engine::restore(saved)),
        }
    }

    /// Reads episodes, checks the conditions, sends notifications and saves. Completes only if one of these panics.
    pub async fn run(self: Arc<Self>, conditions: Conditions, history: Option<Arc<History>>) {
        let control = conditions.control.clone();
        self.engine().wording.audience = conditions.audience();
        let paced = |interval| move |took: Duration| (took * PAUSE_PER_WORK).clamp(interval, PAUSE_MAX);
        tokio::select! {
            () = self.repeat(|_| POLL_INTERVAL, move |alerts| alerts.read_episodes(&control)) => {}
            () = self.repeat(paced(CHECK_INTERVAL), move |alerts| alerts.check(&conditions)) => {}
            () = self.repeat(paced(POLL_INTERVAL), Self::save_if_due) => {}
            () = self.repeat(paced(CHECK_INTERVAL), move |alerts| alerts.read_courses(history.as_deref())) => {}
            () = self.run_senders() => {}
            () = self.watch_for_pauses() => {}
        }
    }

    pub fn view(&self) -> AlertsView {
        let engine = self.engine();
        let (items, omitted) = engine.open_alerts(LISTED_ALERTS_MAX, self.now());
        let receiver_view = |receiver: &Receiver| {
            let destinations = destinations_of(receiver);
            ReceiverView {
                name: receiver.name.clone(),
                waiting: destinations.iter().map(|destination| engine.count_waiting(destination)).sum(),
                dropped: destinations.iter().map(|destination| engine.count_dropped(&destination.name)).sum(),
                error: error_of(&receiver.name, &self.health().outcomes),
            }
        };
        AlertsView {
            firing: engine.count_firing(),
            items,
            omitted,
            recent: engine.recent().map(|alert| engine.wording.named(alert.clone())).collect(),
            silences: engine.silences().to_vec(),
            receivers: engine.receivers().iter().map(receiver_view).collect(),
        }
    }

    /// Updates the receivers' errors with the results of [`send_samples`].
    pub fn note_samples(&self, results: &SampleResults) {
        let engine = self.engine();
        for destination in engine.destinations() {
            let Some(outcome) = results.outcomes.get(&destination.name) else { continue };
            // A sample that arrives proves nothing about a rejected notification or a withheld heartbeat.
            let is_idle = engine.count_waiting(destination) == 0 && destination.format != NotifyFormat::Heartbeat;
            if is_idle || *outcome != Outcome::Accepted {
                self.health().outcomes.insert(destination.name.clone(), outcome.clone());
            }
        }
    }

    /// Returns the severity of the worst alert that fires, by gateway and then by device.
    pub fn severities(&self) -> BTreeMap<String, BTreeMap<String, Severity>> {
        self.engine().severities()
    }

    pub fn firing_keys(&self) -> Vec<Key> {
        self.engine().firing_keys()
    }

    pub fn unjudged_counts(&self) -> UnjudgedCounts {
        self.engine().unjudged_counts()
    }

    pub fn by_gateway(&self) -> BTreeMap<String, GatewayAlerts> {
        self.engine().by_gateway()
    }

    /// Returns up to `limit` alerts of a gateway and its devices, the most severe first. The server has an empty ID.
    pub fn firing_at(&self, gateway: &str, limit: usize) -> Vec<OpenAlert> {
        self.engine().firing_at(gateway, limit, self.now())
    }

    /// Returns why an alert could be missing now.
    pub fn reason_for_doubt(&self) -> Option<String> {
        let health = self.health();
        if health.checked_at.is_none_or(|at| at.elapsed() > STALLED_AFTER) {
            return Some("the server does not receive the gateways' reports and episodes, or the rules".to_owned());
        }
        if !matches!(health.intake, IntakeState::CaughtUp(at) if at.elapsed() <= STALLED_AFTER) {
            return Some("the stored episodes cannot be read".to_owned());
        }
        None
    }

    /// Returns whether the sink that alerts and history follow is known to store nothing.
    pub fn has_failed_sink(&self) -> bool {
        self.health().has_failed_sink
    }

    /// Returns why the last attempt to read the stored episodes has failed.
    pub fn intake_error(&self) -> Option<String> {
        match &self.health().intake {
            IntakeState::Failing(error) => Some(error.clone()),
            IntakeState::Starting | IntakeState::CaughtUp(_) => None,
        }
    }

    pub fn receiver_formats(&self) -> Vec<NotifyFormat> {
        self.engine().receivers().iter().map(|receiver| receiver.format).collect()
    }

    /// Returns up to `limit` alerts that fire for a device, the most severe first.
    pub fn firing_for(&self, gateway: &str, device: &str, limit: usize) -> Vec<OpenAlert> {
        // The alerts about a gateway itself have an empty device.
        if device.is_empty() {
            Vec::new()
        } else {
            self.engine().firing_for(gateway, &escape(device), limit, self.now())
        }
    }

    /// Blocks on disk I/O.
    pub fn acknowledge(&self, request: &AckRequest, by: &str) -> Result<AckResult, AlertsError> {
        let acknowledged = self.engine().acknowledge(request, by);
        if acknowledged == 0 {
            return Err(AlertsError::NothingToAcknowledge(request.rule.clone()));
        }
        let items = self.engine().selected_by(request, ACKNOWLEDGED_LISTED_MAX, self.now());
        self.save();
        Ok(AckResult { acknowledged, items })
    }

    /// The caller may know a local rule that has never fired, which the engine cannot. Blocks on disk I/O.
    pub fn add_silence(&self, silence: Silence, is_rule_known: bool) -> Result<(), AlertsError> {
        let mut engine = self.engine();
        let rules = engine.rule_names();
        if !is_rule_known && !silence.rule.contains('*') && !rules.iter().any(|rule| matches(&silence.rule, rule)) {
            let rules = engine.rules().iter().map(|rule| rule.name.clone()).collect();
            return Err(AlertsError::UnknownRule { pattern: silence.rule, rules });
        }
        self.follow_clock(&mut engine);
        lock(&self.new_silences).ids.insert(silence.id.clone());
        engine.add_silence(silence)?;
        drop(engine);
        self.save();
        Ok(())
    }

    /// Ends a silence, and returns it. Blocks on disk I/O.
    pub fn remove_silence(&self, id: &str) -> Option<Silence> {
        let removed = self.engine().remove_silence(id)?;
        self.save();
        Some(removed)
    }

    /// Switches to the fleet's rules and receivers. Returns `false` if they cannot be read, and the last ones stay.
    pub fn configure(&self, topic: &DescriptionsTopic) -> bool {
        // The lock keeps an older version from replacing a newer one.
        let mut engine = self.engine();
        let Ok(descriptions) = topic.current() else { return false };
        engine.configure(&descriptions, self.now());
        true
    }

    /// Blocks on disk I/O.
    pub fn save(&self) {
        let mut file = lock(&self.file);
        let mut engine = self.engine();
        let now = self.now();
        let state = engine.state_for_saving(now);
        drop(engine);
        let bytes = FORMAT.encode_json(&state);
        file.saved_ms = now.elapsed_ms;
        let Err(error) = files::replace_private(&file.path, &bytes, FILE_MODE) else {
            self.engine().last_saved_number = state.last_number;
            file.budget.take(bytes.len() as u64);
            file.is_failing = false;
            return;
        };
        self.engine().needs_saving = true;
        if !file.is_failing {
            tracing::warn!(file = %file.path.display(), %error, "cannot save the state of alerts; they are still sent");
        }
        file.is_failing = true;
    }

    /// Ends the alerts that the next process will not know, and so could never end. Call it after the last save.
    pub async fn end_unsaved(&self) {
        if engine::pauses::end_unsaved(&mut self.engine(), self.now()) {
            let _ = timeout(LAST_MESSAGES_TIME, self.run_senders()).await;
        }
    }

    /// Runs `work`, which may block, again and again. `pause` gets the time that it took.
    async fn repeat(
        self: &Arc<Self>,
        pause: impl Fn(Duration) -> Duration,
        mut work: impl FnMut(&Self) + Send + 'static,
    ) {
        loop {
            let alerts = self.clone();
            // The blocking task must own `work`, so it hands it back for the next round.
            let round = spawn_blocking(move || {
                let started = Instant::now();
                work(&alerts);
                (work, started.elapsed())
            });
            let Ok((returned, took)) = round.await else { return };
            work = returned;
            sleep(pause(took)).await;
        }
    }

    /// Notices when this process was frozen, or its machine suspended.
    async fn watch_for_pauses(&self) {
        let mut last_ms = self.now().elapsed_ms;
        loop {
            sleep(CHECK_INTERVAL).await;
            let now = self.now();
            let pause_ms = now.elapsed_ms - std::mem::replace(&mut last_ms, now.elapsed_ms);
            if pause_ms >= REPORTED_PAUSE_MS_MIN {
                tracing::warn!(seconds = pause_ms / 1000, "this process did not run for a while, so alerts are late");
                engine::pauses::report_pause(&mut self.engine(), pause_ms, now);
            }
        }
    }

    /// Keeps one sender running for each destination.
    async fn run_senders(&self) {
        let mut senders = FuturesUnordered::new();
        let mut running = BTreeSet::new();
        let mut connections = BTreeMap::<String, Arc<Semaphore>>::new();
        loop {
            connections.retain(|_, shared| Arc::strong_count(shared) > 1);
            for destination in self.engine().destinations() {
                if running.insert(destination.name.clone()) {
                    let shared = connections
                        .entry(receiver_name(&destination.name).to_owned())
                        .or_insert_with(|| Arc::new(Semaphore::new(CONNECTIONS_MAX)));
                    senders.push(Sender::new(self, destination.clone(), shared.clone()).run());
                }
            }
            tokio::select! {
                Some(name) = senders.next() => running.retain(|other| *other != name),
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Blocks on disk I/O.
    fn read_episodes(&self, control: &Control) {
        // An episode needs the labels of its gateway and its device.
        let is_fleet_known = control.views.conditions_of([]).is_some();
        self.configure(&control.descriptions);
        if !is_fleet_known {
            return;
        }
        let polled = self.intake.lock().poll(self, &control.views);
        let intake = match polled {
            Ok(ControlFlow::Continue(())) => IntakeState::CaughtUp(Instant::now()),
            Ok(ControlFlow::Break(())) => return,
            Err(IntakeError::FleetUnknown) => IntakeState::Starting,
            Err(error) => IntakeState::Failing(error.to_string()),
        };
        let mut health = self.health();
        if let IntakeState::Failing(error) = &intake
            && !matches!(health.intake, IntakeState::Failing(_))
        {
            tracing::warn!(error, "the alerts of devices are not notified; retrying");
        }
        health.intake = intake;
    }

    /// Does no I/O, so that it can tell of a disk that hangs.
    fn check(&self, conditions: &Conditions) {
        let now = self.now();
        let gateways = conditions.control.views.conditions();
        let has_rules = self.configure(&conditions.control.descriptions);
        let rules = self.engine().rules().to_vec();
        let intake = self.health().intake.clone();
        let server = (conditions.list_problems)();
        let situation = Situation { gateways: gateways.as_ref(), server: &server, unix_ms: now.unix_ms };
        let results: Vec<_> =
            rules.iter().filter_map(|rule| Some((rule, conditions.check(rule, &situation)?))).collect();
        let is_storing = conditions.is_storing_episodes();
        // A start or a short reconnect is not critical.
        self.health().has_failed_sink = !is_storing && server.has_critical(&ProblemCode::NotStoring);

        let mut engine = self.engine();
        if self.follow_clock(&mut engine) {
            // The findings and `now` may be from before the step.
            return;
        }
        if let Some(gateways) = gateways.as_ref().filter(|_| has_rules) {
            Check::new(&mut engine, gateways, now).close_unwatched();
        }
        if let Some(gateways) = &gateways {
            let is_caught_up = matches!(intake, IntakeState::CaughtUp(at) if at.elapsed() < PAUSE_MAX / 2);
            engine.wording.follow_gateways(gateways);
            engine.heal(gateways, is_storing && is_caught_up, now);
        }
        self.health().checked_at = (has_rules && gateways.is_some() && is_storing).then(Instant::now);
        let gateways: Gateways = gateways.unwrap_or_default();
        for (rule, findings) in results {
            Check::new(&mut engine, &gateways, now).reconcile(rule, findings);
        }
        for gateway in engine.advance(&gateways, now) {
            tracing::warn!(gateway, "a gateway has too many alerts, so some are dropped");
        }
    }

    /// Returns the name of each destination, with its last outcome.
    pub fn outcomes(&self) -> Vec<(String, Option<Outcome>)> {
        let engine = self.engine();
        let health = self.health();
        let names = engine.destinations().iter().map(|destination| &destination.name);
        names.map(|name| (name.clone(), health.outcomes.get(name).cloned())).collect()
    }

    /// Blocks on disk I/O. It runs apart from the rest, so that no notification waits for history.
    fn read_courses(&self, history: Option<&History>) {
        let Some(history) = history else { return };
        let starts = self.engine().firing_series(COURSES_MAX);
        let mut courses = Courses::new();
        for (key, since_ms) in starts.into_iter().filter(|(_, since_ms)| *since_ms >= SET_CLOCK_MS_MIN) {
            let series = SeriesKey { gateway: &key.gateway, device: &key.device, series: &key.series };
            // History reports its own failures, and the alert then says that no newer value is known.
            if let Ok(Some(course)) = Course::read(history, series, since_ms - ARRIVAL_DELAY_MS) {
                courses.insert((key, since_ms), course);
            }
        }
        self.engine().wording.courses = courses;
    }

    fn save_if_due(&self) {
        let elapsed_ms = self.now().elapsed_ms;
        let mut file = lock(&self.file);
        file.budget.refill(Duration::from_millis(elapsed_ms.unsigned_abs()));
        let has_budget = file.budget.wait(1).is_zero();
        let is_old = elapsed_ms - file.saved_ms > SAVE_INTERVAL_MS;
        drop(file);
        if is_old || (has_budget && self.engine().needs_saving) {
            self.save();
        }
    }

    fn reason_to_withhold_heartbeat(&self) -> Option<String> {
        if let Some(reason) = self.reason_for_doubt() {
            return Some(reason);
        }
        let engine = self.engine();
        let health = self.health();
        let is_stuck = |destination: &Receiver| {
            destination.format != NotifyFormat::Heartbeat
                && matches!(health.outcomes.get(&destination.name), Some(Outcome::Failed(_)))
                && engine.count_waiting(destination) > 0
        };
        let stuck = engine.receivers().iter().find(|receiver| destinations_of(receiver).iter().all(is_stuck))?;
        Some(format!("the receiver {} does not take its notifications", stuck.name))
    }

    /// Keeps the remaining time of the new silences if the clock was set. Returns whether it was.
    fn follow_clock(&self, engine: &mut Engine) -> bool {
        let mut new = lock(&self.new_silences);
        new.ids = engine.silences().iter().filter_map(|silence| new.ids.get(&silence.id).cloned()).collect();
        let Some(step_ms) = new.clock_steps.take_ms() else { return false };
        engine.shift_silences(&new.ids, step_ms);
        true
    }

    fn now(&self) -> Now {
        Now { unix_ms: self.clock.unix_ms(), elapsed_ms: self.clock.running_ms() + self.elapsed_offset_ms }
    }

    fn engine(&self) -> MutexGuard<'_, Engine> {
        lock(&self.engine)
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }
}

/// Quarantines a file that cannot be used.
fn load_state(path: &Path) -> Option<engine::format::SavedState> {
    quarantine::load(path, FORMAT.file_bytes_max(), |file| {
        migrations::read(FORMAT.decode(file)?, migrations::alerts::convert).map_err(|_| FormatError::UnknownContent)
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod coverage_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn state_matches_its_sample() {
        let sample = Sample::named("alerts.json").except(&[
            "Receiver refuses unknown fields",
            "Precondition refuses unknown fields",
            "Rule refuses unknown fields",
        ]);
        let saved = sample.check_state_file::<engine::format::SavedState>(FORMAT, Unknown::FieldsIgnored).remove(0);
        let dir = tempfile::tempdir().unwrap();
        FORMAT.write(&dir.path().join("alerts.json"), &saved).unwrap();

        let alerts = Alerts::open(dir.path(), dir.path(), Clock::system());
        let view = alerts.view();
        assert_eq!((view.items[0].alert.key.device.as_str(), view.silences[0].id.as_str()), ("pump-3", "s1"));
        let written = alerts.engine().state_for_saving(Now { unix_ms: 0, elapsed_ms: saved.elapsed_ms });
        assert_eq!(serde_json::to_value(written).unwrap(), sample.values()[1]);
    }

    #[test]
    fn state_of_data_format_1_keeps_its_alerts_and_silences() {
        let dir = tempfile::tempdir().unwrap();
        let old = &Sample::named("format-1/alerts.json").values()[1];
        FORMAT.write(&dir.path().join(FILE), old).unwrap();
        let view = Alerts::open(dir.path(), dir.path(), Clock::system()).view();
        assert_eq!((view.items[0].alert.key.device.as_str(), view.silences[0].id.as_str()), ("pump-3", "s1"));
        assert_eq!(view.recent.len(), old["recent"].as_array().unwrap().len());
        assert!(view.recent.iter().all(|alert| alert.summary.contains("too warm")), "{:?}", view.recent);
    }

    #[test]
    fn change_waits_while_the_budget_for_saving_is_spent() {
        let dir = tempfile::tempdir().unwrap();
        let (clock, _) = Clock::set_to(1_798_000_000_000);
        let alerts = Alerts::open(dir.path(), dir.path(), clock.clone());
        alerts.save_if_due();
        lock(&alerts.file).budget.take(SAVED_BYTES_BURST + 60 * SAVED_BYTES_PER_SECOND);
        alerts.engine().needs_saving = true;
        alerts.save_if_due();
        assert!(alerts.engine().needs_saving);
        clock.skip_ms(61_000);
        alerts.save_if_due();
        assert!(!alerts.engine().needs_saving && dir.path().join(FILE).exists());
    }

    #[test]
    fn state_of_a_later_release_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let later = StateFormat::new("alerts", 3, 0).encode(b"later");
        std::fs::write(dir.path().join(FILE), &later).unwrap();
        Alerts::open(dir.path(), dir.path(), Clock::system()).save();
        assert_eq!(std::fs::read(dir.path().join("alerts.json.quarantined-1")).unwrap(), later);
    }
}
