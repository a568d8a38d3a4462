//! Starts the cloud mode, and shuts it down in an order that loses no events.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::api;
use crate::export::Exports;
use crate::monitoring::Monitoring;
use crate::problems::{ServerProblems, WatchedParts};
use crate::replay::Replays;
use crate::scrub::{RunningParts, Scrubber};
use crate::stream::LiveStream;
use tidegate_alerts::Conditions;
use tidegate_backup::BackupMonitor;
use tidegate_cloud_config::{CloudConfig, Pulsar, Sink};
use tidegate_clusters::ClusterMonitor;
use tidegate_common::observe::limit::Side;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::refusals;
use tidegate_common::security::server::{ServerTls, ServerTlsError};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::retention_clock::RetentionClock;
use tidegate_common::sys::run::{AppError, setup, unavailable};
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{files, random};
use tidegate_config::EPISODES_LANE;
use tidegate_control::{Control, Fence};
use tidegate_pulsar::names;
use tidegate_store::dead_letters::DeadLetters;
use tidegate_store::erasure::{Erasures, eraser};
use tidegate_store::lane_monitor::{LaneMonitor, LaneStatus, blocking_problem};
use tidegate_store::metrics::{CloudMetrics, StoringCollector};
use tidegate_store::observer::Observers;
use tidegate_store::partition_consumer::{LaneContext, Purpose};
use tidegate_store::senders::Senders;
use tidegate_store::sinks::bucket::Uploader;
use tidegate_store::sinks::{self, LaneLock};
use tidegate_store::{compaction, lane, proof, retention, standby};
use tidegate_topics::{Cluster, TopicError};

/// Time limit at shutdown for committing and acknowledging the events in memory.
const STOP_CLOUD_MAX: Duration = Duration::from_secs(15);

/// The component under which the lanes report that the embedded broker is full.
const BROKER_PART: &str = "broker";
const BROKER_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot use directory {} for the sink's output files: {source}", dir.display())]
    Directory { dir: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Control(#[from] tidegate_control::SetupError),
    #[error("invalid pulsar.service: {0}")]
    Service(#[from] TopicError),
    #[error(transparent)]
    Tls(#[from] ServerTlsError),
}

impl From<StartError> for AppError {
    fn from(e: StartError) -> Self {
        match e {
            // The directory's disk may be mounted after this process starts.
            StartError::Directory { .. } => unavailable(e),
            _ => setup(e),
        }
    }
}

/// The cloud side, from its start until [`RunningCloud::stop`].
pub struct RunningCloud {
    /// The address of the API and the console.
    pub http: SocketAddr,
    pub tasks: Tasks,
    pub metrics: Metrics,
    pub control: Control,
    /// `None` in a worker.
    pub scrubber: Option<Arc<Scrubber>>,
    clusters: ClusterMonitor,
    fence: Fence,
    monitors: Arc<[LaneMonitor]>,
}

impl RunningCloud {
    /// Starts the cloud side, which is ready once the API listens. It does not wait for Pulsar: an outage shows in the
    /// status line and is no reason for a restart. It does wait while another control process holds the fence.
    pub async fn start(config: &CloudConfig, listener: api::Listener, clock: Clock) -> Result<Self, AppError> {
        let tasks = Tasks::new();
        let fence = Fence::start(&tasks, config, &clock).map_err(StartError::from)?;
        fence.wait_for_turn().await.map_err(setup)?;
        let http = listener.local_addr();
        let metrics = Metrics::of_process(&clock);
        let CloudParts { monitors, control, scrubber, clusters } =
            start(&tasks, config, listener, fence.clone(), clock, &metrics)?;
        refusals::start(&tasks, Side::Cloud, &config.cloud.data_dir, &metrics);
        tracing::info!(pulsar = config.pulsar.service, %http, version = env!("CARGO_PKG_VERSION"), "cloud started");
        Ok(Self { http, tasks, metrics, control, scrubber, clusters, fence, monitors })
    }

    /// Waits until the process has to restart, to change to another cluster or to wait at the fence.
    pub async fn restart_requested(&self) {
        tokio::select! {
            () = self.clusters.moved() => {}
            () = self.fence.lost() => {}
        }
    }

    /// Returns a function that formats the current status for the service manager.
    pub fn status_line(&self) -> impl Fn() -> String + Send + use<> {
        let monitors = self.monitors.clone();
        move || status_line(&monitors)
    }

    /// Makes it a problem of every lane whenever `refusal` says why the embedded broker takes no events. The lanes would
    /// otherwise look idle.
    pub fn watch_broker(&self, refusal: impl Fn() -> Option<String> + Send + 'static) {
        let monitors = self.monitors.clone();
        let stopping = self.tasks.stopping().clone();
        self.tasks.spawn_contained("broker space", async move {
            while stopping.run_until_cancelled(tokio::time::sleep(BROKER_POLL_INTERVAL)).await.is_some() {
                let refusal = refusal();
                for monitor in monitors.iter() {
                    match &refusal {
                        Some(text) => monitor.set_problem(BROKER_PART, text.clone()),
                        None => monitor.clear_problem(BROKER_PART),
                    }
                }
            }
        });
    }

    /// Stores and acknowledges the events in memory, then stops. Returns `false` if that took too long.
    pub async fn stop(&self) -> bool {
        self.tasks.stop(STOP_CLOUD_MAX).await
    }
}

/// The parts of a started cloud that its process watches.
pub struct CloudParts {
    monitors: Arc<[LaneMonitor]>,
    control: Control,
    scrubber: Option<Arc<Scrubber>>,
    clusters: ClusterMonitor,
}

/// Starts consuming and storing events, and serves the API on `listener` until `tasks` stops.
///
/// Shutdown loses nothing: consumers stop, lane writers commit, the commits are acknowledged, and then the connections
/// close.
pub fn start(
    tasks: &Tasks,
    config: &CloudConfig,
    listener: api::Listener,
    fence: Fence,
    clock: Clock,
    metrics: &Metrics,
) -> Result<CloudParts, StartError> {
    config.sinks.iter().try_for_each(create_sink_directory)?;
    let monitors = new_monitors(config, &clock);
    // The parts that cannot do without this directory report the error.
    let _ = files::create_data_dir(&config.cloud.data_dir);
    let scrubber = (!config.cloud.is_worker()).then(|| Scrubber::open(config, &clock));
    let retention_clock = Arc::new(RetentionClock::open(&config.cloud.data_dir, clock.clone()));
    retention::watch_clock(tasks, retention_clock.clone(), monitors.first().cloned());
    let control = Control::start(tasks, config, fence, monitors.clone(), &clock, metrics)?;
    let erasures = &control.erasures.erasures;
    let replays = Replays::new(tasks, config, control.senders.clone(), erasures.clone(), &clock)?;
    let operator_log = api::OperatorLog::start(tasks, config, &clock)?;
    let tls = load_tls(tasks, config, &clock, metrics)?;
    metrics.register(|r| r.register_collector(Box::new(StoringCollector(monitors.clone()))));
    let cloud_metrics = CloudMetrics::new(metrics);
    let live = start_live_stream(tasks, config, erasures, metrics);
    let backup = BackupMonitor::start(tasks, config, &clock);
    let clusters = ClusterMonitor::start(tasks, config, &control, &monitors, &clock)?;
    let monitoring = Monitoring::open(config, &control, &clock);
    let parts = WatchedParts {
        lanes: monitors.clone(),
        control: control.clone(),
        backup: backup.clone(),
        clusters: clusters.clone(),
        scrubber: scrubber.clone(),
        alerts: monitoring.running_alerts(config),
        history: monitoring.history(),
    };
    let problems = start_monitoring(tasks, config, &monitoring, parts, &clock, metrics);
    backup.set_history(monitoring.history_source());
    if let Some(scrubber) = &scrubber {
        scrubber.start(tasks, RunningParts { history: monitoring.history(), backup: backup.clone() });
    }
    let sinks = SinkStarter {
        tasks,
        config,
        clock: &clock,
        retention_clock: &retention_clock,
        monitors: &monitors,
        metrics: &cloud_metrics,
        senders: &control.senders,
        erasures,
        live: &live,
    };
    config.sinks.iter().try_for_each(|sink| sinks.start(sink))?;
    let shared_config = Arc::new(config.clone());
    let exports = Exports::new(shared_config.clone(), erasures.clone(), monitoring.history(), tasks.stopping().clone());
    let context = api::ApiContext {
        monitors: monitors.clone(),
        live,
        record_turn: Arc::default(),
        exports,
        config: shared_config,
        monitoring,
        backup,
        scrubber: scrubber.clone(),
        clusters: clusters.clone(),
        metrics: metrics.clone(),
        tasks: tasks.clone(),
        control: control.clone(),
        replays,
        bodies: Default::default(),
        access: api::AccessControl::new(config, control.operators.clone(), clock.clone()),
        clock,
        tls,
        operator_log,
        problems,
    };
    api::serve(listener, context);
    Ok(CloudParts { monitors, control, scrubber, clusters })
}

/// Starts the list of problems, and then history and the alerts, which show it.
fn start_monitoring(
    tasks: &Tasks,
    config: &CloudConfig,
    monitoring: &Monitoring,
    parts: WatchedParts,
    clock: &Clock,
    metrics: &Metrics,
) -> Arc<ServerProblems> {
    let control = parts.control.clone();
    let lanes = parts.lanes.clone();
    let problems = ServerProblems::start(tasks, config, parts, clock, metrics);
    let source = problems.clone();
    monitoring.start(tasks, config, &lanes, Conditions::new(config, control, lanes.clone(), move || source.list()));
    problems
}

fn start_live_stream(tasks: &Tasks, config: &CloudConfig, erasures: &Erasures, metrics: &Metrics) -> LiveStream {
    let live = LiveStream::new(config.http.max_listeners, metrics);
    tasks.spawn_contained("live stream", live.clone().pump(tasks.stopping().clone()));
    tasks.spawn_contained(
        "live stream erasures",
        live.clone().follow_erasures(erasures.clone(), tasks.stopping().clone()),
    );
    live
}

/// Returns a monitor for each lane in each sink, ordered by sink.
fn new_monitors(config: &CloudConfig, clock: &Clock) -> Arc<[LaneMonitor]> {
    let mut monitors = Vec::new();
    for sink in &config.sinks {
        for lane in config.lanes_of(sink) {
            monitors.push(LaneMonitor::new(&lane.name, sink.name(), clock.clone()));
        }
    }
    monitors.into()
}

/// Loads the API's certificate, if it has one, and watches its files.
fn load_tls(
    tasks: &Tasks,
    config: &CloudConfig,
    clock: &Clock,
    metrics: &Metrics,
) -> Result<Option<ServerTls>, ServerTlsError> {
    if config.tls.certificate_file.is_none() {
        return Ok(None);
    }
    let tls = ServerTls::load(&config.tls, clock)?;
    tls.watch(tasks, metrics)?;
    Ok(Some(tls))
}

/// The parts of the process that the tasks of every sink use.
struct SinkStarter<'s> {
    tasks: &'s Tasks,
    config: &'s CloudConfig,
    clock: &'s Clock,
    retention_clock: &'s Arc<RetentionClock>,
    monitors: &'s Arc<[LaneMonitor]>,
    metrics: &'s CloudMetrics,
    senders: &'s Senders,
    erasures: &'s Erasures,
    live: &'s LiveStream,
}

impl SinkStarter<'_> {
    /// Starts the tasks that store each lane in `sink`, delete its old events, and compact and upload its files.
    fn start(&self, sink: &Sink) -> Result<(), TopicError> {
        let monitors = self.monitors.iter().filter(|monitor| monitor.sink() == sink.name());
        let mut uploaded_lanes = Vec::new();
        for (lane, monitor) in self.config.lanes_of(sink).iter().zip(monitors) {
            let lock = LaneLock::default();
            let consume = self.lane_context(sink, lane, monitor);
            uploaded_lanes.push((monitor.clone(), lock.clone()));
            self.start_lane(sink, lane, consume, lock)?;
            if lane.name == EPISODES_LANE {
                proof::start(self.tasks, sink, monitor.clone(), &self.config.pulsar, self.clock)?;
            }
        }
        retention::start(self.tasks, sink, self.monitors, self.retention_clock);
        let locks = uploaded_lanes.iter().map(|(monitor, lock)| (&**monitor.lane(), lock.clone())).collect();
        eraser::start(self.tasks, sink, locks, &self.config.cloud.data_dir, self.erasures);
        if let Sink::Files(files) = sink {
            compaction::start(self.tasks, files, uploaded_lanes.clone(), self.clock);
            let uploader = Uploader { config: files.clone(), lanes: uploaded_lanes };
            self.tasks.spawn_contained("completed files", uploader.run(self.tasks.stopping().clone()));
        }
        Ok(())
    }

    fn start_lane(
        &self,
        sink: &Sink,
        lane: &tidegate_cloud_config::Lane,
        mut consume: LaneContext,
        lock: LaneLock,
    ) -> Result<(), TopicError> {
        let mut observers = Observers::default();
        // One sink feeds the dead letters, and one the live stream, so that these get each event once. Workers have only
        // the databases, so all processes agree on the first of those.
        let first_sink = self.config.sinks.first();
        let first_database = self.config.sinks.iter().find(|sink| sinks::is_shared(sink));
        if first_database.or(first_sink).is_some_and(|first| first.name() == sink.name()) {
            let cluster = Cluster::of(&self.config.pulsar)?;
            let dead_topic = names::dead_topic(&self.config.pulsar.tenant, &lane.name);
            consume.dead_letters = Some(DeadLetters::start(self.tasks, cluster, dead_topic, self.clock.clone()));
        }
        if first_sink.is_some_and(|first| first.name() == sink.name()) {
            observers = Observers::new([Box::new(self.live.clone())]);
            self.tasks.spawn_contained("standby live stream", standby::run(consume.clone(), observers.clone()));
        }
        let (clock, retention_clock) = (self.clock.clone(), self.retention_clock.clone());
        let setup = lane::LaneSetup { consume, sink: sink.clone(), lock, clock, retention_clock, observers };
        self.tasks.spawn("cloud lane", lane::run(setup));
        Ok(())
    }

    fn lane_context(&self, sink: &Sink, lane: &tidegate_cloud_config::Lane, monitor: &LaneMonitor) -> LaneContext {
        LaneContext {
            pulsar: Pulsar { subscription: self.config.subscription(sink), ..self.config.pulsar.clone() },
            purpose: Purpose::of(sink),
            consumer_name: format!("tidegate-{}", random::hex16()),
            topic: names::lane_topic(&self.config.pulsar.tenant, &lane.name),
            monitor: monitor.clone(),
            metrics: self.metrics.of((&*lane.name, sink.name())),
            senders: self.senders.clone(),
            erasures: self.erasures.clone(),
            dead_letters: None,
            stopping: self.tasks.stopping().clone(),
            writer_failed: CancellationToken::new(),
        }
    }
}

fn create_sink_directory(sink: &Sink) -> Result<(), StartError> {
    let Some(dir) = sink.dir() else { return Ok(()) };
    files::create_dir_durable(dir).map_err(|source| StartError::Directory { dir: dir.to_owned(), source })
}

/// Returns a one-line status for the service manager.
fn status_line(monitors: &[LaneMonitor]) -> String {
    let lanes: Vec<LaneStatus> = monitors.iter().map(LaneMonitor::status).collect();
    match lanes.iter().find(|lane| !lane.ready) {
        None => {
            let names: BTreeSet<&str> = lanes.iter().map(|lane| lane.lane.as_str()).collect();
            format!("consuming {} lanes", names.len())
        }
        Some(lane) => {
            let reason = blocking_problem(lane).map_or("connecting", |problem| problem.text.as_str());
            format!("not storing lane {} in {}: {reason}", lane.lane, lane.sink)
        }
    }
}
