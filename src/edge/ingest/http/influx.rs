//! Answers what clients of InfluxDB 1 and 2 ask before they write, and shapes the errors of their writes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode};
use serde_json::json;

use super::body::{Bounds, read_body};
use super::client::ClientAuth;
use super::problem::{self, FullResponse};
use super::{ServerState, admin};
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::url;

/// Clients read this version to choose their API. InfluxDB 1.8 has both write endpoints, and no organizations.
const VERSION: &str = "1.8.10";

const QUERY_BYTES_MAX: u64 = 4096;

/// A call that a client makes before it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    Ping,
    Health,
    Ready,
    Query,
}

pub async fn serve(
    shared: &ServerState,
    caller: &ClientAuth,
    probe: Probe,
    request: Request<Incoming>,
) -> FullResponse {
    let (mut head, mut body) = request.into_parts();
    take_credentials_from_query(&mut head);
    let answer = if probe == Probe::Query {
        query(shared, caller, &head, &mut body).await
    } else {
        caller.admit_health_check(&head.method, &head.headers).await.map(|()| health(shared, probe, &head))
    };
    let mut response = answer.unwrap_or_else(|rejection| {
        shared.counters.count_rejection(&rejection, caller);
        respond(&rejection)
    });
    response.headers_mut().insert("x-influxdb-version", HeaderValue::from_static(VERSION));
    response.headers_mut().insert("x-influxdb-build", HeaderValue::from_static("Tidegate"));
    response
}

/// Turns the parameters `u` and `p` into Basic authentication.
///
/// They replace an `Authorization` header, because rtl_433 22.11 sends `Token (null)` along with them.
pub fn take_credentials_from_query(head: &mut Parts) {
    let query = head.uri.query().unwrap_or_default();
    let Some(password) = parameter(query, "p").filter(|password| !password.is_empty()) else { return };
    let basic = STANDARD.encode(format!("{}:{password}", parameter(query, "u").unwrap_or_default()));
    if let Ok(value) = HeaderValue::try_from(format!("Basic {basic}")) {
        head.headers.insert(AUTHORIZATION, value);
    }
}

fn parameter(query: &str, wanted: &str) -> Option<String> {
    let (name, value) = url::query_pairs(query).find(|(name, _)| *name == wanted)?;
    url::decode_query_value(name, value).ok()
}

fn health(shared: &ServerState, probe: Probe, head: &Parts) -> FullResponse {
    let is_ping = probe == Probe::Ping;
    if is_ping && parameter(head.uri.query().unwrap_or_default(), "verbose").is_none_or(|flag| flag == "false") {
        return problem::empty_response(StatusCode::NO_CONTENT);
    }
    let (code, status, message) = match admin::not_ready(shared).filter(|_| !is_ping) {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, "fail", reason),
        None if probe == Probe::Ready => (StatusCode::OK, "ready", "ready for writes".to_owned()),
        None => (StatusCode::OK, "pass", "ready for writes".to_owned()),
    };
    let body = json!({"name": "influxdb", "message": message, "status": status, "checks": [], "version": VERSION});
    problem::json_response(code, body.to_string())
}

/// Lets a client create its database, which needs no work, and refuses every other statement.
async fn query(
    shared: &ServerState,
    caller: &ClientAuth,
    head: &Parts,
    body: &mut Incoming,
) -> Result<FullResponse, Rejection> {
    let identity = caller.authenticate(&head.method, &head.headers).await?;
    let bounds = Bounds { max_bytes: QUERY_BYTES_MAX, timeout: shared.gateway.http.current().body_timeout };
    let form = read_body(body, bounds, &mut shared.budget.reserve_for(identity.sender())).await?;
    let statement = parameter(head.uri.query().unwrap_or_default(), "q");
    let statement = statement.or_else(|| parameter(&String::from_utf8_lossy(&form), "q")).unwrap_or_default();
    let starts = |words: &str| statement.trim_start().to_ascii_uppercase().starts_with(words);
    let result = if starts("SHOW DATABASES") {
        json!({"statement_id": 0, "series": [{"name": "databases", "columns": ["name"], "values": []}]})
    } else if starts("CREATE DATABASE") {
        json!({"statement_id": 0})
    } else {
        return Err(Rejection::new(RejectionKind::BadRequest, "a Tidegate gateway takes writes, but no queries"));
    };
    Ok(problem::json_response(StatusCode::OK, json!({"results": [result]}).to_string()))
}

/// Builds an error response in the format that InfluxDB clients expect.
///
/// They display the key `error` (version 1) or `message` (version 2). Telegraf's output for version 1 drops its batch
/// after any 4xx status, so 429 becomes 503.
pub fn respond(rejection: &Rejection) -> FullResponse {
    let mut response = problem::respond(rejection);
    let detail = &*rejection.detail;
    if response.status() == StatusCode::TOO_MANY_REQUESTS {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    let body = json!({"code": rejection.kind.info().slug, "message": detail, "error": detail});
    *response.body_mut() = body.to_string().into();
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use hyper::header::RETRY_AFTER;

    use super::*;
    use tidegate_decode::rejection::RejectionKind;

    #[test]
    fn influx_backpressure_uses_a_status_that_clients_retry() {
        let response = respond(&Rejection::new(RejectionKind::QuotaExceeded, "wait"));
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert!(response.headers().contains_key(RETRY_AFTER));
    }
}
