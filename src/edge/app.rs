//! Builds the edge from its configuration. Components start in dependency order, and stop in an order that loses no
//! events.

pub mod choice;
pub mod keeper;
mod line;
mod live;
pub mod models;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use choice::{Choice, Kept};
use live::Live;
use tokio::signal::unix::SignalKind;

use crate::downlink::commands::Commands;
use crate::downlink::keeper::Status;
use crate::downlink::link::{self, Link};
use crate::inference::Inference;
use crate::ingest::bridge::Bridging;
use crate::ingest::http::{Gateway, Listener, Settings};
use crate::ingest::identity::Gate;
use crate::ingest::mqtt::local::Local;
use crate::ingest::mqtt::upstream::Upstream;
use crate::ingest::mqtt::{self, Hub, Surroundings};
use crate::ingest::router::Router;
use crate::ingest::scoring::Scoring;
use crate::uplink::Uplink;
use tidegate_common::observe::logs::Logs;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::spans::{self, Collector};
use tidegate_common::observe::status::Links;
use tidegate_common::security::certificates::Shown;
use tidegate_common::security::server::{ServerTls, ServerTlsError};
use tidegate_common::security::tls;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::{AppError, Stop, ended, listen, run, setup, unavailable};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::Trace;
use tidegate_config::{EdgeConfig, OwnFile};
use tidegate_storage::journal::Meters;
use tidegate_storage::outbox::Outbox;
use tidegate_storage::state::State as Programs;

/// Time limit for finishing in-flight requests at shutdown.
const STOP_INGEST_MAX: Duration = Duration::from_secs(10);
/// Time limit for the uplink to wait for receipts at shutdown. Unconfirmed events are sent again after the next start.
const STOP_UPLINK_MAX: Duration = Duration::from_secs(8);
/// Time limit for exporting the remaining spans at shutdown.
const STOP_SPANS_MAX: Duration = Duration::from_secs(2);

pub struct Source {
    pub own: OwnFile,
    /// Reloads the local configuration from its file.
    pub again: keeper::Reread,
    /// Whether the edge was started with `--ignore-pushed`.
    pub local_only: bool,
}

/// Runs the edge until it receives a stop signal, and returns once all data is on disk and all files are closed.
///
/// The trial record determines which configuration runs. SIGHUP reloads the local configuration and applies every
/// change that needs no restart.
pub fn edge(source: Source, logs: Logs) -> Result<(), AppError> {
    // Bind the ports before any slow work, so that a wrong address fails immediately. A port in use may be free a
    // moment later, when the previous process has exited. A pushed document cannot change the addresses, so a failure
    // here does not count as a start of a document on trial.
    let own = source.own.alone();
    let http = Listener::bind(&own.http).map_err(unavailable)?.beside(own.mqtt.max_connections);
    let mqtt = mqtt::Listener::bind(&own.mqtt, own.http.max_connections).map_err(unavailable)?;
    let choice = Choice::make(&source)?;
    if choice.begun.config.log != own.log {
        logs.set(&choice.begun.config.log.level).map_err(AppError::Setup)?;
    }
    run(run_edge(source, choice, Ports { http, mqtt }, logs))
}

async fn run_edge(source: Source, choice: Choice, Ports { http, mqtt }: Ports, logs: Logs) -> Result<(), AppError> {
    let config = choice.begun.config.clone();
    choice.say();
    let (stop, hang_up) = (Stop::listen()?, listen(SignalKind::hangup())?);
    let clock = Clock::system();
    let metrics = Metrics::of_process(&clock);
    let (links, status) = (Links::default(), Status::default());
    let (ingest, uplink, spans) = (Tasks::new(), Tasks::new(), start_spans(&config, &clock, &metrics));
    let gate = Gate::start(&ingest, &config, clock.clone(), &metrics).map_err(setup)?;
    let tls = server_tls(&config, &ingest, &clock, &metrics).map_err(setup)?;
    let State { outbox, router, commands, programs, hub, upstream, local, bridging, inference } =
        State::open(&config, &clock, &metrics, (&ingest, &gate))?;
    let mut live = Live {
        outbox: outbox.clone(),
        router: router.clone(),
        upstream: upstream.clone(),
        uplink: Uplink::new(links.clone(), clock.clone(), &metrics),
        bridging,
        inference: inference.clone(),
        gate: gate.clone(),
        hub: hub.clone(),
        certificates: Shown::start(&ingest, &metrics),
        http: Settings::new(&config.http),
        logs,
        tasks: ingest.clone(),
        uplink_tasks: uplink.clone(),
        config: config.clone(),
        allowed: choice.allowed(&source.own),
        on_trial: None,
        probes: Arc::default(),
        unsure: false,
    };
    let around = around(&config, &live, &commands, tls.clone());
    live.start().await.map_err(setup)?;
    say_started(&config, http.local_addr());
    let gateway = Gateway {
        node: config.node.id.clone(),
        scoring: Scoring::new(inference.clone(), router.clone()),
        router,
        outbox: outbox.clone(),
        links: links.clone(),
        clock: clock.clone(),
        metrics: metrics.clone(),
        http: live.http.clone(),
        max_event: config.outbox.max_event,
        commands: commands.clone(),
        state: programs.clone(),
        upstream,
        local: Some(local),
        gate,
        tls,
        bridges: live.bridging.reports(),
        ready: Arc::new(AtomicBool::new(true)),
        downlink: status.clone(),
    };
    // Start the config agent first, so that the status shows the committed configuration as soon as the gateway is
    // ready.
    choice.keep(source, kept(live, status, clock, commands.clone(), &metrics), &metrics, hang_up)?;
    inference.settle().await;
    mqtt.start(&ingest, around, &metrics);
    http.start(&ingest, gateway);
    stop.requested(&[&ingest, &uplink], line::service(&ingest, outbox.clone(), links)).await;
    close([&ingest, &uplink, &spans], (&commands, &programs, &hub), &outbox).await
}

/// Starts the span exporter in its own task group, which is stopped after all tasks that produce spans.
fn start_spans(config: &EdgeConfig, clock: &Clock, metrics: &Metrics) -> Tasks {
    let tasks = Tasks::new();
    spans::start(&tasks, collector(config), clock, metrics);
    tasks
}

fn around<'c>(config: &'c EdgeConfig, live: &Live, commands: &Commands, tls: Option<ServerTls>) -> Surroundings<'c> {
    Surroundings {
        config,
        hub: live.hub.clone(),
        upstream: live.upstream.clone(),
        commands: commands.clone(),
        outbox: live.outbox.clone(),
        links: live.uplink.links().clone(),
        gate: live.gate.clone(),
        tls,
    }
}

/// Builds the config agent's context. The control link runs in the uplink's task group, so it outlives ingest and can
/// send the final `Leaving` report.
fn kept(live: Live, status: Status, clock: Clock, commands: Commands, metrics: &Metrics) -> Kept<Live> {
    let link = Link::start(&live.uplink_tasks, clock.clone(), link::Meters::new(metrics));
    let inference = live.inference.clone();
    let publisher = Arc::new(live.hub.clone());
    Kept { tasks: live.tasks.clone(), live, link, status, clock, commands, inference, publisher }
}

/// Shuts down in order: ingest first, which finishes and commits in-flight requests, then the uplink, and the outbox
/// last.
async fn close(
    [ingest, uplink, spans]: [&Tasks; 3],
    kept: (&Commands, &Programs, &Hub),
    outbox: &Outbox,
) -> Result<(), AppError> {
    let in_time = ingest.stop(STOP_INGEST_MAX).await & uplink.stop(STOP_UPLINK_MAX).await;
    let (commands, programs, hub) = kept;
    commands.close().await;
    programs.close().await;
    hub.close().await;
    outbox.close().await;
    spans.stop(STOP_SPANS_MAX).await;
    ended(&[ingest, uplink], in_time)
}

/// The edge's durable stores and the components that read and write them.
struct State {
    outbox: Outbox,
    router: Router,
    commands: Commands,
    programs: Programs,
    hub: Hub,
    upstream: Upstream,
    local: Local,
    bridging: Bridging,
    inference: Inference,
}

impl State {
    /// Opens all stores and starts their background tasks.
    fn open(
        config: &EdgeConfig,
        clock: &Clock,
        metrics: &Metrics,
        (tasks, gate): (&Tasks, &Gate),
    ) -> Result<Self, AppError> {
        let outbox = Outbox::open(config, clock, metrics).map_err(unavailable)?;
        let router = Router::new(&config.lanes, &outbox).map_err(setup)?;
        let journals = Meters::new(metrics);
        let results = Arc::new(router.clone());
        let commands = Commands::open(config, clock, metrics, journals.of("commands"), results).map_err(unavailable)?;
        let programs = Programs::open(config, clock, metrics, journals.of("state")).map_err(unavailable)?;
        let hub = Hub::open(config, clock, &journals, gate).map_err(unavailable)?;
        let inference = Inference::new(config, metrics);
        let upstream = Upstream::new(config, &router, clock.clone(), inference.clone());
        let local = Local::new(hub.clone(), config);
        let bridging = Bridging::new(upstream.clone(), local.clone(), clock.clone(), metrics);
        let (letters, stopping) = (outbox.clone(), tasks.stopping().clone());
        tasks.spawn_contained("dead letters", async move { letters.keep_dead_letters(stopping).await });
        gate.withdraw_commands(tasks, &commands);
        commands.start(tasks);
        commands.publish_to(tasks, Arc::new(hub.clone()));
        programs.start(tasks);
        Ok(Self { outbox, router, commands, programs, hub, upstream, local, bridging, inference })
    }
}

struct Ports {
    http: Listener,
    mqtt: mqtt::Listener,
}

fn say_started(config: &EdgeConfig, http: SocketAddr) {
    let (version, dir) = (env!("CARGO_PKG_VERSION"), config.node.data_dir.display());
    tracing::info!(node = config.node.id, %http, data_dir = %dir, version, "edge started");
    if config.uplink.pulsar.is_empty() {
        tracing::warn!("no uplink is configured (uplink.pulsar); events are stored on disk but not delivered");
    }
}

/// Loads the server certificate for devices and watches it for changes. Returns `None` if no certificate is configured.
fn server_tls(
    config: &EdgeConfig,
    tasks: &Tasks,
    clock: &Clock,
    metrics: &Metrics,
) -> Result<Option<ServerTls>, ServerTlsError> {
    if config.tls.certificate_file.is_none() {
        return Ok(None);
    }
    let tls = ServerTls::load_or_wait(&config.tls, clock);
    tls.watch(tasks, metrics)?;
    Ok(Some(tls))
}

fn collector(config: &EdgeConfig) -> Collector {
    let Trace { otlp, token_file, ca_file, sample } = config.trace.clone();
    let trust = move || tls::web(ca_file.as_deref()).map_err(|e| format!("{e}; check trace.ca_file"));
    Collector { url: otlp, token_file, trust: Box::new(trust), sample, mode: "edge", instance: config.node.id.clone() }
}
