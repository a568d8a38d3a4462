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

mod account;
pub mod api;
pub mod audit;
pub mod board;
mod consume;
pub mod control;
mod gap;
mod intervals;
mod joint;
mod lane;
mod line;
mod losses;
mod meters;
pub mod models;
pub mod policy;
mod recent;
mod replay;
pub mod rollout;
pub mod run;
mod show;
pub mod sinks;
mod store;
mod stream;
mod unpack;

use std::path::PathBuf;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use self::board::LaneBoard;
use self::consume::Purpose;
use self::control::Control;
use self::meters::{AllMeters, Storing};
use self::models::Models;
use self::replay::Replays;
use self::sinks::Claim;
use self::sinks::bucket::Uploads;
use self::stream::Live;
use tidegate_common::listen::Bound;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::server::{ServerTls, ServerTlsError};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_config::cloud::{self, Sink};
use tidegate_pulsar::names;

/// An error that prevents the cloud process from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot use directory {} of [[sink]]: {source}", dir.display())]
    Directory {
        dir: PathBuf,
        source: std::io::Error,
    },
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
    listener: Bound,
    clock: Clock,
    metrics: &Metrics,
) -> Result<Arc<[LaneBoard]>, StartError> {
    config.sinks.iter().try_for_each(directory)?;
    let board = |sink: &Sink, lane: &cloud::Lane| LaneBoard::new(&lane.name, sink.name(), clock.clone());
    let of_sink = |sink| config.lanes.iter().map(move |lane| board(sink, lane));
    let boards: Arc<[LaneBoard]> = config.sinks.iter().flat_map(of_sink).collect();
    let control = Control::start(tasks, config, boards.clone(), &clock, metrics)?;
    let models = Models::start(tasks, config, control.clone(), &clock, metrics)?;
    let replays = Replays::new(tasks, config, &clock)?;
    let record = api::Record::start(tasks, config, &clock)?;
    let has_certificate = config.tls.certificate_file.is_some();
    let tls = has_certificate.then(|| ServerTls::load(&config.tls, &clock)).transpose()?;
    tls.as_ref().map_or(Ok(()), |tls| tls.watch(tasks, metrics))?;
    metrics.register(|r| r.register_collector(Box::new(Storing(boards.clone()))));
    let (meters, live) = (AllMeters::new(metrics), Live::new(config.http.max_listeners, metrics));
    tasks.spawn_contained("live stream", live.clone().pump(tasks.stopping().clone()));
    let mut free = boards.iter().cloned();
    for (at, sink) in config.sinks.iter().enumerate() {
        // Only the first sink feeds the live stream, so that subscribers get each event once.
        let live = if at == 0 { live.clone() } else { Live::default() };
        let mut uploads = Vec::new();
        for (lane, board) in config.lanes.iter().zip(free.by_ref()) {
            let claim = Claim::default();
            uploads.push((board.clone(), meters.of((&*lane.name, sink.name())), claim.clone()));
            let consume = consume::Lane {
                pulsar: cloud::Pulsar { subscription: config.subscription(sink), ..config.pulsar.clone() },
                purpose: Purpose::store(),
                topic: names::lane_topic(&config.pulsar.tenant, &lane.name),
                board,
                meters: meters.of((&*lane.name, sink.name())),
                stopping: tasks.stopping().clone(),
                store_failed: CancellationToken::new(),
            };
            if at == 0 {
                tasks.spawn_contained("standby live stream", show::run(consume.clone(), live.clone()));
            }
            let (clock, live) = (clock.clone(), live.clone());
            tasks.spawn("cloud lane", lane::run(lane::Setup { consume, sink: sink.clone(), claim, clock, live }));
        }
        if let Sink::Files(config) = sink {
            let uploads = Uploads { config: config.clone(), lanes: uploads };
            tasks.spawn_contained("completed files", uploads.run(tasks.stopping().clone()));
        }
    }
    api::serve(
        listener,
        api::Shared {
            boards: boards.clone(),
            live,
            metrics: metrics.clone(),
            tasks: tasks.clone(),
            control,
            models,
            replays,
            bodies: Default::default(),
            access: api::Access::new(config),
            tls,
            record,
        },
    );
    Ok(boards)
}

/// Creates the directory of a file sink. Does nothing for other sinks.
fn directory(sink: &Sink) -> Result<(), StartError> {
    let Sink::Files(sink) = sink else { return Ok(()) };
    files::create_dir_durable(&sink.dir).map_err(|source| StartError::Directory { dir: sink.dir.clone(), source })
}
