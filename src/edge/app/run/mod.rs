//! Builds the edge from its configuration. Components start in dependency order, and stop in an order that loses no
//! events.

mod known_time;
mod running_edge;
mod status_line;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use running_edge::RunningEdge;

use crate::agents::startup::{AgentContext, ConfigInput, StartupPlan};
use crate::upgrade::programs::Programs;
use tidegate_analytics::alerts::{Alerts, AlertsContext};
use tidegate_analytics::inference::Inference;
use tidegate_analytics::summaries::{Summaries, SummariesContext};
use tidegate_commands::Commands;
use tidegate_common::observe::limit::Side;
use tidegate_common::observe::logs::Logs;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::refusals;
use tidegate_common::observe::status::Links;
use tidegate_common::security::certificates::ClientCertificateMonitor;
use tidegate_common::security::server::{ServerTls, ServerTlsError};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::{
    AppError, StopSignals, exit_result, listen_for_reloads, restart, run, setup, unavailable,
};
use tidegate_common::sys::sd_notify;
use tidegate_common::sys::service::Service;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_downlink::agent::Status;
use tidegate_downlink::link::{self, Link};
use tidegate_fleet::health::Health;
use tidegate_identity::Authenticator;
use tidegate_ingest::bridge::BridgeManager;
use tidegate_ingest::http::health::{self, CredentialExpiries, Vitals};
use tidegate_ingest::http::{HttpContext, HttpServer};
use tidegate_ingest::http_settings::Settings;
use tidegate_ingest::listeners::{Listeners, LocalSockets, Servers};
use tidegate_ingest::losses::{LossSources, Losses};
use tidegate_ingest::modbus::ModbusDevices;
use tidegate_ingest::mqtt::event_forwarder::EventForwarder;
use tidegate_ingest::mqtt::local_publisher::LocalPublisher;
use tidegate_ingest::mqtt::refused::{self, RefusedMessages, ReleaseContext};
use tidegate_ingest::mqtt::{MqttContext, MqttServer, SharedBroker};
use tidegate_ingest::router::Router;
use tidegate_membership::{InProcessCloud, Membership, MembershipContext};
use tidegate_mqtt::broker::Source;
use tidegate_storage::journal::JournalMetricsFamily;
use tidegate_storage::outbox::Outbox;
use tidegate_storage::state::StateStore;
use tidegate_uplink::{LinkUser, Uplink};

/// Time limit for finishing in-flight requests at shutdown.
const STOP_INGEST_MAX: Duration = Duration::from_secs(10);
/// Time limit for the uplink to wait for receipts at shutdown. Unconfirmed events are sent again after the next start.
const STOP_UPLINK_MAX: Duration = Duration::from_secs(8);

/// Time after which a start no longer counts as failed.
const GOOD_START: Duration = Duration::from_secs(30);

/// Runs the gateway until it receives a stop signal, and returns once all data is on disk and all files are closed.
///
/// For a new name or key, an upgrade or an operator's request, it stops in the same way and executes the program again.
pub fn edge(source: ConfigInput, logs: Logs) -> Result<(), AppError> {
    let archive = logs.archive().clone();
    let prepared = PreparedGateway::new(source, logs)?;
    let result = run(async {
        let stop = StopSignals::listen()?;
        let stop_during_restart = StopSignals::listen()?;
        let gateway = prepared.start().await?;
        let tasks = gateway.tasks();
        let service = Service::ready(&gateway.ingest, gateway.status_line());
        tokio::select! {
            biased;
            () = stop.requested(&tasks, service) => return exit_result(&tasks, gateway.stop().await),
            () = gateway.restart_requested() => sd_notify::reloading(),
        }
        exit_result(&tasks, gateway.stop().await)?;
        archive.flush();
        if stop_during_restart.has_arrived() { Ok(()) } else { Err(restart()) }
    });
    if let Err(error) = &result {
        archive.note(&format!("the gateway ends with an error: {error}"));
    }
    archive.flush();
    result
}

/// A gateway that has bound its ports and chosen its configuration, but does not serve yet.
///
/// The state saved on disk determines whether the local or a pushed configuration runs. SIGHUP reloads the local
/// configuration and applies every change that needs no restart.
pub struct PreparedGateway {
    source: ConfigInput,
    plan: StartupPlan,
    sockets: LocalSockets,
    logs: Logs,
    own_cloud: Option<Arc<dyn InProcessCloud>>,
}

impl PreparedGateway {
    pub fn new(mut source: ConfigInput, logs: Logs) -> Result<Self, AppError> {
        // Bind the ports before any slow work, so that a wrong address fails immediately. A port in use may be free a
        // moment later, when the previous process has exited. These are the local addresses, so a failure here
        // does not count as a start of a document on trial.
        let sockets = LocalSockets::bind(source.local.config()).map_err(unavailable)?;
        // A join token decides the name, which the first event already needs.
        if tidegate_membership::prepare(&source.local) {
            source.local = source.local.refreshed().map_err(unavailable)?;
        }
        let plan = StartupPlan::load(&source)?;
        // The store's lock shows that no other process uses the directory.
        if plan.store.is_some() {
            logs.archive().open(&source.local.config().gateway.data_dir);
        }
        if plan.startup.config.log != source.local.config().log {
            logs.set(&plan.startup.config.log.level).map_err(|e| AppError::Setup(e.to_string()))?;
        }
        Ok(Self { source, plan, sockets, logs, own_cloud: None })
    }

    /// Makes the gateway join and renew at `cloud`, whatever addresses its trust bundle has.
    pub fn set_own_cloud(&mut self, cloud: Arc<dyn InProcessCloud>) {
        self.own_cloud = Some(cloud);
    }

    /// Opens the stores, starts the uplink, and then serves the ports.
    pub async fn start(self) -> Result<Gateway, AppError> {
        start(self).await
    }
}

/// A gateway that serves devices, until [`Gateway::stop`].
pub struct Gateway {
    /// The address for plain HTTP.
    pub http: SocketAddr,
    ingest: Tasks,
    uplink: Tasks,
    links: Links,
    membership: Membership,
    stores: Stores,
}

/// The parts that write to disk when the gateway stops.
struct Stores {
    outbox: Outbox,
    commands: Commands,
    state_store: StateStore,
    broker: SharedBroker,
    forwarder: EventForwarder,
    refused: RefusedMessages,
    losses: Losses,
}

impl Gateway {
    /// Returns the task groups whose failure must stop the process.
    pub fn tasks(&self) -> [&Tasks; 2] {
        [&self.ingest, &self.uplink]
    }

    /// Completes when the gateway needs the program to be started again.
    pub async fn restart_requested(&self) {
        self.membership.restart_requested().await;
    }

    /// Returns a function that formats the current status for the service manager.
    pub fn status_line(&self) -> impl Fn() -> String + Send + use<> {
        let outbox = self.stores.outbox.clone();
        let links = self.links.clone();
        move || status_line::edge_line(&outbox.status(), &links.snapshot(), links.membership())
    }

    /// Shuts down in order: ingest first, which finishes and commits in-flight requests, then the uplink, and the
    /// outbox last. Returns `false` if some tasks did not stop in time.
    pub async fn stop(&self) -> bool {
        let has_ingest_stopped = self.ingest.stop(STOP_INGEST_MAX).await;
        let has_uplink_stopped = self.uplink.stop(STOP_UPLINK_MAX).await;
        self.stores.close().await;
        has_ingest_stopped && has_uplink_stopped
    }
}

impl Stores {
    async fn close(&self) {
        self.forwarder.last_values().save().await;
        self.forwarder.sparkplug().save().await;
        self.forwarder.hubs().save().await;
        self.losses.close().await;
        self.commands.close().await;
        self.state_store.close().await;
        self.refused.close().await;
        self.broker.close().await;
        self.outbox.close().await;
    }
}

async fn start(prepared: PreparedGateway) -> Result<Gateway, AppError> {
    let PreparedGateway { source, plan, sockets, logs, own_cloud } = prepared;
    let config = plan.startup.config.clone();
    let clock = Clock::system();
    plan.log();
    let hang_up = listen_for_reloads()?;
    known_time::restore(&config.gateway.data_dir, &clock);
    tidegate_common::net::keep_last_addresses(&config.gateway.data_dir);
    let metrics = Metrics::of_process(&clock);
    let ingest = Tasks::new();
    let authenticator = Authenticator::start(&ingest, &config, clock.clone(), &metrics).map_err(setup)?;
    let tls = server_tls(&config, &ingest, &clock, &metrics).map_err(setup)?;
    let components = Components::open(&config, &clock, &metrics, &ingest, &authenticator)?;
    let Components { outbox, router, commands, state_store, broker, forwarder, local, inference, .. } = components;
    let Components { bridges, modbus, alerts, journals, refused, .. } = components;
    refusals::start(&ingest, Side::Edge, &config.gateway.data_dir, &metrics);
    let links = Links::default();
    let uplink = Tasks::new();
    let http = sockets.http_address().unwrap_or(config.http.listen);
    let mut edge = RunningEdge {
        summaries: summaries(&config, &outbox, &router, &alerts, &links, &clock),
        listeners: Listeners::open(&ingest, &config, sockets),
        outbox: outbox.clone(),
        router,
        forwarder: forwarder.clone(),
        uplink: Uplink::new(links.clone(), clock.clone(), &metrics),
        bridges,
        modbus,
        inference: inference.clone(),
        alerts,
        authenticator,
        broker: broker.clone(),
        certificates: ClientCertificateMonitor::start(&ingest, &metrics),
        http: Settings::new(&config.http),
        logs,
        clock,
        tasks: ingest.clone(),
        uplink_tasks: uplink.clone(),
        config: config.clone(),
        allowlist: plan.address_allowlist(&source.local),
        on_trial: None,
        probes: Arc::default(),
        partly_applied: false,
    };
    let mqtt_context = mqtt_context(&config, &edge, &commands, &refused, tls.clone());
    edge.start().await.map_err(setup)?;
    log_started(&config, http);
    let http_context = http_context(&edge, &commands, &state_store, local, tls, journals, &metrics);
    let losses = http_context.vitals.losses().clone();
    let serve = edge.listeners.starter();
    // The config agent starts before the listeners, so that a ready gateway shows its committed configuration.
    let context = agent_context(edge, &source, &http_context, &refused, own_cloud);
    let membership = context.membership.clone();
    plan.start_agents(source, context, &metrics, hang_up)?;
    refused.start(&ingest, release_context(&mqtt_context, &http_context));
    watch_routes(&uplink);
    note_good_start(&ingest, &config.gateway.data_dir);
    inference.wait_until_loaded().await;
    serve(start_servers(&ingest, mqtt_context, http_context));
    let stores = Stores { outbox, commands, state_store, broker, forwarder, refused, losses };
    Ok(Gateway { http, ingest, uplink, links, membership, stores })
}

fn summaries(
    config: &EdgeConfig,
    outbox: &Outbox,
    router: &Router,
    alerts: &Alerts,
    links: &Links,
    clock: &Clock,
) -> Summaries {
    let tables = alerts.tables();
    let router = router.clone();
    Summaries::new(SummariesContext {
        gateway: config.gateway.id.clone(),
        data_dir: config.gateway.data_dir.clone(),
        outbox: outbox.clone(),
        lane_for: Arc::new(move |event_type| router.table().lane_for(event_type).lane().to_owned()),
        links: links.clone(),
        clock: clock.clone(),
        series_tables: Arc::new(move || tables.borrow().all()),
    })
}

fn start_servers(tasks: &Tasks, mqtt_context: MqttContext<'_>, http_context: HttpContext) -> Servers {
    let config = mqtt_context.config;
    let mqtt = MqttServer::start(tasks, mqtt_context, &http_context.metrics, config.http.max_connections);
    let http = HttpServer::start(tasks, config, http_context, mqtt.connections_requested());
    Servers { http, mqtt }
}

fn http_context(
    edge: &RunningEdge,
    commands: &Commands,
    state_store: &StateStore,
    local: LocalPublisher,
    tls: Option<ServerTls>,
    journals: JournalMetricsFamily,
    metrics: &Metrics,
) -> HttpContext {
    HttpContext {
        gateway: edge.config.gateway.id.clone(),
        router: edge.router.clone(),
        outbox: edge.outbox.clone(),
        links: edge.uplink.links().clone(),
        clock: edge.clock.clone(),
        metrics: metrics.clone(),
        http: edge.http.clone(),
        max_event: edge.config.outbox.max_event,
        commands: commands.clone(),
        state: state_store.clone(),
        upstream: edge.forwarder.clone(),
        local: Some(local),
        authenticator: edge.authenticator.clone(),
        tls,
        bridges: edge.bridges.statuses(),
        modbus: Some(edge.modbus.clone()),
        alerts: Some(edge.alerts.clone()),
        summaries: Some(edge.summaries.clone()),
        ready: Arc::new(AtomicBool::new(true)),
        downlink: Status::default(),
        vitals: vitals(edge, journals),
    }
}

fn vitals(edge: &RunningEdge, journals: JournalMetricsFamily) -> Vitals {
    let data_dir = &edge.config.gateway.data_dir;
    let fallback = Programs::of(data_dir).fallback();
    let sources = LossSources {
        journals,
        inference: edge.inference.clone(),
        forwarder: edge.forwarder.clone(),
        authenticator: edge.authenticator.clone(),
        broker: edge.broker.clone(),
    };
    let losses = Losses::start(&edge.tasks, data_dir, sources);
    let credentials =
        CredentialExpiries { certificates: Some(edge.certificates.expiries()), token_s: edge.uplink.token_expiry() };
    Vitals::start(data_dir, edge.inference.clone(), fallback, edge.listeners.faults().clone(), losses, credentials)
}

/// Tells the launcher that this start has worked, after a while or at a clean stop.
fn note_good_start(tasks: &Tasks, data_dir: &Path) {
    let programs = Programs::of(data_dir);
    let group = tasks.clone();
    tasks.spawn_contained("good start", async move {
        group.stopping().run_until_cancelled(tokio::time::sleep(GOOD_START)).await;
        if group.failure().is_none() {
            let _ = spawn_blocking(move || programs.clear_failed_starts()).await;
        }
    });
}

/// Makes failed links try again as soon as the machine has a new address or route.
fn watch_routes(tasks: &Tasks) {
    let stopping = tasks.stopping().clone();
    tasks.spawn_contained("route changes", async move {
        if let Some(Err(error)) = stopping.run_until_cancelled(tidegate_common::net::watch_routes()).await {
            tracing::warn!(%error, "cannot watch the network's routes; after a long outage, reconnecting takes longer");
        }
    });
}

fn mqtt_context<'c>(
    config: &'c EdgeConfig,
    edge: &RunningEdge,
    commands: &Commands,
    refused: &RefusedMessages,
    tls: Option<ServerTls>,
) -> MqttContext<'c> {
    MqttContext {
        config,
        broker: edge.broker.clone(),
        forwarder: edge.forwarder.clone(),
        commands: commands.clone(),
        refused: refused.clone(),
        outbox: edge.outbox.clone(),
        links: edge.uplink.links().clone(),
        authenticator: edge.authenticator.clone(),
        tls,
        http: edge.http.clone(),
    }
}

fn release_context(mqtt: &MqttContext<'_>, http: &HttpContext) -> ReleaseContext {
    ReleaseContext {
        gateway: http.gateway.clone(),
        forwarder: mqtt.forwarder.clone(),
        authenticator: mqtt.authenticator.clone(),
        downlink: http.downlink.clone(),
    }
}

/// Collects the dependencies of the task that applies configuration pushed from the cloud.
///
/// Its connection to the cloud runs in the uplink's task group, so it outlives ingest and can send the final `Leaving`
/// report.
fn agent_context(
    mut edge: RunningEdge,
    source: &ConfigInput,
    gateway: &HttpContext,
    refused: &RefusedMessages,
    own_cloud: Option<Arc<dyn InProcessCloud>>,
) -> AgentContext<RunningEdge> {
    let HttpContext { downlink: status, clock, commands, ref metrics, .. } = gateway.clone();
    let gateway = gateway.clone();
    let refused = refused.clone();
    let health = Box::new(move || Health { refused: refused.status(), ..health::check(&gateway) });
    let multiplexer = edge.uplink.multiplexer(&edge.uplink_tasks);
    let (link, link_events) =
        Link::start(&edge.uplink_tasks, multiplexer, clock.clone(), link::ControlLinkMetrics::new(metrics));
    link.report_denials_to(edge.uplink.links().clone());
    let inference = edge.inference.clone();
    let publisher = Arc::new(edge.broker.clone());
    let links = edge.uplink.links().clone();
    let traffic = edge.uplink.counter(LinkUser::Control);
    let context = MembershipContext { outbox: edge.outbox.clone(), links, traffic, clock: clock.clone(), own_cloud };
    let membership = Membership::start(&edge.tasks, &source.local, context, metrics);
    AgentContext {
        tasks: edge.tasks.clone(),
        edge,
        link,
        link_events,
        status,
        clock,
        commands,
        inference,
        publisher,
        membership,
        health,
    }
}

struct Components {
    outbox: Outbox,
    router: Router,
    commands: Commands,
    state_store: StateStore,
    broker: SharedBroker,
    forwarder: EventForwarder,
    refused: RefusedMessages,
    local: LocalPublisher,
    bridges: BridgeManager,
    modbus: ModbusDevices,
    inference: Inference,
    alerts: Alerts,
    journals: JournalMetricsFamily,
}

impl Components {
    /// Opens all stores and starts their background tasks.
    fn open(
        config: &EdgeConfig,
        clock: &Clock,
        metrics: &Metrics,
        tasks: &Tasks,
        authenticator: &Authenticator,
    ) -> Result<Self, AppError> {
        let (outbox, _hold) = Outbox::open_for_followers(config, clock, metrics).map_err(unavailable)?;
        let router = Router::new(&config.lanes, &outbox).map_err(setup)?;
        let journals = JournalMetricsFamily::new(metrics);
        let results = Arc::new(router.clone());
        let commands = Commands::open(config, clock, metrics, journals.of("commands"), results).map_err(unavailable)?;
        let state_store = StateStore::open(config, clock, journals.of("state")).map_err(unavailable)?;
        let broker = SharedBroker::open(config, clock, &journals, authenticator).map_err(unavailable)?;
        let forwarder = EventForwarder::new(config, &router, clock.clone());
        let refused = RefusedMessages::open(config, outbox.codec(), clock, journals.of(refused::JOURNAL));
        let local = LocalPublisher::new(broker.clone(), config);
        let bridges = BridgeManager::new(forwarder.clone(), local.clone(), clock.clone(), metrics);
        let modbus = ModbusDevices::new(&config.gateway.id, router.clone(), commands.clone(), clock.clone(), metrics);
        let retry_outbox = outbox.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("dead letters", async move { retry_outbox.run_dead_letter_retries(stopping).await });
        tasks.spawn_contained("bridge values", forwarder.last_values().keep_saved(tasks.stopping().clone()));
        let saving = known_time::keep_saved(config.gateway.data_dir.clone(), clock.clone(), tasks.stopping().clone());
        tasks.spawn_contained("known time", saving);
        let rebirths = broker.clone();
        let request_rebirth = move |message| rebirths.publish_nowait(Source::Gateway, message);
        forwarder.sparkplug().start(tasks, &config.gateway.data_dir, request_rebirth);
        forwarder.sparkplug().register(metrics);
        forwarder.hubs().start(tasks);
        authenticator.withdraw_commands(tasks, &commands);
        commands.start(tasks);
        commands.publish_to(tasks, Arc::new(broker.clone()));
        state_store.start(tasks);
        let parts = AlertsContext {
            outbox: outbox.clone(),
            publisher: Arc::new(broker.clone()),
            authenticator: authenticator.clone(),
            clock: clock.clone(),
        };
        let alerts = Alerts::start(tasks, config, parts);
        let inference = Inference::new(config, metrics);
        let for_alarms = router.clone();
        inference.attach(&outbox, alerts.tables(), move |ty| for_alarms.table().lane_for(ty).clone());
        Ok(Self {
            outbox,
            router,
            commands,
            state_store,
            broker,
            forwarder,
            refused,
            local,
            bridges,
            modbus,
            inference,
            alerts,
            journals,
        })
    }
}

fn log_started(config: &EdgeConfig, http: SocketAddr) {
    let version = env!("CARGO_PKG_VERSION");
    let dir = config.gateway.data_dir.display();
    tracing::info!(gateway = config.gateway.id, %http, data_dir = %dir, version, "edge started");
    if config.uplink.pulsar.is_empty() && config.joined.is_none() {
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
