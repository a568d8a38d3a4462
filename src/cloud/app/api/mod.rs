//! Serves the cloud's HTTP API for operators, and for gateways that join.
//!
//! ```text
//! request ─► console? ─► routes ─► access_control ─► body ─┬─► audit, stream, history; here: status, …
//!                                                          ├─► fleet: gateways and configuration; join
//!         response ◄─ operator_log (changes only) ◄────────┼─► models
//!                                                          └─► replays
//! ```
//! `names` gives the handlers IDs in the place of gateways' names.
//! The `openapi` module generates `openapi.json`, which describes every route.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use futures_util::Stream;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use warp::Filter as _;
use warp::http::{HeaderMap, HeaderValue, Method, StatusCode, header};

pub(super) use self::access_control::AccessControl;
use self::body::{Body, BodyBudget};
pub(super) use self::operator_log::OperatorLog;
use self::response::{ApiError, Query, json, typed};
use self::stream::{ConnectionSlot, run_until_shutdown};
use crate::export::Exports;
use crate::monitoring::Monitoring;
use crate::problems::ServerProblems;
use crate::replay::Replays;
use crate::scrub::Scrubber;
use crate::stream::LiveStream;
use tidegate_api::routes::{BodyKind, Operation, Prerequisite};
use tidegate_api::status::{Health, HealthStatus, Status};
use tidegate_audit::AuditAction;
use tidegate_backup::BackupMonitor;
use tidegate_cloud_config::{CloudConfig, Http};
use tidegate_clusters::ClusterMonitor;
use tidegate_common::listen::{BindError, BoundListener, SharedConnection};
use tidegate_common::net::client_slack;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::metrics::{self, Metrics};
use tidegate_common::observe::refusals::{self};
use tidegate_common::security::connection_limit::{ConnectionLimit, ConnectionPermit};
use tidegate_common::security::server::ServerTls;
use tidegate_common::security::strangers::Strangers;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EPISODES_LANE;
use tidegate_console::Page;
use tidegate_control::Control;
use tidegate_store::lane::TOPIC_PART;
use tidegate_store::lane_monitor::LaneMonitor;

mod access_control;
mod audit;
mod body;
mod confirmation;
mod descriptions;
mod device_configs;
mod erasures;
mod fleet;
mod forecast;
mod history;
mod imports;
mod join;
mod models;
mod names;
#[cfg(test)]
mod openapi;
mod operator_log;
pub mod operators;
mod record;
mod replays;
mod response;
mod roster;
mod routes;
mod rules;
pub mod sessions;
mod sites;
mod stream;

/// Maximum number of open API connections. When they are all taken, one without a credential gives way. Live stream
/// subscribers have a separate limit.
const CONNECTIONS_MAX: usize = 512;

/// Time limit for receiving the headers of a request. A slow link adds [`Peer::slack`].
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for a whole connection on the embedded broker's port, which serves one exchange with a gateway.
const BROKER_PORT_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum size of the read buffer, and so of a request's head, on the embedded broker's port. Hyper's default would
/// let the strangers on a full port take 1.6 GB.
const BROKER_PORT_BUFFER_BYTES: usize = 16 << 10;

const OPENAPI: &str = include_str!("openapi.json");

/// Time that responses in progress get to finish at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct ApiContext {
    pub monitors: Arc<[LaneMonitor]>,
    pub live: LiveStream,
    pub config: Arc<CloudConfig>,
    pub clock: Clock,
    pub monitoring: Monitoring,
    pub backup: BackupMonitor,
    /// `None` in a worker.
    pub scrubber: Option<Arc<Scrubber>>,
    pub clusters: ClusterMonitor,
    pub exports: Exports,
    /// Allows one record at a time, so that history still answers other questions.
    pub record_turn: Arc<tokio::sync::Mutex<()>>,
    pub metrics: Metrics,
    /// Task group for connections and for requests that change state.
    pub tasks: Tasks,
    pub control: Control,
    pub replays: Replays,
    pub bodies: BodyBudget,
    pub access: AccessControl,
    pub tls: Option<ServerTls>,
    pub operator_log: OperatorLog,
    pub problems: Arc<ServerProblems>,
}

/// The sources of the API's connections.
#[derive(Debug)]
pub struct Listener {
    bound: BoundListener,
    broker_port: Option<mpsc::UnboundedReceiver<SharedConnection>>,
}

impl Listener {
    pub fn local_addr(&self) -> SocketAddr {
        self.bound.local_addr()
    }

    /// Returns a queue for connections from the embedded broker's TLS port. They may only join and renew credentials.
    pub fn share(&mut self) -> mpsc::UnboundedSender<SharedConnection> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.broker_port = Some(receiver);
        sender
    }
}

/// Binds the API's address early, so that a port in use is reported before any slow startup work.
pub fn bind(config: &Http) -> Result<Listener, BindError> {
    Ok(Listener { bound: BoundListener::bind("HTTP", "http.listen", config.listen)?, broker_port: None })
}

/// Serves requests on `listener` until the task group stops.
pub(super) fn serve(Listener { bound: listener, broker_port }: Listener, shared: ApiContext) {
    let group = shared.tasks.clone();
    if let Some(connections) = broker_port {
        group.spawn("cloud api on the broker's port", serve_broker_port(connections, shared.clone()));
    }
    group.clone().spawn("cloud api", async move {
        let stopping = group.stopping().clone();
        let strangers = Strangers::default();
        let accepted = |stream, peer: SocketAddr, permit: ConnectionPermit| {
            let stranger = strangers.admit(peer.ip(), &permit, Limit::ApiConnections);
            let evicted = stranger.evicted();
            let slot = ConnectionSlot::new(permit, stranger);
            let work = handle_connection(stream, peer.ip(), slot, shared.clone(), group.clone());
            group.spawn_contained("cloud connection", async move {
                evicted.run_until_cancelled(work).await;
            });
        };
        listener.accept(ConnectionLimit::new(CONNECTIONS_MAX), Limit::ApiConnections, &stopping, accepted).await
    });
}

async fn serve_broker_port(
    mut connections: mpsc::UnboundedReceiver<SharedConnection>,
    shared: ApiContext,
) -> Result<(), Infallible> {
    while let Some(Some(connection)) = shared.tasks.stopping().run_until_cancelled(connections.recv()).await {
        let SharedConnection { stream, peer, slack, permit, stranger } = connection;
        let peer = Peer { from: peer.ip(), certificate: None, slack, is_on_broker_port: true };
        let work = serve_connection(stream, peer, shared.clone(), ConnectionSlot::default());
        shared.tasks.spawn_contained("cloud connection", async move {
            // A request can outlast its connection, and must not keep the slot after an eviction.
            let _permit = permit;
            let _ =
                tokio::time::timeout(BROKER_PORT_TIMEOUT + slack, stranger.evicted().run_until_cancelled(work)).await;
        });
    }
    Ok(())
}

async fn handle_connection(stream: TcpStream, from: IpAddr, slot: ConnectionSlot, shared: ApiContext, group: Tasks) {
    let peer = Peer { from, certificate: None, slack: client_slack(&stream), is_on_broker_port: false };
    match shared.tls.clone() {
        None => serve_connection(stream, peer, shared, slot.clone()).await,
        Some(tls) => match tls.accept(stream, HEADER_TIMEOUT + peer.slack).await {
            Ok((stream, certificate)) => {
                let certificate = certificate.map(|leaf| sha256(&leaf));
                // Boxed because the TLS future is larger, and plain connections should not pay for that.
                Box::pin(serve_connection(stream, Peer { certificate, ..peer }, shared, slot.clone())).await;
            }
            Err(error) => return tracing::debug!(%from, %error, "TLS handshake failed"),
        },
    }
    slot.hand_over(&group).await;
}

#[derive(Clone, Copy)]
struct Peer {
    from: IpAddr,
    /// SHA-256 of the client certificate, which the TLS handshake has verified.
    certificate: Option<[u8; 32]>,
    /// The time that the peer's link needs beyond the usual limits.
    slack: Duration,
    is_on_broker_port: bool,
}

/// Serves one connection until it closes or is handed over to the live stream.
async fn serve_connection<S>(stream: S, peer: Peer, shared: ApiContext, slot: ConnectionSlot)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let stopping = shared.tasks.stopping().clone();
    let mut server = http1::Builder::new();
    // The timer starts as soon as a request may arrive, so it also closes idle connections.
    server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT + peer.slack);
    if peer.is_on_broker_port {
        server.max_buf_size(BROKER_PORT_BUFFER_BYTES);
    }
    let filters = TowerToHyperService::new(warp::service(routes(shared, peer, slot.clone())));
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        // warp's filters expect a path, and this one has no route.
        if request.uri().path().is_empty() {
            *request.uri_mut() = hyper::Uri::from_static("/-");
        }
        filters.call(request)
    });
    let mut connection = std::pin::pin!(server.serve_connection(TokioIo::new(stream), service).with_upgrades());
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = slot.revoked() => return,
        () = stopping.cancelled() => {
            connection.as_mut().graceful_shutdown();
            match tokio::time::timeout(SHUTDOWN_GRACE, connection).await {
                Ok(ended) => ended,
                Err(_) => return,
            }
        }
    };
    if let Err(error) = ended {
        if error.is_parse_too_large() {
            refusals::report(Limit::HttpHead, peer.from.to_canonical());
        }
        tracing::debug!(%error, "connection ended");
    }
}

/// Builds a single catch-all route, because warp would answer its own rejections in plain text.
fn routes(
    shared: ApiContext,
    peer: Peer,
    slot: ConnectionSlot,
) -> impl warp::Filter<Extract = (warp::reply::Response,), Error = Infallible> + Clone {
    let query = warp::query::raw().or(warp::any().map(String::new)).unify();
    let head = warp::method().and(warp::path::full()).and(query).and(warp::header::headers_cloned());
    let upgrade = warp::ext::optional::<OnUpgrade>();
    let answered = head.and(upgrade).and(warp::body::stream()).then(
        move |method: Method, path: warp::path::FullPath, query: String, headers: HeaderMap, upgrade, body| {
            let shared = shared.clone();
            let held = slot.clone();
            async move {
                let has_cookie = headers.contains_key(header::COOKIE);
                let request = Request { method, path, query, headers, peer, upgrade, slot: held };
                let answer = respond(shared, request, body).await;
                let mut response =
                    answer.inspect_err(|problem| problem.report(peer.from)).unwrap_or_else(ApiError::response);
                if has_cookie {
                    // Unlike a token, a cookie does not keep a proxy from caching the response (RFC 9111 §3.5).
                    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
                }
                response
            }
        },
    );
    // These filters never reject a request, but their types allow it.
    let refuse = |_| async { Ok(ApiError::bad_request("the request cannot be read").response()) };
    answered.recover(refuse).unify()
}

struct Request {
    method: Method,
    path: warp::path::FullPath,
    query: String,
    headers: HeaderMap,
    peer: Peer,
    upgrade: Option<OnUpgrade>,
    slot: ConnectionSlot,
}

/// A request that has passed routing and access control.
struct AuthorizedRequest<'r> {
    operation: Operation,
    /// The values of the path's placeholders, in their order.
    path_values: &'r [&'r str],
    query: &'r Query,
    /// Name of the operator. Never empty for a request that changes state.
    by: &'r str,
}

async fn respond<B: Buf + Send + 'static>(
    shared: ApiContext,
    request: Request,
    body: impl Stream<Item = Result<B, warp::Error>> + Send + 'static,
) -> Result<warp::reply::Response, ApiError> {
    // A proxy sends the requests of several operators over one connection.
    request.slot.forget_credential();
    let path = request.path.as_str();
    if request.peer.is_on_broker_port && path != Operation::Join.route().path {
        return Err(ApiError::not_found("this port serves only gateways; use the address of http.listen"));
    }
    if shared.config.cloud.is_worker() {
        routes::require_served_by_worker(path)?;
    }
    if let (&(Method::GET | Method::HEAD), Some(file)) = (&request.method, Page::Cloud.respond(path, &request.headers))
    {
        return Ok(file.map(Into::into));
    }
    let (operation, mut values) = routes::find(&request.method, path)?;
    let route = operation.route();
    let by = shared.access.authorize(operation, &request)?;
    if route.role != operators::Role::Guest {
        request.slot.trust();
    }
    if is_long_transfer(operation) && !by.is_empty() {
        request.slot.only_while(shared.access.credential_check(&request));
    }
    let mut query = Query::parse(&request.query)?;
    query.reject_unknown(route.query)?;
    let tasks = shared.tasks.clone();
    // Boxed because some handlers' futures are too large for a thread's stack, and stream subscribers do not need that
    // memory.
    let answered = Box::pin(async move {
        wait_for_start(&shared, route.prerequisite, &query).await;
        let resolved = names::resolve_address(&shared, operation, &mut values, &mut query);
        let values: Vec<&str> = values.iter().map(String::as_str).collect();
        let authorized = AuthorizedRequest { operation, path_values: &values, query: &query, by: &by };
        let answer = match resolved {
            Ok(()) => dispatch(&shared, &request, &authorized, body).await,
            Err(problem) => Err(problem),
        };
        if operation.is_logged() {
            shared.operator_log.write(&request, &by, &answer).await;
        }
        answer
    });
    if route.method == "GET" {
        return answered.await;
    }
    // Run changes in a separate task. hyper drops the response future when the client disconnects, and a change must
    // not stop halfway.
    let (sender, receiver) = oneshot::channel();
    let change = async move {
        // The client may have disconnected.
        let _ = sender.send(answered.await);
    };
    tasks.spawn_contained("operator request", run_until_shutdown(tasks.stopping().clone(), change));
    receiver.await.unwrap_or_else(|_| {
        let text = "the process stopped or failed before the result of the request was known; check the current state \
             before you retry";
        Err(ApiError::unavailable(text))
    })
}

/// Returns whether a slow client can make the request last for hours. The live stream checks credentials by itself.
fn is_long_transfer(operation: Operation) -> bool {
    matches!(
        operation,
        Operation::PublishModel
            | Operation::ExportEvents
            | Operation::GetRecord
            | Operation::CreateReplay
            | Operation::TriggerReplay
    )
}

/// Holds an operator's request briefly while this process reads the topics that it needs for the first time.
async fn wait_for_start(shared: &ApiContext, prerequisite: Prerequisite, query: &Query) {
    /// Enough for a small fleet. After that, the handlers respond with 503.
    const WAIT_MAX: Duration = Duration::from_secs(5);
    const POLL_INTERVAL: Duration = Duration::from_millis(50);
    let is_starting = || match prerequisite {
        Prerequisite::Catalog => shared.control.models.catalog.is_starting() || shared.control.replica.is_starting(),
        Prerequisite::Fleet => shared.control.replica.is_starting(),
        Prerequisite::Nothing => query.get("gateway").is_some() && shared.control.replica.is_starting(),
    };
    let until = tokio::time::Instant::now() + WAIT_MAX;
    while is_starting() && tokio::time::Instant::now() < until {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn dispatch<B: Buf>(
    shared: &ApiContext,
    request: &Request,
    authorized: &AuthorizedRequest<'_>,
    body: impl Stream<Item = Result<B, warp::Error>>,
) -> Result<warp::reply::Response, ApiError> {
    let route = authorized.operation.route();
    let body = match route.body {
        BodyKind::Nothing => Body::default(),
        BodyKind::Json(bytes_max) => {
            body::expect_json(&request.headers, bytes_max)?;
            if route.role == operators::Role::Guest {
                // Strangers could exhaust any shared budget. These bodies are small, and each needs a connection.
                BodyBudget::new(bytes_max).read(body, bytes_max).await?
            } else {
                shared.bodies.read(body, bytes_max).await?
            }
        }
        BodyKind::Model => {
            body::expect_model(&request.headers)?;
            return Box::pin(models::accept_upload(&shared.control, authorized, body)).await;
        }
    };
    let resolved = names::resolve_body(shared, authorized.operation, &body.bytes)?;
    handle(shared, request, authorized, resolved.as_deref().unwrap_or(&body.bytes)).await
}

async fn handle(
    shared: &ApiContext,
    request: &Request,
    authorized: &AuthorizedRequest<'_>,
    bytes: &[u8],
) -> Result<warp::reply::Response, ApiError> {
    use Operation::*;
    match authorized.operation {
        ListModels | GetModel | PublishModel | AssignModel | CreateModelRollout | ListItemsInUse => {
            Box::pin(models::handle(&shared.control, authorized, bytes)).await
        }
        AcceptGaps => audit::handle_action(shared, AuditAction::Accept, bytes, authorized.by).await,
        CloseStreams => audit::handle_action(shared, AuditAction::Close, bytes, authorized.by).await,
        GetGreeting | Join | ListJoinTokens | CreateJoinToken | RevokeJoinToken | ListUnknownKeys => {
            Box::pin(join::handle(shared, authorized, request.peer.from, bytes)).await
        }
        PreviewCoverage => Box::pin(descriptions::preview(shared, request, bytes)).await,
        ListRules | GetCoverage | ListWatches | ListReceivers | DryRunRules => {
            Box::pin(rules::handle(shared, authorized, bytes)).await
        }
        ListDevices | GetSeries | CompareDevices | ListEvents | GetExport | ListAlerts | TestReceivers
        | AcknowledgeAlerts | AddSilence | RemoveSilence => Box::pin(history::handle(shared, authorized, bytes)).await,
        GetRecord => Box::pin(record::download(shared, authorized.query)).await,
        ListEpisodes => Box::pin(record::list_episodes(shared, authorized.query)).await,
        StartRepair => request_repair(shared, bytes),
        GetForecast => Box::pin(forecast::handle(shared)).await,
        ListSites => Box::pin(sites::handle(shared, authorized.query)).await,
        GetDescriptions | ChangeDescriptions => {
            Box::pin(descriptions::handle(shared, request, authorized, bytes)).await
        }
        ListDeviceConfigs | GetDeviceConfig | SetDeviceConfigs | UnsetDeviceConfigs => {
            Box::pin(device_configs::handle(&shared.control, authorized, bytes)).await
        }
        ListOperators | AddOperator | RemoveOperator => Box::pin(roster::handle(shared, authorized, bytes)).await,
        CreateSignInLink | SignIn | SignOut => {
            Box::pin(sessions::http::handle(shared, request, authorized, bytes)).await
        }
        ImportEvents => Box::pin(imports::handle(shared, authorized, bytes)).await,
        ListErasures | CreateErasure => Box::pin(erasures::handle(shared, authorized, bytes)).await,
        ListReplays | GetReplay | CreateReplay | StopReplay | TriggerReplay | StopTriggeredReplay => {
            replays::handle(&shared.replays, authorized, bytes)
        }
        ListGateways | GetGateway | RemoveGateway | ApproveGateway | RevokeGateway | ReplaceGateway | SetGateway
        | SendCommand | SendRequest | GetAnswer | GetAnswerText | GetDeviceList | StoreDeviceList | ListDocuments
        | GetDocument | GetDocumentText | StoreDocument | ListRollouts | GetRollout | ActOnRollout | GetRolloutLog
        | GetDirectories | ReplaceDirectories => Box::pin(fleet::handle(shared, authorized, bytes)).await,
        CreateRollout => Box::pin(fleet::create_rollout(shared, request, authorized, bytes)).await,
        GetAudit => Ok(json(StatusCode::OK, &audit::handle(shared, authorized.query)?)),
        ExportEvents => history::export(shared, request, authorized.query),
        StreamEvents => stream::subscribe(shared, request, authorized),
        GetNames => Ok(json(StatusCode::OK, &names::list(shared)?)),
        GetStatus => Ok(json(StatusCode::OK, &status(shared))),
        GetOperator => Ok(json(StatusCode::OK, &shared.access.operator(request)?)),
        GetOperatorLog => Ok(json(StatusCode::OK, &shared.operator_log.newest(authorized.query.limit()?)?)),
        // Liveness ignores the broker: a broker outage must not get the cloud process restarted.
        CheckLiveness => Ok(json(StatusCode::OK, &Health { status: HealthStatus::Alive })),
        CheckReadiness => ready(shared, request),
        GetMetrics => metrics_text(shared),
        GetOpenApi => Ok(typed(StatusCode::OK, "application/json", OPENAPI.to_owned())),
    }
}

/// Returns a 404 for a route that is in the route table but has no handler. A test of the whole API checks that no such
/// route exists.
fn no_handler(request: &AuthorizedRequest<'_>) -> ApiError {
    ApiError::not_found(format!("no handler for {:?}", request.operation))
}

/// A tenant that was provisioned without the built-in lane must not take the process out of service.
fn is_unprovisioned(lane: &tidegate_api::status::LaneStatus) -> bool {
    lane.lane == EPISODES_LANE && lane.problems.contains_key(TOPIC_PART)
}

fn request_repair(shared: &ApiContext, bytes: &[u8]) -> Result<warp::reply::Response, ApiError> {
    let scrubber = shared.scrubber.as_ref().ok_or_else(|| ApiError::not_found("only the control process repairs"))?;
    scrubber.request_repair(body::parse_json(bytes)?);
    Ok(json(StatusCode::OK, &scrubber.status()))
}

fn status(shared: &ApiContext) -> Status {
    // This comes first, so that the damage is no older than the end of a repair.
    let scrub = shared.scrubber.as_ref().map(|scrubber| scrubber.status());
    let lanes: Vec<_> = shared.monitors.iter().map(LaneMonitor::status).collect();
    let ready = lanes.iter().all(|lane| lane.ready || is_unprovisioned(lane));
    Status {
        ready,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        listeners: shared.live.listeners(),
        lanes,
        control: shared.problems.check_control(),
        problems: shared.problems.list().problems,
        advice: shared.problems.advice(),
        refused: refusals::summaries(),
        backup: shared.backup.status(),
        damage: tidegate_api::damage::list(),
        scrub,
        clusters: shared.clusters.status(),
    }
}

/// Handles `/readyz`. The reasons name addresses and paths, so only a client that may read `/v1/status` gets them.
fn ready(shared: &ApiContext, request: &Request) -> Result<warp::reply::Response, ApiError> {
    let status = status(shared);
    if status.ready {
        return Ok(json(StatusCode::OK, &Health { status: HealthStatus::Ready }));
    }
    if !shared.access.may_view(request) {
        return Err(ApiError::unavailable("not every lane is being stored; send a viewer's token to see the reason"));
    }
    let reasons = status.lanes.iter().filter(|lane| !lane.ready).map(|lane| {
        let problems: Vec<_> =
            lane.problems.iter().map(|(part, problem)| format!("{part}: {}", problem.text)).collect();
        let reason = if problems.is_empty() { "connecting".to_owned() } else { problems.join("; ") };
        format!("lane {} in sink {}: {reason}", lane.lane, lane.sink)
    });
    Err(ApiError::unavailable(reasons.collect::<Vec<_>>().join(" | ")))
}

fn metrics_text(shared: &ApiContext) -> Result<warp::reply::Response, ApiError> {
    let text = shared.metrics.text();
    let text =
        text.map_err(|_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "the metrics could not be written"))?;
    Ok(typed(StatusCode::OK, metrics::CONTENT_TYPE, text))
}

fn lane_exists(shared: &ApiContext, lane: Option<&str>) -> Result<(), ApiError> {
    let known = |name: &str| shared.monitors.iter().any(|monitor| &**monitor.lane() == name);
    match lane {
        Some(name) if !known(name) => {
            let mut lanes: Vec<_> = shared.monitors.iter().map(|monitor| monitor.lane().to_string()).collect();
            lanes.sort();
            lanes.dedup();
            Err(ApiError::not_found(format!("unknown lane {name:?}; the lanes are {}", lanes.join(", "))))
        }
        _ => Ok(()),
    }
}
