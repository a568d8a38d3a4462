//! Handles the device side of the command API: fetching commands, querying their state and reporting results.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::header::{ACCEPT, CACHE_CONTROL, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};

use super::stream::{self, LAST_EVENT_ID};
use super::{ServerState, long_poll, parse_wait, query, read_small_body, whole, with_commit_timeout};
use crate::command_json;
use crate::http::problem::{self, FullResponse, HttpResponse};
use tidegate_commands::result::{ANSWER_BYTES_MAX, parse};
use tidegate_commands::{AnswerResult, CommandError, CommandState};
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_identity::Identity;

/// Maximum payload bytes in one poll response. At least one command is always returned, and the next poll gets the
/// rest.
const POLL_BYTES_MAX: usize = 256 << 10;

/// Delivers a device's commands as Server-Sent Events, or by long poll if the client accepts only JSON or passes
/// `?wait=`.
pub async fn all(
    shared: &Arc<ServerState>,
    who: &Identity,
    device: &str,
    head: &Parts,
) -> Result<HttpResponse, Rejection> {
    let [wait, after] = query(head, ["wait", "after"])?;
    let header = |name| head.headers.get(name).and_then(|v: &HeaderValue| v.to_str().ok());
    let accept = header(ACCEPT.as_str()).unwrap_or_default();
    let seen = after.as_deref().or_else(|| header(LAST_EVENT_ID));
    let commands = &shared.gateway.commands;
    let position = seen.map_or(0, |id| commands.position(device, id));
    let only_json = accept.contains("application/json") && !accept.contains("text/event-stream");
    if wait.is_none() && !only_json {
        return stream::open(shared, who, device, position);
    }
    let wait = parse_wait(shared, wait.as_deref())?;
    let found = long_poll(shared, who, device, wait, || async move {
        let waiting = commands.waiting(device, position, POLL_BYTES_MAX).await?;
        Ok((!waiting.is_empty()).then_some(waiting))
    });
    let found = found.await?.unwrap_or_default();
    let mut body = b"{\"commands\":[".to_vec();
    for (i, command) in found.iter().enumerate() {
        if i > 0 {
            body.push(b',');
        }
        body.extend_from_slice(&command_json::waiting(&|at| commands.to_timestamp(at), command));
    }
    body.extend_from_slice(b"]}\n");
    Ok(whole(no_store(problem::json_response(StatusCode::OK, body))))
}

/// Responds with the state of a command. With `?wait=`, waits up to that long for it to finish.
pub async fn one(
    shared: &ServerState,
    who: &Identity,
    device: &str,
    id: &str,
    head: &Parts,
) -> Result<FullResponse, Rejection> {
    let [wait] = query(head, ["wait"])?;
    let commands = &shared.gateway.commands;
    let unknown = || super::rejection(&CommandError::Unknown { device: device.to_owned(), id: id.to_owned() });
    let wait = parse_wait(shared, wait.as_deref())?;
    let mut state = with_commit_timeout(commands.state(device, id)).await?.ok_or_else(unknown)?;
    if matches!(state, CommandState::Waiting(_)) && !wait.is_zero() {
        let poll = long_poll(shared, who, device, wait, || async move {
            Ok(commands.state(device, id).await?.filter(|state| matches!(state, CommandState::Closed(_))))
        });
        state = match poll.await? {
            Some(finished) => finished,
            None => with_commit_timeout(commands.state(device, id)).await?.ok_or_else(unknown)?,
        };
    }
    Ok(no_store(problem::json_response(StatusCode::OK, command_json::state(&|at| commands.to_timestamp(at), &state))))
}

/// Stores the result that a device reports for a command. Responds with 200 once the result is on disk.
///
/// Reporting the same status again also returns 200. Reporting a different status returns 409.
pub async fn result(
    shared: &ServerState,
    who: &Identity,
    device: &str,
    id: &str,
    body: &mut Incoming,
) -> Result<FullResponse, Rejection> {
    let body = read_small_body(shared, who, body, ANSWER_BYTES_MAX as u64).await?;
    let outcome = parse(&body).map_err(|error| Rejection::new(RejectionKind::MalformedBody, error.to_string()))?;
    let status = match with_commit_timeout(shared.gateway.commands.answer(device, id, &outcome)).await? {
        AnswerResult::Accepted(counted) => counted.status,
        AnswerResult::Duplicate(closed) => closed.outcome.status,
    };
    if status != outcome.status {
        let detail = format!("command {id:?} already has the result {:?}", status.text());
        return Err(Rejection::new(RejectionKind::CommandFinished, detail));
    }
    // Command IDs need no JSON escaping.
    let text = format!("{{\"id\":\"{id}\",\"state\":\"{}\"}}\n", status.text());
    Ok(problem::json_response(StatusCode::OK, text))
}

pub fn no_store<B>(mut response: Response<B>) -> Response<B> {
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
