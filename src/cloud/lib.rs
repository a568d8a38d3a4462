//! The cloud side of Tidegate. Consumes each lane's topic, removes duplicates, audits completeness, stores events and
//! streams them live.
//!
//! ```text
//!            ┌─► partition_consumer ─► lane_writer (one thread per lane) ─┬─► sinks::files
//! Pulsar,    │      ▲                        │ deduplicates               └─► stream ─► api, tail
//! per sink ──┤      └── acknowledges ◄───────┘ after committing events and checkpoint
//!            └─► the same pipeline ─────────────────────────────────────────► sinks::postgres
//! ```
//! An event is acknowledged to Pulsar only after it is committed together with the checkpoint. After `kill -9` at any
//! point, redelivered events are recognized and not stored twice. Each sink has its own subscription, so Pulsar keeps
//! its position and backlog, and no sink waits for another.
//!
//! Any number of processes may run, but only one stores a lane at a time, so that its checkpoint is complete. The owner
//! is the process that holds the lock in the database or directory. If processes have separate directories, it is the
//! one to which Pulsar assigns the partitions (`partition_consumer`). The others stay on standby and still serve the
//! live stream (`standby_stream`).

pub mod api;
pub mod audit;
mod checkpoint;
mod chunked;
mod contiguity;
pub mod control;
mod dedup_cache;
mod gap_reader;
mod intervals;
mod lane;
pub mod lane_monitor;
mod lane_writer;
mod losses;
mod metrics;
pub mod migrate;
pub mod models;
mod ndjson;
mod partition_consumer;
pub mod policy;
mod readings;
mod replay;
pub mod rollout;
pub mod run;
pub mod sinks;
mod standby_stream;
mod stream;
mod unpack;

use std::path::PathBuf;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use self::control::Control;
use self::lane_monitor::LaneMonitor;
use self::metrics::{CloudMetrics, StoringCollector};
use self::models::Models;
use self::partition_consumer::Purpose;
use self::readings::Readings;
use self::replay::Replays;
use self::sinks::LaneLock;
use self::sinks::bucket::Uploader;
use self::stream::LiveStream;
use tidegate_common::listen::BoundListener;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::server::{ServerTls, ServerTlsError};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_config::cloud::{self, Sink};
use tidegate_pulsar::names;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot use directory {} for the sink's output files: {source}", dir.display())]
    Directory { dir: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Control(#[from] control::SetupError),
    #[error("invalid pulsar.service: {0}")]
    Service(#[from] control::wire::TopicError),
    #[error(transparent)]
    Tls(#[from] ServerTlsError),
}

/// Starts consuming and storing events, and serves the API on `listener` until `tasks` stops.
///
/// Shutdown loses nothing: consumers stop, lane writers commit, the commits are acknowledged, and then the connections
/// close.
pub fn start(
    tasks: &Tasks,
    config: &CloudConfig,
    listener: BoundListener,
    clock: Clock,
    metrics: &Metrics,
) -> Result<Arc<[LaneMonitor]>, StartError> {
    config.sinks.iter().try_for_each(create_sink_directory)?;
    let new_monitor = |sink: &Sink, lane: &cloud::Lane| LaneMonitor::new(&lane.name, sink.name(), clock.clone());
    let of_sink = |sink| config.lanes.iter().map(move |lane| new_monitor(sink, lane));
    let monitors: Arc<[LaneMonitor]> = config.sinks.iter().flat_map(of_sink).collect();
    let control = Control::start(tasks, config, monitors.clone(), &clock, metrics)?;
    let models = Models::start(tasks, config, control.clone(), &clock, metrics)?;
    let replays = Replays::new(tasks, config, &clock)?;
    let operator_log = api::OperatorLog::start(tasks, config, &clock)?;
    let has_certificate = config.tls.certificate_file.is_some();
    let tls = has_certificate.then(|| ServerTls::load(&config.tls, &clock)).transpose()?;
    tls.as_ref().map_or(Ok(()), |tls| tls.watch(tasks, metrics))?;
    metrics.register(|r| r.register_collector(Box::new(StoringCollector(monitors.clone()))));
    let (cloud_metrics, live) = (CloudMetrics::new(metrics), LiveStream::new(config.http.max_listeners, metrics));
    tasks.spawn_contained("live stream", live.clone().pump(tasks.stopping().clone()));
    let readings = Readings::new(clock.clone());
    let mut free = monitors.iter().cloned();
    for (at, sink) in config.sinks.iter().enumerate() {
        // Only the first sink feeds the live stream, so that subscribers get each event once.
        let live = if at == 0 { live.clone() } else { LiveStream::default() };
        let mut uploads = Vec::new();
        for (lane, monitor) in config.lanes.iter().zip(free.by_ref()) {
            let claim = LaneLock::default();
            uploads.push((monitor.clone(), cloud_metrics.of((&*lane.name, sink.name())), claim.clone()));
            let consume = partition_consumer::LaneContext {
                pulsar: cloud::Pulsar { subscription: config.subscription(sink), ..config.pulsar.clone() },
                purpose: Purpose::store(),
                has_separate_dirs: matches!(sink, Sink::Files(files) if files.separate_dirs),
                topic: names::lane_topic(&config.pulsar.tenant, &lane.name),
                monitor,
                metrics: cloud_metrics.of((&*lane.name, sink.name())),
                stopping: tasks.stopping().clone(),
                writer_failed: CancellationToken::new(),
            };
            if at == 0 {
                let standby = standby_stream::run(consume.clone(), live.clone(), readings.clone());
                tasks.spawn_contained("standby live stream", standby);
            }
            let (sink, clock, live) = (sink.clone(), clock.clone(), live.clone());
            let readings = (at == 0).then(|| readings.clone());
            tasks.spawn("cloud lane", lane::run(lane::LaneSetup { consume, sink, claim, clock, live, readings }));
        }
        if let Sink::Files(config) = sink {
            let uploads = Uploader { config: config.clone(), lanes: uploads };
            tasks.spawn_contained("completed files", uploads.run(tasks.stopping().clone()));
        }
    }
    api::serve(
        listener,
        api::ApiContext {
            monitors: monitors.clone(),
            live,
            readings,
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            control,
            models,
            replays,
            bodies: Default::default(),
            access: api::AccessControl::new(config),
            tls,
            operator_log,
        },
    );
    Ok(monitors)
}

fn create_sink_directory(sink: &Sink) -> Result<(), StartError> {
    let Sink::Files(sink) = sink else { return Ok(()) };
    files::create_dir_durable(&sink.dir).map_err(|source| StartError::Directory { dir: sink.dir.clone(), source })
}
