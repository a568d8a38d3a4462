//! Handles the operator side of the command API: sending and canceling commands.

use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, LOCATION};
use hyper::http::request::Parts;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{ServerState, read_small_body, reject_query, with_commit_timeout};
use crate::command_json;
use crate::http::paths;
use crate::http::problem::{self, FullResponse};
use tidegate_commands::{AddResult, CommandError, CommandState};
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::request::essence;
use tidegate_identity::Identity;

/// Bytes added to the request size limit to allow for a command's JSON fields other than its payload.
const ENVELOPE_BYTES: u64 = 16 << 10;

/// Stores a command. Responds with 201 and its `Location`, or with 200 if the same command was sent before.
pub async fn post(
    shared: &ServerState,
    who: &Identity,
    device: &str,
    head: &Parts,
    body: &mut Incoming,
) -> Result<FullResponse, Rejection> {
    reject_query(head)?;
    plain_json(head)?;
    let commands = &shared.gateway.commands;
    // JSON escapes and base64 at most double the size, except for text full of control characters.
    let body = read_small_body(shared, who, body, commands.payload_bytes_max() * 2 + ENVELOPE_BYTES).await?;
    let added = with_commit_timeout(commands.add(command_json::request(who.name(), device, &body)?)).await?;
    let (status, state) = match added {
        AddResult::New(command) => (StatusCode::CREATED, CommandState::Waiting(command)),
        AddResult::Repeated(state) => (StatusCode::OK, state),
    };
    let id = match &state {
        CommandState::Waiting(command) => &command.id,
        CommandState::Closed(closed) => &closed.id,
    };
    let segment = utf8_percent_encode(device, NON_ALPHANUMERIC).to_string();
    let location = paths::COMMAND.replace("{device}", &segment).replace("{id}", id);
    let mut response = problem::json_response(status, command_json::state(&|at| commands.to_timestamp(at), &state));
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(LOCATION, location);
    }
    Ok(response)
}

fn plain_json(head: &Parts) -> Result<(), Rejection> {
    if head.headers.contains_key(CONTENT_ENCODING) {
        return Err(Rejection::new(
            RejectionKind::UnsupportedMediaType,
            "a command must be sent without Content-Encoding",
        ));
    }
    let content_type = head.headers.get(CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    if essence(content_type).eq_ignore_ascii_case("application/json") {
        return Ok(());
    }
    Err(Rejection::new(
        RejectionKind::UnsupportedMediaType,
        format!(
            "Content-Type {content_type:?} is not supported; send commands as application/json (curl -H \
             'Content-Type: application/json')"
        ),
    ))
}

/// Cancels a command. Responds with 200 and its final state, or with 409 if it had already finished.
pub async fn cancel(shared: &ServerState, device: &str, id: &str) -> Result<FullResponse, Rejection> {
    let commands = &shared.gateway.commands;
    let before = with_commit_timeout(commands.state(device, id)).await?;
    if let Some(CommandState::Closed(closed)) = before {
        let detail = format!("command {id:?} has already finished: {}", closed.outcome.status.text());
        return Err(Rejection::new(RejectionKind::CommandFinished, detail));
    }
    match with_commit_timeout(commands.cancel(device, id)).await? {
        Some(state) => {
            Ok(problem::json_response(StatusCode::OK, command_json::state(&|at| commands.to_timestamp(at), &state)))
        }
        None => Err(super::rejection(&CommandError::Unknown { device: device.to_owned(), id: id.to_owned() })),
    }
}
