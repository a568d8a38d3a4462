//! Serves one HTTP connection with hyper, and dispatches its requests to the ingest, command, Dapr and admin handlers.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future;
use http_body_util::{BodyExt, Either};
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_util::either;

use super::client::ClientAuth;
use super::commands;
use super::dapr;
use super::events::{self, Target};
use super::problem::{self, HttpResponse, ResponseBody};
use super::stall_guard::StallGuard;
use super::timer::ConnectionTimer;
use super::{ServerState, admin, influx};
use crate::ingest::gauge_guard::GaugeGuard;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_common::security::server::ServerTls;
use tidegate_decode::rejection::Rejection;

/// Time allowed for an in-flight request to finish during shutdown.
///
/// A commit takes milliseconds. A body that is still arriving is not acknowledged, so the sender retries it.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Maximum size of hyper's buffer per connection, in bytes, which also limits the request head.
///
/// 32 extension attributes of 1 KiB each would be valid but are unrealistic. With hyper's default of 400 KiB, 10,000
/// slow clients could use 4 GB.
const BUFFER_BYTES_MAX: usize = 32 << 10;

/// A plain or TLS stream. Using one type avoids compiling hyper's connection code twice.
type Stream = either::Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Serves HTTP on accepted TCP streams. Cheap to clone.
#[derive(Clone)]
pub struct Server {
    shared: Arc<ServerState>,
    http: http1::Builder,
    pages: admin::AdminRoutes,
}

impl Server {
    pub fn new(shared: Arc<ServerState>) -> Self {
        let mut http = http1::Builder::new();
        http.max_buf_size(BUFFER_BYTES_MAX)
            // A client may close its write half after the request and still expect the response.
            .half_close(true);
        let pages = admin::routes(&shared);
        Self { shared, http, pages }
    }

    /// Serves `stream` until either side closes it or the gateway stops.
    pub fn connection(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        tls: Option<ServerTls>,
    ) -> impl Future<Output = ()> + Send + 'static {
        match tls {
            None => future::Either::Left(self.serve(Stream::Left(stream), self.client(peer), peer)),
            // Boxed, so that the TLS state does not enlarge the future of a plain connection.
            Some(tls) => future::Either::Right(Box::pin(self.clone().serve_tls(stream, peer, tls))),
        }
    }

    fn client(&self, peer: SocketAddr) -> ClientAuth {
        ClientAuth::new(peer, self.shared.gateway.authenticator.clone(), self.shared.gateway.http.clone())
    }

    async fn serve_tls(self, stream: TcpStream, peer: SocketAddr, tls: ServerTls) {
        let stopping = self.shared.stopping.child_token();
        let accepted = tokio::select! {
            accepted = tls.accept(stream, self.shared.gateway.http.current().header_timeout) => accepted,
            () = stopping.cancelled() => return,
        };
        match accepted {
            Ok((stream, certificate)) => {
                let stream = Stream::Right(Box::new(stream));
                self.serve(stream, self.client(peer).over_tls(certificate), peer).await;
            }
            Err(reason) => {
                self.shared.counters.tls_failed.inc();
                tracing::debug!(%peer, %reason, "TLS handshake failed");
            }
        }
    }

    fn serve(
        &self,
        stream: Stream,
        caller: ClientAuth,
        peer: SocketAddr,
    ) -> impl Future<Output = ()> + Send + use<> + 'static {
        let unread = Arc::new(AtomicBool::new(false));
        let io = TokioIo::new(StallGuard::new(stream, unread.clone()));
        let shared = &self.shared;
        let (pages, timer) = (self.pages.clone(), ConnectionTimer::default());
        let client = Arc::new(Client { shared: shared.clone(), pages, caller, timer: timer.clone(), unread });
        shared.counters.connections.inc();
        let open = GaugeGuard::new(&shared.counters.connections_open);
        // Use a child token, because with the shared token every request of every connection would take the same lock.
        let stopping = shared.stopping.child_token();
        let mut http = self.http.clone();
        // This timer starts as soon as hyper waits for a request head, so it also closes idle connections. It is 25%
        // longer than configured: otherwise a client that sends at exactly that interval would write into a closing
        // connection and lose the request (RFC 9112 §9.5).
        let timeout = self.shared.gateway.http.current().header_timeout;
        http.timer(timer).header_read_timeout(timeout + timeout / 4);
        // Boxed, because the future below would otherwise hold two copies of it.
        let mut connection =
            Box::pin(http.serve_connection(io, service_fn(move |request| client.clone().respond(request))));
        async move {
            let _open = open;
            let ended = tokio::select! {
                biased;
                ended = connection.as_mut() => ended,
                () = stopping.cancelled() => {
                    connection.as_mut().graceful_shutdown();
                    match tokio::time::timeout(SHUTDOWN_GRACE, connection).await {
                        Ok(ended) => ended,
                        Err(_) => return tracing::debug!(%peer, "closed the connection because its request did not finish within the shutdown grace \
                             period"),
                    }
                }
            };
            if let Err(reason) = ended {
                if reason.is_parse_too_large() {
                    refusals::report(Limit::HttpHead, peer.ip().to_canonical());
                }
                tracing::debug!(%peer, %reason, "HTTP connection ended with an error");
            }
        }
    }
}

/// What the requests of one connection share.
struct Client {
    shared: Arc<ServerState>,
    pages: admin::AdminRoutes,
    caller: ClientAuth,
    timer: ConnectionTimer,
    /// Tells the [`StallGuard`] that part of a request body is unread.
    unread: Arc<AtomicBool>,
}

impl Client {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<HttpResponse, Infallible> {
        // Event POSTs bypass warp, but not for speed: `benches/http_ingest.rs` shows that warp's routing costs nothing
        // beyond noise (8.9 to 9.1 us of CPU per request against 8.5 to 9.6 without it). The reason is that warp exposes
        // the body as an opaque stream, and a rejection must know whether part of the body is still unread.
        let (mut response, body_left) = if Target::matches(&request) {
            let (response, body_left) = events::post(&self.shared, &self.caller, &self.timer, request).await;
            (response.map(Either::Left), body_left)
        } else {
            // Boxed, because hyper keeps space for this future in every connection and copies it for every request.
            Box::pin(self.respond_to_other(request)).await
        };
        if body_left {
            self.unread.store(true, Ordering::Relaxed);
            close(&mut response);
        }
        self.shared.counters.count_response(response.status());
        Ok(response)
    }

    /// Handles any request but an event POST. The returned flag is `true` if part of the body was left unread.
    async fn respond_to_other(&self, request: Request<Incoming>) -> (HttpResponse, bool) {
        let Self { shared, caller, pages, .. } = self;
        let has_body = !request.body().is_end_stream();
        let rejection = if commands::Target::parse(request.uri().path()).is_some() {
            match caller.authenticate(request.method(), request.headers()).await {
                Ok(identity) => return commands::serve(shared, &identity, request).await,
                Err(rejection) => rejection,
            }
        } else if dapr::is_dapr_path(request.uri().path()) {
            return dapr::serve(shared, caller, request).await;
        } else if influx::is_probe_path(request.uri().path()) {
            return (influx::serve(shared, caller, request).await.map(Either::Left), has_body);
        } else {
            match authorize_admin(caller, &request).await {
                Ok(()) => {
                    let Ok(response) = pages.call(request).await;
                    return (response.map(|body| Either::Right(body.map_err(Into::into).boxed_unsync())), has_body);
                }
                Err(rejection) => rejection,
            }
        };
        shared.counters.count_rejection(&rejection, caller);
        (problem::respond(&rejection).map(Either::Left), has_body)
    }
}

/// Paths that reveal internal state and are limited to operators and local clients, such as a supervisor or a metrics
/// agent.
///
/// Liveness, readiness and the static files of the status page are public.
const OPERATOR_PATHS: [&str; 4] = ["/metrics", "/v1/status", "/v1/status/history", "/v1/devices"];

/// Authorizes a request for an admin route. The status page and the API description are public: they hold no data, and
/// users enter their token on that page.
async fn authorize_admin(caller: &ClientAuth, request: &Request<Incoming>) -> Result<(), Rejection> {
    let (method, path, headers) = (request.method(), request.uri().path(), request.headers());
    match operator_path(path) {
        Some(page) => caller.require_operator(method, headers, page).await,
        None if path.starts_with("/healthz") || path.starts_with("/readyz") => {
            caller.admit_health_check(method, headers).await
        }
        None => Ok(()),
    }
}

/// Looks up `path` in [`OPERATOR_PATHS`], ignoring one trailing slash as warp does.
fn operator_path(path: &str) -> Option<&'static str> {
    let path = path.strip_suffix('/').unwrap_or(path);
    OPERATOR_PATHS.into_iter().find(|page| *page == path)
}

/// Sets `Connection: close`, because an unread part of the body would be parsed as the next request.
fn close(response: &mut Response<ResponseBody>) {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_console_page_is_public_but_status_api_is_operator_only() {
        for path in
            ["/v1/status", "/v1/status/", "/v1/status/history", "/v1/status/history/", "/v1/devices", "/metrics"]
        {
            assert!(operator_path(path).is_some(), "{path}");
        }
        for path in ["/", "/console/edge.js", "/healthz", "/readyz"] {
            assert_eq!(operator_path(path), None);
        }
    }
}
