//! Serves `/v1/stream`: live events over Server-Sent Events, or over WebSocket if the request asks for an upgrade.
//!
//! A subscriber resumes with `after=` or the `Last-Event-ID` header. docs/reference/stream.md describes the format.

use std::sync::Arc;
use std::time::Duration;

use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_tungstenite::tungstenite::handshake::server::create_response;
use tokio_util::sync::CancellationToken;
use warp::http::{HeaderMap, HeaderValue, Request as HttpRequest, header};
use warp::reply::{Reply, Response};

use super::response::{ApiError, Query};
use super::{ApiContext, AuthorizedRequest, Request, SHUTDOWN_GRACE, lane_exists};
use crate::stream::{Filter, StreamPosition, SubscriberLimitError, Subscription, Transport, encrypted, socket};
use tidegate_common::observe::limit::Limit;
use tidegate_common::security::connection_limit::ConnectionPermit;
use tidegate_common::security::strangers::StrangerGuard;
use tidegate_common::sys::tasks::Tasks;

/// A long transfer ends within this time after its operator is removed.
const CREDENTIAL_INTERVAL: Duration = Duration::from_secs(1);

/// State shared between an HTTP connection and its request handler.
///
/// It exempts live stream subscribers from the connection limit, and passes the socket on after a WebSocket upgrade.
/// It also closes the connection of a removed operator, which frees whatever the request holds.
#[derive(Clone, Default)]
pub struct ConnectionSlot(Arc<Mutex<SlotState>>);

#[derive(Default)]
struct SlotState {
    permit: Option<ConnectionPermit>,
    stranger: Option<StrangerGuard>,
    upgrade: Option<(OnUpgrade, Subscription)>,
    credential_check: Option<Box<dyn FnMut() -> bool + Send>>,
    check_added: Arc<Notify>,
}

impl ConnectionSlot {
    pub fn new(permit: ConnectionPermit, stranger: StrangerGuard) -> Self {
        Self(Arc::new(Mutex::new(SlotState { permit: Some(permit), stranger: Some(stranger), ..SlotState::default() })))
    }

    /// Protects the connection from eviction, because a request on it has passed access control.
    pub fn trust(&self) {
        self.lock().stranger = None;
    }

    /// Makes [`Self::revoked`] return once `is_valid` returns `false`.
    pub fn only_while(&self, is_valid: impl FnMut() -> bool + Send + 'static) {
        let mut state = self.lock();
        state.credential_check = Some(Box::new(is_valid));
        state.check_added.notify_one();
    }

    pub fn forget_credential(&self) {
        self.lock().credential_check = None;
    }

    /// Waits until the credential of the current request is no longer valid.
    pub async fn revoked(&self) {
        let check_added = self.lock().check_added.clone();
        loop {
            let is_valid = self.lock().credential_check.as_mut().map(|is_valid| is_valid());
            match is_valid {
                Some(true) => tokio::time::sleep(CREDENTIAL_INTERVAL).await,
                Some(false) => return,
                None => check_added.notified().await,
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, SlotState> {
        self.0.lock()
    }

    /// Hands an upgraded connection to its WebSocket subscriber after the last HTTP request. Spawns a new task, because
    /// the HTTP task uses many times more memory.
    pub async fn hand_over(self, tasks: &Tasks) {
        let taken = self.lock().upgrade.take();
        let Some((upgrade, feed)) = taken else { return };
        let stopping = tasks.stopping().clone();
        match upgrade.await.map(Upgraded::downcast::<TokioIo<TcpStream>>) {
            Ok(Ok(parts)) => {
                let early = parts.read_buf.to_vec();
                let listener = socket::serve(parts.io.into_inner(), early, feed);
                tasks.spawn_contained("listener", run_until_shutdown(stopping, listener));
            }
            // The downcast fails for TLS connections.
            Ok(Err(upgraded)) => {
                let listener = encrypted::serve(TokioIo::new(upgraded), feed);
                tasks.spawn_contained("listener", run_until_shutdown(stopping, listener));
            }
            Err(error) => tracing::debug!(%error, "a subscriber disconnected before the WebSocket upgrade completed"),
        }
    }
}

/// Runs `work`, but cancels it [`SHUTDOWN_GRACE`] after shutdown starts. A stalled subscriber or request must not delay
/// the exit.
pub async fn run_until_shutdown(stopping: CancellationToken, work: impl Future<Output = ()>) {
    let end = async {
        stopping.cancelled().await;
        tokio::time::sleep(SHUTDOWN_GRACE).await;
    };
    tokio::select! {
        () = work => {}
        () = end => {}
    }
}

/// Subscribes to the live stream, and returns the SSE response or the WebSocket handshake.
pub fn subscribe(
    shared: &ApiContext,
    request: &Request,
    authorized: &AuthorizedRequest<'_>,
) -> Result<Response, ApiError> {
    let query = authorized.query;
    lane_exists(shared, query.get("lane"))?;
    let filter = filter(query)?;
    let after = resume_position(query, &request.headers)?;
    let join = |wire| {
        let mut feed = shared.live.subscribe(wire, filter, after).map_err(full)?;
        feed.peer = Some(request.peer.from.to_canonical());
        if !authorized.by.is_empty() {
            feed.only_while(shared.access.credential_check(request));
        }
        Ok::<Subscription, ApiError>(feed)
    };
    if !request.headers.contains_key(header::UPGRADE) {
        let feed = join(Transport::Sse)?;
        request.slot.lock().permit = None;
        let mut response = warp::reply::stream(feed.into_body()).into_response();
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        // Without this header, nginx buffers events until it has several kilobytes.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
        return Ok(response);
    }
    let mut upgrading = HttpRequest::new(());
    *upgrading.headers_mut() = request.headers.clone();
    let response =
        create_response(&upgrading).map_err(|e| ApiError::bad_request(format!("invalid WebSocket handshake: {e}")))?;
    let upgrade = request.upgrade.clone().ok_or_else(|| ApiError::bad_request("a WebSocket needs HTTP/1.1"))?;
    request.slot.lock().upgrade = Some((upgrade, join(Transport::WebSocket)?));
    Ok(response.map(|()| bytes::Bytes::new().into()))
}

pub(super) fn filter(query: &Query) -> Result<Filter, ApiError> {
    let parameter = |name| query.get(name).map(Into::into);
    let mut filter = Filter {
        gateway: parameter("gateway"),
        device: parameter("device"),
        ty: parameter("type"),
        lane: parameter("lane"),
        data: Vec::new(),
    };
    for (path, value) in query.paths() {
        filter.require(path, value).map_err(|e| ApiError::bad_request(e.to_string()))?;
    }
    Ok(filter)
}

/// Returns the resume position from the `Last-Event-ID` header or the `after` parameter. The header takes precedence,
/// because a reconnecting browser repeats its original query.
fn resume_position(query: &Query, headers: &HeaderMap) -> Result<Option<StreamPosition>, ApiError> {
    let header = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let Some(id) = header.or(query.get("after")).filter(|id| !id.is_empty()) else { return Ok(None) };
    let wrong =
        |e| ApiError::bad_request(format!("invalid resume position {id:?}: {e}; omit it to start with the next event"));
    id.parse().map(Some).map_err(wrong)
}

fn full(full: SubscriberLimitError) -> ApiError {
    ApiError::unavailable(full.to_string()).for_limit(Limit::Subscribers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn live_stream_resumes_from_last_event_id_header_rather_than_query_parameter() {
        let query = Query::parse("after=00000001-5").unwrap();
        let number = |query, pairs: &[_]| resume_position(query, &headers(pairs)).unwrap().map(|place| place.number);
        assert_eq!(number(&query, &[]), Some(5));
        assert_eq!(number(&query, &[("last-event-id", "00000001-9")]), Some(9));
        assert_eq!(number(&Query::default(), &[("last-event-id", "")]), None);
        assert!(resume_position(&Query::parse("after=x").unwrap(), &HeaderMap::new()).is_err());
    }
}
