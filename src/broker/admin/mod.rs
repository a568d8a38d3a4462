//! Serves the part of Pulsar's admin REST API (`/admin/v2`) that Tidegate and its operators need.

mod namespaces;
mod stats;
mod topics;

use std::convert::Infallible;
use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use pulsar::message::proto::ServerError;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::broker::Broker;
use crate::dedup::PRODUCERS_MAX;
use crate::listener::{Client, HANDSHAKE_TIMEOUT};
use crate::refusal::Refusal;
use tidegate_common::listen::Io;
use tidegate_common::security::cross_site::{Audience, RequestSource};

/// Maximum size of a request's head, and of its body, in bytes.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// An error response with an optional `reason`. As in Pulsar, an unknown path or an invalid token gets none.
pub struct AdminError {
    status: StatusCode,
    reason: Option<String>,
}

impl AdminError {
    fn new(status: StatusCode, reason: impl ToString) -> Self {
        Self { status, reason: Some(reason.to_string()) }
    }

    fn without_reason(status: StatusCode) -> Self {
        Self { status, reason: None }
    }

    fn missing(what: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{what} does not exist"))
    }

    fn exists(what: &str) -> Self {
        Self::new(StatusCode::CONFLICT, format!("{what} already exists"))
    }

    fn unsupported(what: &str) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, Refusal::unsupported(what).message)
    }
}

impl From<Refusal> for AdminError {
    fn from(Refusal { code, message }: Refusal) -> Self {
        let status = match code {
            ServerError::TopicNotFound | ServerError::SubscriptionNotFound => StatusCode::NOT_FOUND,
            ServerError::PersistenceError | ServerError::ProducerBlockedQuotaExceededError => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::PRECONDITION_FAILED,
        };
        Self::new(status, message)
    }
}

/// A response body. `Value::Null` stands for 204 No Content.
type Outcome = Result<Value, AdminError>;

/// An authorized request.
struct Call<'a> {
    broker: &'a Broker,
    method: &'a str,
    query: &'a str,
    body: &'a [u8],
}

impl Call<'_> {
    fn json<T: DeserializeOwned>(&self) -> Result<T, AdminError> {
        let body = if self.body.is_empty() { b"null" } else { self.body };
        serde_json::from_slice(body).map_err(|e| AdminError::new(StatusCode::BAD_REQUEST, format!("invalid body: {e}")))
    }

    fn unknown(&self) -> Outcome {
        Err(AdminError::unsupported(&format!("this {} request of the admin API", self.method)))
    }
}

pub async fn serve(broker: &Broker, stream: Box<dyn Io>, client: &Client) -> io::Result<()> {
    let service = service_fn(|request: Request<Incoming>| async {
        let identity = broker.authenticator.authenticate(bearer(request.headers()), client.certificate.as_deref());
        let role = identity.ok().map(|identity| identity.role);
        let is_admin = role.as_deref().is_some_and(|role| broker.is_any_admin(role));
        if is_admin {
            client.stranger.trust();
        }
        let (status, body) = match handle(broker, client, role.as_deref(), request).await {
            Ok(Value::Null) => (StatusCode::NO_CONTENT, String::new()),
            Ok(Value::String(text)) => (StatusCode::OK, text),
            Ok(value) => (StatusCode::OK, value.to_string()),
            Err(AdminError { status, reason: Some(reason) }) => (status, json!({ "reason": reason }).to_string()),
            Err(AdminError { status, reason: None }) => (status, String::new()),
        };
        let mut response = Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        // These connections count toward no share, so only admins may keep one.
        if !is_admin {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HANDSHAKE_TIMEOUT).max_buf_size(REQUEST_BYTES_MAX);
    server.serve_connection(TokioIo::new(stream), service).await.map_err(io::Error::other)
}

fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(AUTHORIZATION)?.as_bytes().strip_prefix(b"Bearer ")
}

async fn handle(broker: &Broker, client: &Client, role: Option<&str>, request: Request<Incoming>) -> Outcome {
    let (head, body) = request.into_parts();
    let path = head.uri.path().strip_prefix("/admin/v2/").ok_or(AdminError::without_reason(StatusCode::NOT_FOUND))?;
    let parts: Vec<_> =
        path.trim_end_matches('/').split('/').map(|p| percent_decode_str(p).decode_utf8_lossy()).collect();
    let parts: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
    let role = role.ok_or(AdminError::without_reason(StatusCode::UNAUTHORIZED))?;
    authorize(broker, client, role, &head, &parts)?;
    let body = tokio::time::timeout(HANDSHAKE_TIMEOUT, Limited::new(body, REQUEST_BYTES_MAX).collect()).await;
    let Ok(Ok(body)) = body else {
        let reason =
            format!("the body must have at most {REQUEST_BYTES_MAX} bytes and arrive within {HANDSHAKE_TIMEOUT:?}");
        return Err(AdminError::new(StatusCode::BAD_REQUEST, reason));
    };
    let body = body.to_bytes();
    let call = Call { broker, method: head.method.as_str(), query: head.uri.query().unwrap_or_default(), body: &body };
    let outcome = route(&call, &parts).await;
    // Sync even after "already exists": an earlier request may have made the change, but failed to save it.
    if call.method != "GET" {
        broker.store.roles.disconnect(|role| broker.authorize_connection(role).is_err());
        broker.store.catalog.settle().await?;
    }
    outcome
}

fn authorize(
    broker: &Broker,
    client: &Client,
    role: &str,
    head: &hyper::http::request::Parts,
    path: &[&str],
) -> Result<(), AdminError> {
    let method = &head.method;
    let headers = &head.headers;
    let source = RequestSource { method, headers, peer: client.address.ip(), is_encrypted: client.is_tls };
    let has_token = broker.authenticator.is_enabled() && bearer(headers).is_some();
    let checked =
        if has_token { source.check_authenticated() } else { source.check_anonymous(Audience::Operators, &[]) };
    checked.map_err(|_| {
        AdminError::new(StatusCode::FORBIDDEN, "a web page may have sent this request; use an IP address or a token")
    })?;
    let is_allowed = match path {
        ["namespaces" | "persistent", tenant, ..] => broker.is_admin(role, tenant),
        ["clusters"] | ["brokers", "version" | "health"] => true,
        _ => broker.is_superuser(role),
    };
    if !is_allowed {
        let reason = format!("Unauthorized: the role [{role}] is not in broker.superusers");
        return Err(AdminError::new(StatusCode::UNAUTHORIZED, reason));
    }
    Ok(())
}

async fn route(call: &Call<'_>, path: &[&str]) -> Outcome {
    let cluster = &call.broker.cluster;
    match (call.method, path) {
        ("GET", ["brokers", "health"]) => Ok(json!("ok")),
        ("GET", ["brokers", "version"]) => Ok(json!(concat!("tidegate-", env!("CARGO_PKG_VERSION")))),
        ("GET", ["brokers", "configuration", "runtime"]) => Ok(json!({
            "clusterName": cluster,
            "brokerDeduplicationMaxNumberOfProducers": PRODUCERS_MAX.to_string(),
            "maxMessageSize": crate::broker::MESSAGE_BYTES_MAX.to_string(),
        })),
        ("GET", ["clusters"]) => Ok(json!([cluster])),
        ("GET", ["clusters", name]) if name == cluster => Ok(json!({})),
        ("GET", ["clusters", _]) => Err(AdminError::missing("Cluster")),
        (_, ["clusters", ..]) => Err(AdminError::unsupported("geo-replication and cluster migration")),
        (_, ["tenants", rest @ ..]) => namespaces::tenants(call, rest),
        (_, ["namespaces", rest @ ..]) => namespaces::namespaces(call, rest),
        (_, ["persistent", tenant, namespace, rest @ ..]) => topics::route(call, tenant, namespace, rest).await,
        _ => call.unknown(),
    }
}
