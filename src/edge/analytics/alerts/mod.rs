//! Applies alert rules to the gateway's events, with or without a link. docs/reference/alerts.md has the behavior.
//!
//! ```text
//! outbox ─► watcher ─┬─► site: retained MQTT messages, switches
//!                    └─► state file ─► lane "episodes" ─► uplink
//! ```
//! The local rules and the fleet's rules each have a [`watcher`] and a [`state`] of their own. Nothing that the server
//! sends can therefore change a local rule, or use up its limits.
//!
//! Architecture invariants:
//! - Ingest never waits for a watcher, and no event wakes a watcher without rules.
//! - A watcher also judges the events that the disk does not take. Neither the site nor a heartbeat waits for the disk.
//! - A transition is in the state file before it is in the lane, unless the file cannot be written. After a crash, the
//!   watcher reads the stored events after the saved positions again, and derives the same episodes with the same
//!   IDs.

mod patched_file;
mod retries;
mod site;
mod state;
mod store;
mod watcher;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;

use self::site::Switch;
use self::state::State;
use self::watcher::{Inputs, Watcher};
use tidegate_commands::Publisher;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::local_rules;
use tidegate_config::{EPISODES_LANE, EdgeConfig};
use tidegate_fleet::alerts::{AlertStatus, LocalRules};
use tidegate_fleet::parts::Stamp;
use tidegate_fleet::problem::{Problem, ProblemCode};
use tidegate_identity::Authenticator;
use tidegate_readings::rules::{Episode, ModelFlaw, RuleSet, ScoringModel, WordedEpisode, extend_silence};
use tidegate_readings::series::SeriesTables;
use tidegate_storage::outbox::Outbox;

/// Time for which a start waits until the events from before a crash are judged.
const START_WAIT_MAX: Duration = Duration::from_secs(5);
/// Time for which a limit that was reached stays a problem.
const LIMIT_SHOWN_FOR: Duration = Duration::from_secs(3600);
/// Maximum number of removed devices that wait for a watcher.
const REMOVALS_MAX: usize = 64;
/// Maximum number of open, and of ended, episodes in the gateway's status.
const LISTED_MAX: usize = 100;
/// Maximum number of the flaws of models that are problems of their own. A heartbeat must have room for other problems.
const FLAWS_LISTED_MAX: usize = 3;

/// The gateway's alerts. Cheap to clone.
#[derive(Clone)]
pub struct Alerts {
    local: Arc<WatcherHandle>,
    fleet: Arc<WatcherHandle>,
    context: Context,
    /// The names of the `[[modbus]]` devices.
    polled: watch::Sender<BTreeSet<String>>,
}

/// The parts of the gateway that alerts use.
#[derive(Clone)]
pub struct AlertsContext {
    pub outbox: Outbox,
    pub publisher: Arc<dyn Publisher>,
    pub authenticator: Authenticator,
    pub clock: Clock,
}

/// The alerts in the gateway's status.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Alerts"))]
pub struct AlertsView {
    /// The number of rules that apply, local ones and the fleet's.
    rules: usize,
    /// The number of episodes that fire.
    firing: usize,
    /// The first 100 of them, the most urgent first.
    open: Vec<WordedEpisode>,
    /// The last 100 episodes that have ended, the newest first.
    ended: Vec<WordedEpisode>,
}

/// A change that the rest of the gateway must follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlertsChange {
    /// The outbox has the lane for episodes now, and the uplink must deliver it.
    LaneOpened,
    /// The cloud cannot learn of a change from that lane, so a heartbeat must carry the [`AlertStatus`].
    Status,
}

/// The `[[series]]` tables of a gateway.
#[derive(Debug, Default)]
pub struct GatewayTables {
    fleet: SeriesTables,
    local: SeriesTables,
}

#[derive(Clone)]
struct Context {
    gateway: String,
    parts: AlertsContext,
    lane_opened: Arc<Notify>,
    status_changed: Arc<Notify>,
    tables: watch::Sender<GatewayTables>,
}

/// Where a set of rules comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
enum Source {
    Local,
    Fleet,
}

/// The rules that a watcher is to apply.
#[derive(Clone, Debug, Default, PartialEq)]
struct Wanted {
    rules: RuleSet,
    stamp: Option<Stamp>,
    switches: Vec<Switch>,
}

struct WatcherHandle {
    shared: Arc<Mutex<Shared>>,
    /// `None` while the saved rules apply.
    wanted: watch::Sender<Option<Wanted>>,
    removals: mpsc::Sender<String>,
    /// Becomes `true` once the watcher has caught up after the start, and has saved the result.
    is_started: watch::Receiver<bool>,
}

/// The part of a watcher that others read.
#[derive(Default)]
struct Shared {
    state: State,
    /// The last limit that kept rules from applying, and when it was reached.
    limit: Option<(String, Instant)>,
    file_error: Option<String>,
    lane_error: Option<String>,
}

impl Alerts {
    /// Continues from the saved state, with the local rules of `config`. Blocks on disk I/O.
    ///
    /// The outbox must still have all events that it had at its start.
    pub fn start(tasks: &Tasks, config: &EdgeConfig, parts: AlertsContext) -> Self {
        let gateway = config.gateway.id.clone();
        let context = Context {
            gateway,
            parts,
            lane_opened: Arc::default(),
            status_changed: Arc::default(),
            tables: watch::Sender::default(),
        };
        let polled = watch::Sender::new(polled_devices(config));
        let start = |source: Source, wanted: Option<Wanted>| {
            let (wanted, wanted_receiver) = watch::channel(wanted);
            let (removals, removals_receiver) = mpsc::channel(REMOVALS_MAX);
            let (started, is_started) = watch::channel(false);
            let watcher = Watcher::open(source, &config.gateway.data_dir, context.clone());
            let shared = watcher.shared();
            let inputs = Inputs {
                wanted: wanted_receiver,
                removals: removals_receiver,
                polled: polled.subscribe(),
                listed: context.parts.authenticator.changes(),
                started,
                stopping: tasks.stopping().clone(),
            };
            tasks.spawn_contained("alerts", watcher.run(inputs));
            Arc::new(WatcherHandle { shared, wanted, removals, is_started })
        };
        let local = start(Source::Local, Some(Wanted::of(config)));
        let fleet = start(Source::Fleet, None);
        Self { local, fleet, context, polled }
    }

    /// Waits a limited time until the retained messages are right, and the downtime is saved as such.
    pub async fn wait_until_started(&self) {
        let started = async {
            for watcher in self.watchers() {
                // A watcher that has ended is one of the problems.
                let _ = watcher.is_started.clone().wait_for(|is_started| *is_started).await;
            }
        };
        if timeout(START_WAIT_MAX, started).await.is_err() {
            tracing::info!("the alert rules are still reading earlier events; accepting new ones meanwhile");
        }
    }

    /// Applies the local rules of `config`. Their open episodes stay if the rules still give them.
    pub fn configure(&self, config: &EdgeConfig) {
        let reported = self.local_rules_json();
        replace_if_changed(&self.local.wanted, Some(Wanted::of(config)));
        if self.local_rules_json() != reported {
            self.context.status_changed.notify_one();
        }
        replace_if_changed(&self.polled, polled_devices(config));
    }

    /// Applies the fleet's rules. [`AlertsChange::Status`] follows, even if they are unchanged.
    pub fn set_fleet_rules(&self, stamp: Stamp, rules: RuleSet) {
        self.fleet.wanted.send_replace(Some(Wanted { rules, stamp: Some(stamp), switches: Vec::new() }));
    }

    pub fn fleet_stamp(&self) -> Option<Stamp> {
        lock(&self.fleet.shared).state.stamp.clone()
    }

    pub fn fleet_rules(&self) -> RuleSet {
        let shared = lock(&self.fleet.shared);
        let mut rules = shared.state.evaluator.rules().clone();
        rules.tables.clone_from(&shared.state.tables);
        rules
    }

    /// Closes the episodes of the fleet's rules for a device that the center has removed. Returns `false` if too many
    /// removals are waiting.
    pub fn forget_device(&self, device: String) -> bool {
        self.fleet.removals.try_send(device).is_ok()
    }

    /// Causes an [`AlertsChange::Status`], because the disk has failed.
    pub fn request_report(&self) {
        self.context.status_changed.notify_one();
    }

    /// Waits for the next change. Cancel-safe.
    pub async fn changed(&self) -> AlertsChange {
        tokio::select! {
            () = self.context.lane_opened.notified() => AlertsChange::LaneOpened,
            () = self.context.status_changed.notified() => AlertsChange::Status,
        }
    }

    /// Returns the `[[series]]` tables, which come with the rules.
    pub fn tables(&self) -> watch::Receiver<GatewayTables> {
        self.context.tables.subscribe()
    }

    pub fn view(&self) -> AlertsView {
        let mut view = AlertsView::default();
        let mut open = Vec::new();
        let mut ended = Vec::new();
        for watcher in self.watchers() {
            let shared = lock(&watcher.shared);
            view.rules += shared.state.evaluator.rules().rules.len();
            open.extend(self.open_episodes(&shared.state));
            ended.extend(shared.state.ended.iter().rev().map(site::with_ordered_times));
        }
        let now_ms = self.context.parts.clock.unix_ms();
        let worded = |mut episode: Episode| {
            let until_ms = episode.until.map_or(now_ms, Timestamp::unix_ms);
            extend_silence(&mut episode.observation, episode.since.unix_ms()..until_ms);
            WordedEpisode::from(episode)
        };
        view.firing = open.len();
        sort_by_urgency(&mut open);
        view.open = open.into_iter().take(LISTED_MAX).map(worded).collect();
        ended.sort_by_key(|episode| Reverse(episode.until));
        view.ended = ended.into_iter().take(LISTED_MAX).map(worded).collect();
        view
    }

    /// Returns the status for a heartbeat, before its limits apply.
    pub fn status(&self) -> AlertStatus {
        let lane = || self.context.parts.outbox.status().into_iter().find(|lane| lane.lane == EPISODES_LANE);
        // The order of these reads matters, because transitions move from the watchers to the lane meanwhile.
        let mut status = AlertStatus { last_seq: lane().map_or(0, |lane| lane.last), ..AlertStatus::default() };
        for watcher in self.watchers() {
            let shared = lock(&watcher.shared);
            status.open.extend(self.open_episodes(&shared.state));
            status.undelivered += shared.state.unsent.len() as u64;
        }
        status.undelivered += lane().map_or(0, |lane| lane.backlog_events);
        sort_by_urgency(&mut status.open);
        status.local_rules = self.local_rules_json();
        status.local_checksum = status.local_rules.as_ref().map(|json| crc32fast::hash(json.as_bytes()));
        status
    }

    /// `models` are those of the gateway's `[[inference]]` tables.
    pub fn problems(&self, models: &[ScoringModel]) -> Vec<Problem> {
        let mut problems = Vec::new();
        for watcher in self.watchers() {
            for problem in watcher.problems(models) {
                if problems.iter().all(|known: &Problem| known.id() != problem.id()) {
                    problems.push(problem);
                }
            }
        }
        problems
    }

    /// Corrects the times too, because a watcher notices the true time only when it next has work.
    fn open_episodes(&self, state: &State) -> Vec<Episode> {
        let clock = &self.context.parts.clock;
        let mut episodes: Vec<Episode> = state.open_episodes().collect();
        if let Some(boot_ms) = clock.trusted_boot_ms()
            && let Some(correction) = state.timeline.correction(boot_ms, clock.running_ms())
        {
            episodes.iter_mut().for_each(|episode| correction.apply_to(episode));
        }
        episodes
    }

    fn local_rules_json(&self) -> Option<String> {
        let wanted = self.local.wanted.borrow().clone().filter(|wanted| !wanted.rules.is_empty())?;
        let switching = wanted.switches.into_iter().map(|switch| switch.rule).collect();
        serde_json::to_string(&LocalRules { set: wanted.rules, switching }).ok()
    }

    fn watchers(&self) -> [&WatcherHandle; 2] {
        [&self.local, &self.fleet]
    }
}

impl GatewayTables {
    /// Returns the fleet's tables, and then the local ones.
    pub fn all(&self) -> SeriesTables {
        SeriesTables([&self.fleet.0[..], &self.local.0].concat())
    }

    fn set(&mut self, source: Source, tables: &SeriesTables) {
        match source {
            Source::Fleet => self.fleet.clone_from(tables),
            Source::Local => self.local.clone_from(tables),
        }
    }
}

impl WatcherHandle {
    fn problems(&self, models: &[ScoringModel]) -> Vec<Problem> {
        let shared = lock(&self.shared);
        let mut problems = Vec::new();
        if self.wanted.is_closed() {
            let detail = "the task that applies them has ended; read the log, and restart the gateway";
            problems
                .push(Problem::error(ProblemCode::AlertsNotSent, "Alert rules are not applied", detail).about("rules"));
        }
        if let Some(error) = &shared.lane_error {
            let detail = format!("only heartbeats carry them, and only while they fire: {error}");
            problems.push(
                Problem::error(ProblemCode::AlertsNotSent, "Episodes of alerts cannot be stored", detail)
                    .about("episodes"),
            );
        }
        if let Some(error) = &shared.file_error {
            let detail = format!("after a restart, an episode may be reported again: {error}");
            problems.push(
                Problem::warning(ProblemCode::AlertsNotSent, "The state of alerts cannot be saved", detail)
                    .about("state"),
            );
        }
        if let Some((detail, _)) = shared.limit.as_ref().filter(|(_, at)| at.elapsed() < LIMIT_SHOWN_FOR) {
            problems.push(Problem::warning(ProblemCode::AlertsLimited, "Alerts have reached a limit", detail));
        }
        problems.extend(model_problems(&ModelFlaw::find(&shared.state.evaluator, models)));
        problems
    }
}

/// Gives each of the first flaws a problem, and lets one more count the others.
fn model_problems(flaws: &[ModelFlaw<'_>]) -> Vec<Problem> {
    let (listed, others) = flaws.split_at(FLAWS_LISTED_MAX.min(flaws.len()));
    let mut problems = Vec::new();
    for flaw in listed {
        let subject = format!("{} {}", flaw.model, flaw.device);
        problems.push(Problem::warning(ProblemCode::ModelNotScoring, flaw.summary(), flaw.detail()).about(subject));
    }
    if let Some(next) = others.first() {
        let summary = format!("Models no longer watch {} more devices", others.len());
        let detail = format!("{}: {}", next.summary(), next.detail());
        problems.push(Problem::warning(ProblemCode::ModelNotScoring, summary, detail).about("more devices"));
    }
    problems
}

impl Wanted {
    fn of(config: &EdgeConfig) -> Self {
        let switches = config.alerts.iter().filter_map(Switch::of).collect();
        Self { rules: local_rules(config), stamp: None, switches }
    }
}

impl Source {
    /// Returns the word for file names and MQTT topics.
    fn name(self) -> &'static str {
        self.into()
    }
}

fn polled_devices(config: &EdgeConfig) -> BTreeSet<String> {
    config.modbus.iter().map(|device| device.name.clone()).collect()
}

fn replace_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    let is_changed = *sender.borrow() != value;
    if is_changed {
        sender.send_replace(value);
    }
}

fn sort_by_urgency(episodes: &mut [Episode]) {
    episodes.sort_by_key(|episode| (episode.is_unjudged, Reverse(episode.severity), episode.since));
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock()
}
