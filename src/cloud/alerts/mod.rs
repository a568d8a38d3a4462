//! Raises alerts, and delivers them at least once. docs/reference/alerts.md describes the behavior.
//!
//! ```text
//! history's readings ─┬─► engine ─► queue ─► sender ─► receiver
//! conditions ─────────┘      └────► alerts.json
//! ```
//! The state lives in memory, and the file is only a copy. A full disk can therefore still be reported.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

pub use self::conditions::Conditions;
use self::engine::{Engine, Snapshot, TooManySilencesError};
pub use self::receiver::send_samples;
use self::sender::Sender;
use crate::history::History;
use crate::history::batch::Batch;
use crate::history::follower::{BatchObserver, LastValueLookup};
use tidegate_api::alerts::{AlertsView, OpenAlert, RuleView, Silence, State};
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::clock_steps::ClockSteps;
use tidegate_common::sys::files;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_config::CloudConfig;
use tidegate_config::history::{AlertRule, When};

mod conditions;
mod engine;
mod message;
mod queue;
mod receiver;
mod rule;
mod sender;

const FILE: &str = "alerts.json";
const FORMAT: StateFormat = StateFormat::new("alerts", 1, 128 << 20);
/// The pause after a check of the conditions is this many times as long as the check. With a large fleet, the checks
/// then take a twentieth of the time.
const PAUSE_PER_CHECK: u32 = 19;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const LISTED_ALERTS_MAX: usize = 500;

#[derive(Debug, thiserror::Error)]
pub enum SilenceError {
    #[error("there is no rule {pattern:?}; use one of {}", rules.join(", "))]
    UnknownRule { pattern: String, rules: Vec<String> },
    #[error(transparent)]
    TooMany(#[from] TooManySilencesError),
}

pub struct Alerts {
    rules: Vec<AlertRule>,
    senders: Vec<Sender>,
    clock: Clock,
    engine: Mutex<Engine>,
    /// Locked after `engine`.
    new_silences: Mutex<NewSilences>,
    /// Locked during a whole save, so that an older snapshot cannot replace a newer one.
    file: Mutex<SnapshotFile>,
}

/// The silences that this process has added. Their ends are on its clock, so they move when that is set.
struct NewSilences {
    ids: BTreeSet<String>,
    clock_steps: ClockSteps,
}

struct SnapshotFile {
    path: PathBuf,
    /// Whether the last write failed. Only the first of consecutive failures is logged.
    is_failing: bool,
}

impl Alerts {
    /// Loads the state from `dir`. If there is none, alerts fire anew and nothing is silenced. Blocks on disk I/O.
    pub fn open(dir: &Path, config: &CloudConfig, clock: Clock) -> Self {
        let path = dir.join(FILE);
        let snapshot: Snapshot = FORMAT.load(&path).unwrap_or_default();
        let rules = config.alert_rules();
        let receiver_names: Vec<&str> = config.receivers.iter().map(|receiver| receiver.name.as_str()).collect();
        let engine = Engine::restore(snapshot, &rules, &receiver_names, clock.unix_ms());
        Self {
            rules,
            senders: config.receivers.iter().cloned().map(Sender::new).collect(),
            new_silences: Mutex::new(NewSilences { ids: BTreeSet::new(), clock_steps: ClockSteps::new(clock.clone()) }),
            clock,
            engine: Mutex::new(engine),
            file: Mutex::new(SnapshotFile { path, is_failing: false }),
        }
    }

    /// Checks the conditions, and sends the notifications. Completes only if a check panics.
    pub async fn run(self: Arc<Self>, conditions: Conditions, history: Arc<History>) {
        let sending = join_all(self.senders.iter().map(|sender| sender.run(&self.engine, &self.clock)));
        tokio::select! {
            () = self.clone().check_repeatedly(conditions, history) => {}
            _ = sending, if !self.senders.is_empty() => {}
        }
    }

    pub fn view(&self) -> AlertsView {
        let engine = lock(&self.engine);
        let firing = || engine.open_alerts().filter(|alert| alert.state == State::Firing);
        let pending = engine.open_alerts().filter(|alert| alert.state == State::Pending);
        let mut items = Vec::new();
        for alert in firing().chain(pending).take(LISTED_ALERTS_MAX) {
            items.push(OpenAlert { alert: alert.clone(), is_silenced: engine.is_silenced(&alert.key) });
        }
        AlertsView {
            firing: firing().filter(|alert| !engine.is_silenced(&alert.key)).count(),
            items,
            recent: engine.queue().recent().cloned().collect(),
            silences: engine.silences().to_vec(),
            rules: self.rules.iter().map(|rule| rule_view(rule, &engine)).collect(),
            receivers: self.senders.iter().map(|sender| sender.view(&engine)).collect(),
        }
    }

    /// Blocks on disk I/O.
    pub fn add_silence(&self, silence: Silence) -> Result<(), SilenceError> {
        if !self.rules.iter().any(|rule| matches(&silence.rule, &rule.name)) {
            let rules = self.rules.iter().map(|rule| rule.name.clone()).collect();
            return Err(SilenceError::UnknownRule { pattern: silence.rule, rules });
        }
        let mut engine = lock(&self.engine);
        self.follow_clock(&mut engine);
        lock(&self.new_silences).ids.insert(silence.id.clone());
        engine.add_silence(silence)?;
        drop(engine);
        self.save();
        Ok(())
    }

    /// Ends a silence, and returns it. Blocks on disk I/O.
    pub fn remove_silence(&self, id: &str) -> Option<Silence> {
        let removed = lock(&self.engine).remove_silence(id)?;
        self.save();
        Some(removed)
    }

    async fn check_repeatedly(self: Arc<Self>, mut conditions: Conditions, history: Arc<History>) {
        loop {
            let started = Instant::now();
            let alerts = self.clone();
            let history = history.clone();
            // The blocking task must own `conditions`, so it hands them back for the next round.
            let checked = spawn_blocking(move || {
                alerts.check(&mut conditions, &history);
                conditions
            });
            let Ok(returned) = checked.await else { return };
            conditions = returned;
            sleep((started.elapsed() * PAUSE_PER_CHECK).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }

    /// Blocks on disk I/O.
    fn check(&self, conditions: &mut Conditions, history: &History) {
        let now_ms = self.clock.unix_ms();
        let results = conditions.check(&self.rules, history, now_ms);

        let mut engine = lock(&self.engine);
        if self.follow_clock(&mut engine) {
            // The findings and `now_ms` may be from before the step.
            return;
        }
        for (rule, findings) in results {
            engine.reconcile(rule, findings, now_ms);
        }
        // Until history has caught up once, 0 keeps the waiting times of values and alarms from running out.
        let complete_ms = history.progress().complete_ms.unwrap_or(0);
        engine.advance(&self.rules, now_ms, complete_ms);
        let needs_saving = engine.needs_saving;
        drop(engine);

        if needs_saving {
            self.save();
        }
    }

    /// Keeps the remaining time of the new silences if the clock was set. Returns whether it was.
    fn follow_clock(&self, engine: &mut Engine) -> bool {
        let mut new = lock(&self.new_silences);
        new.ids = engine.silences().iter().filter_map(|silence| new.ids.get(&silence.id).cloned()).collect();
        let Some(step_ms) = new.clock_steps.take_ms() else { return false };
        engine.shift_silences(&new.ids, step_ms);
        true
    }

    fn snapshot_for_saving(&self) -> Snapshot {
        let mut engine = lock(&self.engine);
        engine.needs_saving = false;
        engine.snapshot()
    }
}

impl BatchObserver for Alerts {
    fn observe(&self, batch: &Batch<'_>, last_value_ms: LastValueLookup<'_>) {
        lock(&self.engine).observe(&self.rules, batch, last_value_ms, self.clock.unix_ms());
    }

    fn save(&self) {
        let mut file = lock(&self.file);
        let bytes = FORMAT.encode_json(&self.snapshot_for_saving());
        let Err(error) = files::replace(&file.path, &bytes) else {
            file.is_failing = false;
            return;
        };
        // The next check tries again.
        lock(&self.engine).needs_saving = true;
        if !file.is_failing {
            tracing::warn!(file = %file.path.display(), %error, "cannot save the state of alerts; they are still sent");
        }
        file.is_failing = true;
    }
}

fn rule_view(rule: &AlertRule, engine: &Engine) -> RuleView {
    let mut condition = rule.describe();
    if rule.condition() == When::Value && !engine.has_matched_a_reading(rule) {
        condition.push_str(" (no reading has matched it since the start)");
    }
    RuleView { name: rule.name.clone(), condition, severity: rule.severity.to_owned() }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
