//! Raises alerts, and delivers them at least once. docs/reference/alerts.md describes the behavior.
//!
//! ```text
//! history's readings ─┬─► engine ─► alerts.json
//! conditions ─────────┘      └────► receiver
//! ```
//! The state lives in memory, so that a full disk can still be reported.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;

pub use self::conditions::Conditions;
pub use self::engine::Silence;
use self::engine::{Alert, Engine, Key, State};
use crate::history::History;
use crate::history::batch::Batch;
use crate::history::follower::{BatchObserver, NewestMs};
use tidegate_api::alerts::{AlertsView, OpenAlert, ReceiverView, RuleView};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{files, random};
use tidegate_config::CloudConfig;
use tidegate_config::history::{AlertRule, NotifyFormat, Receiver, When};

mod conditions;
mod engine;
mod receiver;

const FILE: &str = "alerts.json";
const FORMAT: StateFormat = StateFormat::new("alerts", 1, 128 << 20);
/// Minimum time between two checks of the conditions. With a large fleet, they get a twentieth of the time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SEND_INTERVAL: Duration = Duration::from_millis(500);
const LISTED_MAX: usize = 500;

pub struct Alerts {
    path: PathBuf,
    rules: Vec<AlertRule>,
    receivers: Vec<Receiver>,
    clock: Clock,
    engine: Mutex<Engine>,
    /// Held while the state is written. Says whether the last write failed.
    saving: Mutex<bool>,
    /// The last error of each receiver that is failing.
    errors: Mutex<BTreeMap<String, String>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Alerts {
    /// Loads the state from `dir`. Without it, alerts fire anew and nothing is silenced. Blocks on disk I/O.
    pub fn open(dir: &Path, config: &CloudConfig, clock: Clock) -> Self {
        let (path, rules, receivers) = (dir.join(FILE), config.alert_rules(), config.receivers.clone());
        let saved = FORMAT.load(&path);
        let mut engine: Engine = saved.unwrap_or_default();
        engine.restore(&rules, receivers.iter().map(|receiver| receiver.name.as_str()), clock.unix_ms());
        Self {
            path,
            rules,
            receivers,
            clock,
            engine: engine.into(),
            saving: Mutex::default(),
            errors: Mutex::default(),
        }
    }

    /// Checks the conditions and serves the receivers. Never completes.
    pub async fn run(self: Arc<Self>, mut conditions: Conditions, history: Arc<History>) {
        let check = async {
            loop {
                let (this, history, started) = (self.clone(), history.clone(), Instant::now());
                match spawn_blocking(move || (this.check(&mut conditions, &history), conditions)).await {
                    Ok(((), back)) => conditions = back,
                    Err(_) => return,
                }
                sleep(CHECK_INTERVAL.max(19 * started.elapsed()).min(60 * CHECK_INTERVAL)).await;
            }
        };
        let deliver = futures_util::future::join_all(self.receivers.iter().map(|receiver| self.deliver(receiver)));
        tokio::select! {
            () = check => {}
            _ = deliver, if !self.receivers.is_empty() => {}
        }
    }

    fn check(&self, conditions: &mut Conditions, history: &History) {
        let now_ms = self.clock.unix_ms();
        let found = conditions.check(&self.rules, history, now_ms);
        let mut engine = lock(&self.engine);
        for (rule, mut found) in found {
            found.unknown.sort_unstable();
            engine.reconcile(
                rule,
                found.active,
                |gateway| found.unknown.binary_search_by(|own| own.as_str().cmp(gateway)).is_ok(),
                now_ms,
            );
        }
        engine.advance(&self.rules, now_ms, history.progress().complete_ms.unwrap_or(0));
        if engine.needs_saving {
            drop(engine);
            self.save();
        }
    }

    async fn deliver(&self, receiver: &Receiver) {
        let (mut backoff, mut repeated) = (Backoff::default(), None::<Instant>);
        loop {
            let (mut alerts, next) = {
                let engine = lock(&self.engine);
                let (first, waiting) = engine.waiting(&receiver.name);
                let alerts: Vec<Alert> = waiting.take(receiver::batch_size(receiver)).cloned().collect();
                let next = first + alerts.len() as u64;
                (alerts, next)
            };
            let is_repeat = alerts.is_empty()
                && receiver.format == NotifyFormat::Alertmanager
                && repeated.is_none_or(|at| at.elapsed() > receiver::REPEAT_INTERVAL);
            if is_repeat {
                let engine = lock(&self.engine);
                alerts = engine
                    .open()
                    .filter(|alert| alert.is_notified && !engine.is_silenced(&alert.key))
                    .cloned()
                    .collect();
                repeated = Some(Instant::now());
            }
            if alerts.is_empty() {
                sleep(SEND_INTERVAL).await;
                continue;
            }
            let result = post(receiver, alerts, &self.clock).await;
            if result.as_ref().map_or_else(|error| error.is_final, |()| true) {
                lock(&self.engine).set_delivered(&receiver.name, next);
            }
            match result {
                Ok(()) => drop((backoff.reset(), lock(&self.errors).remove(&receiver.name))),
                Err(error) => {
                    if lock(&self.errors).insert(receiver.name.clone(), error.text.clone()).is_none() {
                        tracing::warn!(
                            receiver = receiver.name,
                            reason = error.text,
                            "cannot deliver alerts; retrying"
                        );
                    }
                    sleep(backoff.after_failure(random::bits())).await;
                }
            }
        }
    }

    pub fn view(&self) -> AlertsView {
        let engine = lock(&self.engine);
        let open = |alert: &Alert| OpenAlert { alert: alert.clone(), is_silenced: engine.is_silenced(&alert.key) };
        let in_state = |state| engine.open().filter(move |alert| alert.state == state);
        let rule = |rule: &AlertRule| RuleView {
            name: rule.name.clone(),
            condition: match rule.condition() == When::Value && !engine.matched.contains(&rule.name) {
                true => format!("{} (no reading has matched it since the start)", rule.describe()),
                false => rule.describe(),
            },
            severity: rule.severity.to_owned(),
        };
        let receiver = |Receiver { name, .. }: &Receiver| ReceiverView {
            name: name.clone(),
            waiting: engine.waiting(name).1.len(),
            error: lock(&self.errors).get(name).cloned(),
        };
        AlertsView {
            firing: in_state(State::Firing).filter(|alert| !engine.is_silenced(&alert.key)).count(),
            items: in_state(State::Firing).chain(in_state(State::Pending)).take(LISTED_MAX).map(open).collect(),
            recent: engine.recent().cloned().collect(),
            silences: engine.silences.clone(),
            rules: self.rules.iter().map(rule).collect(),
            receivers: self.receivers.iter().map(receiver).collect(),
        }
    }

    /// Blocks on disk I/O. The error says why the silence was refused.
    pub fn silence(&self, silence: Silence) -> Result<(), String> {
        if !self.rules.iter().any(|rule| tidegate_common::event::pattern::matches(&silence.rule, &rule.name)) {
            let names: Vec<&str> = self.rules.iter().map(|rule| rule.name.as_str()).collect();
            return Err(format!("there is no rule {:?}; use one of {}", silence.rule, names.join(", ")));
        }
        let is_added = lock(&self.engine).silence(silence);
        self.save();
        if is_added { Ok(()) } else { Err("there are too many silences; end some, or use patterns with *".to_owned()) }
    }

    /// Ends and returns a silence. Blocks on disk I/O.
    pub fn unsilence(&self, id: &str) -> Option<Silence> {
        let ended = lock(&self.engine).silences.extract_if(.., |silence| silence.id == id).next();
        self.save();
        ended
    }
}

impl BatchObserver for Alerts {
    fn observe(&self, batch: &Batch, newest_ms: NewestMs<'_>) {
        lock(&self.engine).observe(&self.rules, batch, newest_ms, self.clock.unix_ms());
    }

    fn save(&self) {
        let mut has_failed = lock(&self.saving);
        let bytes = {
            let mut engine = lock(&self.engine);
            engine.needs_saving = false;
            FORMAT.encode_json(&*engine)
        };
        let saved = files::replace(&self.path, &bytes);
        lock(&self.engine).needs_saving |= saved.is_err();
        if let (false, Err(error)) = (std::mem::replace(&mut *has_failed, saved.is_err()), saved) {
            tracing::warn!(file = %self.path.display(), %error, "cannot save the state of alerts; they are still sent");
        }
    }
}

async fn post(receiver: &Receiver, alerts: Vec<Alert>, clock: &Clock) -> Result<(), receiver::PostError> {
    let (receiver, now_ms) = (receiver.clone(), clock.unix_ms());
    let posted = spawn_blocking(move || receiver::post(&receiver, &alerts, now_ms)).await;
    posted.unwrap_or_else(|e| Err(receiver::PostError { text: e.to_string(), is_final: false }))
}

/// Sends a sample to each receiver, and returns the results.
pub async fn test(receivers: &[Receiver], by: &str, clock: &Clock) -> Vec<ReceiverView> {
    let (key, now_ms) = (Key { rule: "test".into(), ..Key::default() }, clock.unix_ms());
    let summary = format!("Tidegate's alerts arrive here; {by} has sent this sample");
    let sample = Alert {
        key,
        severity: "info".into(),
        summary,
        state: State::Firing,
        since_ms: now_ms,
        last_ms: now_ms,
        is_notified: true,
    };
    let one = async |receiver: &Receiver| {
        let error = post(receiver, vec![sample.clone()], clock).await.err().map(|error| error.text);
        ReceiverView { name: receiver.name.clone(), waiting: 0, error }
    };
    futures_util::future::join_all(receivers.iter().map(one)).await
}
