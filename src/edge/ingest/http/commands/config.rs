//! Serves `/v1/devices/{device}/config`: operators set a device's configuration, and the device fetches it when it
//! changes.

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{
    CONTENT_ENCODING, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

use super::device::no_store;
use super::{ServerState, long_poll, parse_wait, query, read_small_body, reject_query, with_commit_timeout};
use crate::http::problem::{self, FullResponse};
use tidegate_commands::command::{Config, check_content_type};
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_identity::Identity;

/// Content type reported for a configuration that was stored without one.
const CONTENT_TYPE_DEFAULT: &str = "application/octet-stream";

/// Returns a device's configuration. Responds with 304 if it matches `If-None-Match`, or 404 if there is none.
///
/// With `?wait=`, waits up to that long for a different configuration.
pub async fn get(shared: &ServerState, who: &Identity, device: &str, head: &Parts) -> Result<FullResponse, Rejection> {
    let [wait] = query(head, ["wait"])?;
    let wait = parse_wait(shared, wait.as_deref())?;
    let commands = &shared.gateway.commands;
    let known = &tags(&head.headers, IF_NONE_MATCH);
    let is_device = who.is_anonymous() || who.stands_for(device);
    let found = long_poll(shared, who, device, wait, || async move {
        let Some(config) = commands.config(device).await? else { return Ok(None) };
        let is_known = matches_any_tag(&config, known);
        // The device gets the configuration now, or has named its tag.
        if is_device && (!is_known || known.contains(&config.tag())) {
            commands.note_fetch(device, &config.payload);
        }
        Ok((!is_known).then_some(config))
    });
    if let Some(config) = found.await? {
        let content_type = config.content_type.as_deref().unwrap_or(CONTENT_TYPE_DEFAULT);
        let mut response = no_store(Response::new(Full::new(config.payload.clone())));
        let value = HeaderValue::from_str(content_type);
        response.headers_mut().insert(CONTENT_TYPE, value.unwrap_or(HeaderValue::from_static(CONTENT_TYPE_DEFAULT)));
        tag(&mut response, &config);
        return Ok(response);
    }
    match with_commit_timeout(shared.gateway.commands.config(device)).await? {
        Some(config) => {
            let mut response = no_store(problem::empty_response(StatusCode::NOT_MODIFIED));
            tag(&mut response, &config);
            Ok(response)
        }
        None => Err(not_found(device)),
    }
}

fn not_found(device: &str) -> Rejection {
    Rejection::new(
        RejectionKind::NotFound,
        format!("device {device:?} has no configuration; an operator can set one with PUT"),
    )
}

/// Sets a device's configuration. Responds with 201 if the device had none, 412 if `If-Match` fails, and otherwise 200,
/// even if nothing changed.
pub async fn put(
    shared: &ServerState,
    who: &Identity,
    device: &str,
    head: &Parts,
    body: &mut Incoming,
) -> Result<FullResponse, Rejection> {
    reject_query(head)?;
    if head.headers.contains_key(CONTENT_ENCODING) {
        return Err(Rejection::new(
            RejectionKind::UnsupportedMediaType,
            "a configuration must be sent without Content-Encoding",
        ));
    }
    let content_type = match head.headers.get(CONTENT_TYPE).map(HeaderValue::to_str) {
        None => None,
        Some(Ok(text)) => {
            check_content_type(text).map_err(|e| Rejection::new(RejectionKind::BadRequest, e.to_string()))?;
            Some(text.to_owned())
        }
        Some(Err(_)) => {
            return Err(Rejection::new(
                RejectionKind::BadRequest,
                "the Content-Type has characters that are not ASCII",
            ));
        }
    };
    let commands = &shared.gateway.commands;
    // Allow one extra byte, so that the command queue reports an oversized payload with its more specific error.
    let payload = read_small_body(shared, who, body, commands.payload_bytes_max() + 1).await?;
    if payload.is_empty() {
        return Err(Rejection::new(
            RejectionKind::BadRequest,
            "an empty configuration is not allowed; use DELETE to remove the configuration",
        ));
    }
    // Copy the payload, because hyper's buffer may be much larger.
    let payload = Bytes::copy_from_slice(&payload);
    let (config, changed) = with_commit_timeout(
        commands.configure(device, content_type, payload, |now| preconditions_hold(&head.headers, now)),
    )
    .await?;
    let status = if changed && config.version == 1 { StatusCode::CREATED } else { StatusCode::OK };
    let text = format!("{{\"version\":{},\"changed\":{changed}}}\n", config.version);
    let mut response = problem::json_response(status, text);
    tag(&mut response, &config);
    Ok(response)
}

/// Removes the configuration. Responds with 412 if a precondition header fails.
pub async fn delete(shared: &ServerState, device: &str, head: &Parts) -> Result<FullResponse, Rejection> {
    let expects = |now: &Config| preconditions_hold(&head.headers, Some(now));
    if !with_commit_timeout(shared.gateway.commands.remove_config(device, expects)).await? {
        return Err(not_found(device));
    }
    Ok(problem::empty_response(StatusCode::NO_CONTENT))
}

fn tag<B>(response: &mut Response<B>, config: &Config) {
    // The tag has only digits, letters and a hyphen, so it is always a valid header value.
    if let Ok(value) = HeaderValue::try_from(format!("\"{}\"", config.tag())) {
        response.headers_mut().insert(ETAG, value);
    }
}

/// Evaluates `If-Match` and `If-None-Match` against the current configuration (RFC 9110 §13.1).
///
/// `If-None-Match: *` passes only if the device has no configuration yet.
fn preconditions_hold(headers: &HeaderMap, now: Option<&Config>) -> bool {
    let is_among = |name| now.is_some_and(|config| matches_any_tag(config, &tags(headers, name)));
    (!headers.contains_key(IF_MATCH) || is_among(IF_MATCH)) && !is_among(IF_NONE_MATCH)
}

/// Returns the entity tags in `header` without their `W/` prefix. The comparison is weak, because a compressing proxy
/// weakens tags.
fn tags(headers: &HeaderMap, header: HeaderName) -> Vec<String> {
    let values = headers.get_all(header).into_iter().filter_map(|v| v.to_str().ok());
    let tags = values.flat_map(|v| v.split(',')).map(str::trim);
    tags.map(|t| t.strip_prefix("W/").unwrap_or(t).trim_matches('"').to_owned()).collect()
}

fn matches_any_tag(config: &Config, known: &[String]) -> bool {
    let tag = config.tag();
    known.iter().any(|k| *k == tag || k == "*")
}
