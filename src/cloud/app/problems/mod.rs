//! The one list of all that is wrong with this process. The API, `doctor`, the console, the alerts and the gauge
//! `tidegate_cloud_problem` only show it.
//!
//! Architecture invariant: making the list does no I/O, so that it can tell of a disk that hangs. Checks that need a
//! disk or the network run in the background, and leave their results in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use self::credentials::CredentialChecks;
use self::forecasts::DiskForecasts;
use self::gauge::ProblemCollector;
use self::survey::{Onset, Survey};
use crate::scrub::Scrubber;
use tidegate_alerts::{Alerts, Outcome, ProblemList};
use tidegate_api::damage::{self, Damage, REPAIR};
use tidegate_api::status::{ControlStatus, Failure, LaneStatus};
use tidegate_backup::BackupMonitor;
use tidegate_cloud_config::CloudConfig;
use tidegate_clusters::ClusterMonitor;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::receivers::NotifyFormat;
use tidegate_config::shared::EPISODES_LANE;
use tidegate_control::Control;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};
use tidegate_history::History;
use tidegate_store::lane_monitor::{LaneMonitor, blocking_problem, sink_fault};
use tidegate_store::sinks::bucket;
use tidegate_store::{compaction, retention};
use tidegate_topics::lock_watch::{self, LockedTopics};

mod credentials;
mod forecasts;
mod gauge;
mod survey;

/// Time between two rounds of a background check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Compaction and uploads do not tell when they have first run. They get this time after a start.
const FIRST_ROUND_MS: i64 = 120_000;

/// The parts of the process that can have problems. A worker lacks the optional ones.
pub(crate) struct WatchedParts {
    pub lanes: Arc<[LaneMonitor]>,
    pub control: Control,
    pub backup: BackupMonitor,
    pub clusters: ClusterMonitor,
    pub scrubber: Option<Arc<Scrubber>>,
    pub alerts: Option<Arc<Alerts>>,
    pub history: Option<Arc<History>>,
}

pub(crate) struct ServerProblems {
    parts: WatchedParts,
    /// The name of the sink from which the alerts read the episodes.
    alerts_sink: Option<String>,
    clock: Clock,
    /// The running time at the start.
    started_ms: i64,
    locked_topics: watch::Receiver<LockedTopics>,
    forecasts: DiskForecasts,
    credentials: CredentialChecks,
    /// The result of the last [`Self::check_control`].
    control: Mutex<Option<ControlStatus>>,
    /// The running time at which each problem began, by its ID.
    starts: Mutex<BTreeMap<String, i64>>,
}

impl ServerProblems {
    /// Starts the background checks, and registers the gauge.
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        parts: WatchedParts,
        clock: &Clock,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let problems = Arc::new(Self {
            parts,
            clock: clock.clone(),
            alerts_sink: config.local_files().map(|files| files.name.clone()),
            started_ms: clock.running_ms(),
            locked_topics: lock_watch::start(tasks, config),
            forecasts: DiskForecasts::new(config),
            credentials: CredentialChecks::new(config),
            control: Mutex::default(),
            starts: Mutex::default(),
        });
        problems.repeat(tasks, "disk forecasts", |problems| {
            problems.forecasts.update(problems.parts.history.as_deref(), problems.clock.unix_ms());
        });
        problems.repeat(tasks, "credentials", |problems| problems.credentials.update(&problems.clock));
        problems.repeat(tasks, "problems", |problems| {
            problems.check_control();
            // A problem gets its start even if nobody asks.
            problems.list();
        });
        // The parts have the metrics, so a strong reference would keep both for ever.
        let source = Arc::downgrade(&problems);
        let list = move || source.upgrade().map(|problems| problems.list().problems).unwrap_or_default();
        metrics.register(|registry| registry.register_collector(Box::new(ProblemCollector(list))));
        problems
    }

    pub fn list(&self) -> ProblemList {
        let mut survey = Survey::default();
        let lanes: Vec<LaneStatus> = self.parts.lanes.iter().map(LaneMonitor::status).collect();
        for of_sink in lanes.chunk_by(|one, next| one.sink == next.sink) {
            add_storing(&mut survey, of_sink, self.alerts_sink.as_ref() == Some(&of_sink[0].sink));
            self.add_upkeep(&mut survey, of_sink);
        }
        self.forecasts.add_to(&mut survey);
        self.credentials.add_to(&mut survey);
        self.add_damage(&mut survey);
        self.add_history(&mut survey);
        self.add_backup(&mut survey);
        self.add_broker(&mut survey);
        self.add_control(&mut survey);
        if let Some(alerts) = &self.parts.alerts {
            add_blindness(&mut survey, alerts, lanes.iter().all(|lane| lane.ready));
            add_receivers(&mut survey, alerts);
        }
        let mut starts = self.starts.lock();
        survey.finish(&mut starts, self.clock.running_ms())
    }

    /// Returns the precautions that are missing. They are no faults, so they raise no alert.
    pub fn advice(&self) -> Vec<Problem> {
        let mut advice = Vec::new();
        let Some(alerts) = &self.parts.alerts else { return advice };
        if self.parts.backup.status().is_none() {
            advice.push(no_backup());
        }
        let formats = alerts.receiver_formats();
        if formats.iter().all(|format| *format == NotifyFormat::Heartbeat) {
            let detail = "there is no receiver; add one with \"tidegate alerts receivers set\"";
            advice.push(Problem::warning(ProblemCode::NoReceiver, "nobody is notified", detail));
        }
        if !formats.contains(&NotifyFormat::Heartbeat) {
            let detail = "let a service elsewhere miss its heartbeat, with \"tidegate alerts receivers set watchdog \
                          --format heartbeat --url URL\"";
            advice.push(Problem::warning(ProblemCode::NoHeartbeat, "a dead server tells nobody", detail));
        }
        advice
    }

    /// Returns the present state of the control plane, and keeps it for the list. It may read the trust bundle.
    pub fn check_control(&self) -> ControlStatus {
        let status = self.parts.control.views.status();
        *self.control.lock() = Some(status.clone());
        status
    }

    /// Runs `check`, which may block, until `tasks` stops.
    fn repeat(self: &Arc<Self>, tasks: &Tasks, name: &'static str, check: fn(&Self)) {
        let problems = self.clone();
        let rounds = async move {
            loop {
                let problems = problems.clone();
                // The panic hook logs a panic.
                let _ = spawn_blocking(move || check(&problems)).await;
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained(name, async move {
            stopping.run_until_cancelled(rounds).await;
        });
    }

    /// Adds the faults in spite of which a sink stores events. `lanes` are those of one sink.
    fn add_upkeep(&self, survey: &mut Survey, lanes: &[LaneStatus]) {
        let sink = &lanes[0].sink;
        let failure_of = |part: &str| lanes.iter().find_map(|lane| lane.problems.get(part));
        let is_starting = self.clock.running_ms() - self.started_ms < FIRST_ROUND_MS;
        let is_retention_pending =
            self.parts.lanes.iter().any(|lane| lane.sink() == sink.as_str() && lane.is_retention_pending());
        for (part, code, work, is_unchecked) in [
            (retention::PART, ProblemCode::RetentionFailing, "delete old events", is_retention_pending),
            (compaction::PART, ProblemCode::CompactionFailing, "compact its files", is_starting),
            (bucket::PART, ProblemCode::UploadFailing, "upload its files", is_starting),
        ] {
            if let Some(failure) = failure_of(part) {
                let problem = Problem::warning(code, format!("the sink {sink} fails to {work}"), &failure.text);
                survey.add(problem.about(sink), Onset::AtOnce);
            } else if is_unchecked {
                survey.add_unknown(&code, sink);
            }
        }
        if let Some(failure) = failure_of(retention::CLOCK_PART) {
            let problem = Problem::warning(ProblemCode::ClockJumped, "no events are deleted by age", &failure.text);
            survey.add(problem, Onset::AtOnce);
        }
    }

    /// Adds one problem for all damaged files, and one for all healed ones.
    fn add_damage(&self, survey: &mut Survey) {
        if !damage::is_complete() {
            survey.add_unknown(&ProblemCode::Damage, "");
        }
        for files in damage::list().chunk_by(|one, next| one.is_healed == next.is_healed) {
            let mut problem = damage_problem(&files[0]);
            if files.len() > 1 {
                problem.summary += &format!(" and {} more, which \"tidegate doctor\" lists", files.len() - 1);
            }
            survey.add(problem, Onset::AtOnce);
        }
        if let Some(error) = self.parts.scrubber.as_ref().and_then(|scrubber| scrubber.status().problem) {
            let detail = format!("{error}; fix that, and {REPAIR}");
            let problem = Problem::warning(ProblemCode::ScrubFailing, "not every file could be read", detail);
            survey.add(problem, Onset::AtOnce);
        }
    }

    fn add_history(&self, survey: &mut Survey) {
        let Some(progress) = self.parts.history.as_deref().map(History::progress) else { return };
        if let Some(error) = progress.problem {
            survey.add(Problem::error(ProblemCode::HistoryStopped, "history has stopped", error), Onset::Growing);
        } else if progress.complete_ms.is_none() {
            survey.add_unknown(&ProblemCode::HistoryStopped, "");
        }
    }

    fn add_backup(&self, survey: &mut Survey) {
        // This comes first, because the first round may end meanwhile.
        if self.parts.backup.is_starting() {
            survey.add_unknown(&ProblemCode::BackupStopped, "");
        }
        if let Some(error) = self.parts.backup.status().and_then(|status| status.problem) {
            survey.add(Problem::error(ProblemCode::BackupStopped, "the backup has stopped", error), Onset::Growing);
        }
    }

    fn add_broker(&self, survey: &mut Survey) {
        let failures = self.parts.clusters.problems();
        if !failures.is_empty() {
            let problem = Problem::error(ProblemCode::ClusterFailing, "a cluster is gone or behind", join(&failures));
            survey.add(problem, Onset::Growing);
        } else if self.parts.clusters.is_unsettled() {
            survey.add_unknown(&ProblemCode::ClusterFailing, "");
        }
        match self.locked_topics.borrow().as_deref() {
            None => survey.add_unknown(&ProblemCode::TopicLocked, ""),
            Some([]) => {}
            Some(topics) => {
                let summary = "gateways are locked out of a topic";
                let problem = Problem::new(Severity::Critical, ProblemCode::TopicLocked, summary, topics.join(". "));
                survey.add(problem, Onset::AtOnce);
            }
        }
    }

    fn add_control(&self, survey: &mut Survey) {
        match &*self.control.lock() {
            Some(status) if !status.problems.is_empty() => {
                let summary = "changes may not reach the gateways";
                let problem = Problem::warning(ProblemCode::ControlFailing, summary, join(&status.problems));
                survey.add(problem, Onset::AtOnce);
            }
            Some(status) if !status.reading => {}
            _ => survey.add_unknown(&ProblemCode::ControlFailing, ""),
        }
    }
}

pub fn no_backup() -> Problem {
    let detail = "a lost or damaged disk costs the fleet's keys, rules, events and history; set dir or bucket in \
                  [backup] of cloud.toml, as docs/how-to/disasters.md shows";
    Problem::warning(ProblemCode::NoBackup, "this server makes no backup", detail)
}

/// Describes the damage in one file.
pub fn damage_problem(Damage { file, text, remedy, is_healed }: &Damage) -> Problem {
    let detail = format!("{text}; {remedy}");
    if *is_healed {
        Problem::warning(ProblemCode::DamageHealed, format!("healed damage in {file}"), detail)
    } else {
        Problem::new(Severity::Critical, ProblemCode::Damage, format!("damage in {file}"), detail)
    }
}

/// `lanes` are those of one sink.
fn add_storing(survey: &mut Survey, lanes: &[LaneStatus], feeds_alerts: bool) {
    let stopped = || lanes.iter().filter(|lane| !lane.ready);
    let Some(first) = stopped().next() else { return };
    let is_blind = feeds_alerts && stopped().any(|lane| lane.lane == EPISODES_LANE);
    let effect = if is_blind { ". Until then, the alerts of devices cannot arrive" } else { "" };
    let problem = |severity, lane: &LaneStatus, reason: &str| {
        let summary = format!("the sink {} is not storing events", lane.sink);
        Problem::new(severity, ProblemCode::NotStoring, summary, format!("lane {}: {reason}{effect}", lane.lane))
            .about(&lane.sink)
    };
    if let Some((lane, fault)) = stopped().find_map(|lane| Some((lane, sink_fault(lane)?))) {
        survey.add(problem(Severity::Critical, lane, &fault.text), Onset::AtOnce);
    } else if let Some((lane, failure)) = stopped().find_map(|lane| Some((lane, blocking_problem(lane)?))) {
        survey.add(problem(Severity::Error, lane, &failure.text), Onset::Growing);
    } else {
        survey.add(problem(Severity::Error, first, "it is connecting"), Onset::Quiet);
    }
}

/// A sink that does not store has a problem of its own, which is the cause of any doubt.
fn add_blindness(survey: &mut Survey, alerts: &Alerts, is_storing: bool) {
    let doubt = alerts.reason_for_doubt();
    if let Some(error) = alerts.intake_error() {
        let summary = "the alerts of devices are not notified";
        survey.add(Problem::error(ProblemCode::AlertsBlind, summary, error), Onset::Growing);
    } else if let Some(reason) = doubt {
        if is_storing {
            survey.add(Problem::error(ProblemCode::AlertsBlind, "alerts may be missing", reason), Onset::Quiet);
        } else {
            survey.add_unknown(&ProblemCode::AlertsBlind, "");
        }
    }
}

/// A failing destination is sent its own alert too. That tries it until it works, even if nothing else is due.
fn add_receivers(survey: &mut Survey, alerts: &Alerts) {
    for (name, outcome) in alerts.outcomes() {
        match outcome {
            Some(Outcome::Accepted) => {}
            Some(Outcome::Failed(error)) => {
                let problem = Problem::error(ProblemCode::ReceiverFailing, format!("the receiver {name} fails"), error);
                survey.add(problem.about(name), Onset::Growing);
            }
            Some(Outcome::Withheld(_)) | None => survey.add_unknown(&ProblemCode::ReceiverFailing, &name),
        }
    }
}

/// Returns the different texts as one.
fn join(failures: &[Failure]) -> String {
    let mut texts = Vec::new();
    for failure in failures {
        if !texts.contains(&failure.text.as_str()) {
            texts.push(failure.text.as_str());
        }
    }
    texts.join(". ")
}
