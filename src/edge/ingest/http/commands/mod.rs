//! Serves the HTTP API through which operators send commands and configurations, and devices fetch them and report
//! results.
//!
//! ```text
//! POST   /v1/devices/{device}/commands              an operator sends a command → 201
//! GET    /v1/devices/{device}/commands              the device fetches commands: Server-Sent Events or long poll
//! GET    /v1/devices/{device}/commands/{id}         a command's state; ?wait=30s waits until it has finished
//! DELETE /v1/devices/{device}/commands/{id}         an operator cancels a command
//! POST   /v1/devices/{device}/commands/{id}/result  the device reports the result
//! GET, PUT, DELETE /v1/devices/{device}/config      the latest wins; If-None-Match and ?wait=30s wait for a newer one,
//!                                                   If-Match makes a change conditional
//! ```
//!
//! A waiting client holds one of [`listeners_max`] slots, but no body memory, and uses no CPU while idle.

mod config;
mod device;
mod operator;
mod stream;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Either;
use hyper::body::{Body, Incoming};
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::{Method, Request};
use tokio::time::Instant;

use super::body::{Bounds, read_body};
use super::events::admit;
use super::problem::{self, FullResponse, HttpResponse};
use super::{ServerState, client, commit};
use crate::gauge_guard::GaugeGuard;
use tidegate_commands::command::{check_device, check_id};
use tidegate_commands::{CommandError, CommandRejection, EventStoreError};
use tidegate_common::security::connection_limit;
use tidegate_config::units::parse_duration;
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::url;
use tidegate_identity::Identity;
use tidegate_storage::journal::{AppendError, JournalError};

/// Returns the maximum number of long polls and event streams that may wait for commands.
///
/// A quarter of `connections_max` stays free for clients that send events.
pub fn listeners_max(connections_max: usize) -> usize {
    (connections_max / 4 * 3).max(1)
}

/// The path of a request to the command API. The device name and a command's ID are still percent-encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub device: String,
    pub resource: Resource,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resource {
    Commands,
    /// The command with this ID.
    Command(String),
    /// The result of the command with this ID.
    Result(String),
    Config,
}

impl Resource {
    fn allowed_methods(&self) -> &'static str {
        match self {
            Self::Commands => "GET, POST",
            Self::Command(_) => "GET, DELETE",
            Self::Result(_) => "POST",
            Self::Config => "GET, PUT, DELETE",
        }
    }
}

/// The kind of access to a device's commands that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Fetch commands and configuration, and report results. Allowed for the device itself and for operators.
    Receive,
    /// Send or cancel commands and configuration. Allowed for operators only.
    Send,
}

/// The permissions of an identity that the command API checks.
pub trait CommandAccess: Sync {
    /// Returns `true` if the identity may send commands to devices.
    fn is_operator(&self) -> bool;
    /// Returns `true` if the identity may act on behalf of `device`.
    fn may_speak_for(&self, device: &str) -> bool;
}

impl CommandAccess for Identity {
    fn is_operator(&self) -> bool {
        Identity::is_operator(self)
    }

    fn may_speak_for(&self, device: &str) -> bool {
        Identity::may_speak_for(self, device)
    }
}

/// Checks that `who` may perform `action` on `device`. `hint` explains how to get operator access.
fn authorize(
    who: &dyn CommandAccess,
    device: &str,
    action: Action,
    hint: impl Fn() -> String,
) -> Result<(), Rejection> {
    match action {
        _ if who.is_operator() => Ok(()),
        Action::Receive if who.may_speak_for(device) => Ok(()),
        Action::Receive => Err(Rejection::new(
            RejectionKind::Forbidden,
            format!(
                "only device {device:?} itself or an operator may do this; the credentials belong to another device"
            ),
        )),
        Action::Send => {
            Err(Rejection::new(RejectionKind::Forbidden, format!("only an operator may do this; {}", hint())))
        }
    }
}

fn denied(device: &str, action: Action) -> tidegate_identity::DeniedAction<'_> {
    match action {
        Action::Receive => tidegate_identity::DeniedAction::Subject(device),
        Action::Send => tidegate_identity::DeniedAction::Operator(device),
    }
}

/// Handles a request for `target`. The returned flag is `true` if part of the body was left unread.
pub(super) async fn serve(
    shared: &Arc<ServerState>,
    who: &Identity,
    target: Target,
    request: Request<Incoming>,
) -> (HttpResponse, bool) {
    let (head, mut body) = request.into_parts();
    let result = handle(shared, who, &target, &head, &mut body).await;
    // `is_end_stream` is never true for a chunked body, but a successful POST or PUT has read it completely.
    let body_read = result.is_ok() && matches!(head.method, Method::POST | Method::PUT);
    let body_left = !body_read && !body.is_end_stream();
    let response = result.unwrap_or_else(|refusal| {
        shared.counters.count_rejection(&refusal, who);
        tracing::debug!(path = head.uri.path(), status = refusal.kind.info().status, %refusal, "rejected a request");
        let mut response = problem::respond(&refusal);
        if let Some(accepted) = response.headers_mut().get_mut("accept-post") {
            *accepted = HeaderValue::from_static("application/json");
        }
        whole(response)
    });
    (response, body_left)
}

async fn handle(
    shared: &Arc<ServerState>,
    who: &Identity,
    target: &Target,
    head: &Parts,
    body: &mut Incoming,
) -> Result<HttpResponse, Rejection> {
    let device = &*url::decode_path(&target.device)?;
    let action = match (&head.method, &target.resource) {
        (&Method::GET, _) | (&Method::POST, Resource::Result(_)) => Action::Receive,
        _ => Action::Send,
    };
    check_device(device).map_err(|e| Rejection::new(RejectionKind::BadRequest, e.to_string()))?;
    // Authorize first, so that the response does not reveal which commands exist.
    let gate = &shared.gateway.authenticator;
    authorize(who, device, action, || gate.operator_hint())
        .inspect_err(|_| gate.record_denied_action(who, &denied(device, action)))?;
    let response = match (&head.method, &target.resource) {
        (&Method::GET, Resource::Commands) => return device::all(shared, who, device, head).await,
        (&Method::POST, Resource::Commands) => operator::post(shared, who, device, head, body).await?,
        (&Method::GET, Resource::Command(id)) => device::one(shared, who, device, &parse_id(id)?, head).await?,
        (&Method::DELETE, Resource::Command(id)) => operator::cancel(shared, device, &parse_id(id)?).await?,
        (&Method::POST, Resource::Result(id)) => device::result(shared, who, device, &parse_id(id)?, body).await?,
        (&Method::GET, Resource::Config) => config::get(shared, who, device, head).await?,
        (&Method::PUT, Resource::Config) => config::put(shared, who, device, head, body).await?,
        (&Method::DELETE, Resource::Config) => config::delete(shared, device, head).await?,
        _ => problem::method_not_allowed(target.resource.allowed_methods()),
    };
    Ok(whole(response))
}

fn whole(response: FullResponse) -> HttpResponse {
    response.map(Either::Left)
}

fn parse_id(encoded: &str) -> Result<Cow<'_, str>, Rejection> {
    let id = url::decode_path(encoded)?;
    check_id(&id).map_err(|e| Rejection::new(RejectionKind::BadRequest, e.to_string()))?;
    Ok(id)
}

/// Reads a body of at most `bytes_max` bytes and charges it to the quota. Compression is not supported, because these
/// bodies are small.
async fn read_small_body(
    shared: &ServerState,
    who: &Identity,
    body: &mut Incoming,
    bytes_max: u64,
) -> Result<Bytes, Rejection> {
    let mut lease = shared.budget.reserve_for(who.sender());
    let bounds = Bounds { max_bytes: bytes_max, timeout: shared.gateway.http.current().body_timeout };
    let body = read_body(body, bounds, &mut lease).await?;
    // A device's result counts as an event. Operators are exempt, so that they get through when devices have used up
    // the quota.
    let events = usize::from(!who.is_operator());
    admit(shared, who, events, events * body.len())?;
    Ok(body)
}

/// Rejects an operator's request with a query parameter. The operator may expect it to change what the device is told.
fn reject_query(head: &Parts) -> Result<(), Rejection> {
    let Some((name, _)) = url::query_pairs(head.uri.query().unwrap_or_default()).next() else { return Ok(()) };
    Err(Rejection::new(RejectionKind::BadRequest, format!("unknown query parameter {name:?}; send none")))
}

/// Returns the values of the query parameters in `names`, and rejects empty and duplicate ones. Ignores all others,
/// because a device may be unable to leave them out.
fn query<const N: usize>(head: &Parts, names: [&str; N]) -> Result<[Option<String>; N], Rejection> {
    let mut found = [const { None }; N];
    for (name, value) in url::query_pairs(head.uri.query().unwrap_or_default()) {
        let Some(slot) = names.iter().position(|n| *n == name).and_then(|i| found.get_mut(i)) else { continue };
        // Unlike the event endpoints, the command API does not treat `+` as a space.
        let value = url::decode_path(value)?.into_owned();
        if value.is_empty() || slot.replace(value).is_some() {
            return Err(Rejection::new(
                RejectionKind::BadRequest,
                format!("query parameter {name:?} is empty or given twice"),
            ));
        }
    }
    Ok(found)
}

/// Parses `?wait=` and caps it at `commands.max_wait`.
fn parse_wait(shared: &ServerState, wait: Option<&str>) -> Result<Duration, Rejection> {
    let Some(text) = wait else { return Ok(Duration::ZERO) };
    let wait = parse_duration(text)
        .map_err(|e| Rejection::new(RejectionKind::BadRequest, format!("invalid wait parameter: {e}")))?;
    Ok(wait.min(shared.gateway.commands.wait_max()))
}

/// Guard that counts one open long poll or event stream toward the limit on waiting clients.
struct ListenerPermit {
    _open: GaugeGuard,
    _permit: connection_limit::ConnectionPermit,
}

impl ListenerPermit {
    fn acquire(shared: &ServerState, who: &Identity) -> Result<Self, Rejection> {
        let listeners = &shared.listeners;
        let permit = listeners.try_acquire().and_then(|free| listeners.assign(free, who.peer())).ok_or_else(|| {
            Rejection::new(
                RejectionKind::TooManyListeners,
                format!(
                    "too many devices are waiting for commands, the limit is {} in total and three quarters of that \
                     per address; raise http.max_connections, or poll without ?wait=",
                    listeners_max(shared.gateway.http.current().max_connections)
                ),
            )
        })?;
        Ok(Self { _open: GaugeGuard::new(&shared.counters.listeners_open), _permit: permit })
    }
}

/// Calls `check` after every change to the device's commands until it returns a value, `wait` elapses or the gateway
/// stops. Fails if the identity is revoked meanwhile.
async fn long_poll<T, F: Future<Output = Result<Option<T>, CommandError>>>(
    shared: &ServerState,
    who: &Identity,
    device: &str,
    wait: Duration,
    check: impl Fn() -> F,
) -> Result<Option<T>, Rejection> {
    if wait.is_zero() {
        return with_commit_timeout(check()).await;
    }
    let _permit = ListenerPermit::acquire(shared, who)?;
    let mut watch = shared.gateway.commands.subscribe(device);
    // Use a child token, because with the shared token every wake-up of every connection would take the same lock.
    let stopping = shared.stopping.child_token();
    let end = Instant::now() + wait;
    loop {
        let found = with_commit_timeout(check()).await?;
        if who.is_revoked() {
            return Err(client::revoked());
        }
        if found.is_some() {
            return Ok(found);
        }
        tokio::select! {
            biased;
            () = who.revoked().cancelled() => return Err(client::revoked()),
            () = stopping.cancelled() => return Ok(None),
            () = tokio::time::sleep_until(end) => return Ok(None),
            () = watch.changed() => {}
        }
    }
}

/// Runs a disk operation, and fails if it takes longer than [`commit::COMMIT_TIMEOUT`].
async fn with_commit_timeout<T>(work: impl Future<Output = Result<T, CommandError>>) -> Result<T, Rejection> {
    commit::with_timeout(work, "retry the request").await?.map_err(|e| rejection(&e))
}

fn rejection(e: &CommandError) -> Rejection {
    let kind = match e {
        CommandError::Rejected(CommandRejection::Conflict { .. }) => RejectionKind::IdConflict,
        CommandError::Rejected(CommandRejection::DeviceFull { .. }) => RejectionKind::TooManyCommands,
        CommandError::Rejected(CommandRejection::Full { .. }) => RejectionKind::CommandsFull,
        CommandError::Rejected(CommandRejection::TooLarge { .. }) => RejectionKind::CommandTooLarge,
        CommandError::Rejected(CommandRejection::ReadOnly { .. }) => RejectionKind::ReadOnlyDevice,
        CommandError::Unwritten(AppendError::Closed)
        | CommandError::NotDurable(JournalError::Closed)
        | CommandError::NotStored(EventStoreError::Closed(_)) => RejectionKind::ShuttingDown,
        CommandError::NotStored(EventStoreError::Full(_)) => RejectionKind::OutboxFull,
        CommandError::NotStored(EventStoreError::Busy(_)) => RejectionKind::Busy,
        CommandError::NotStored(EventStoreError::TooLarge(_)) => RejectionKind::EventTooLarge,
        CommandError::Unwritten(_)
        | CommandError::NotDurable(_)
        | CommandError::NotStored(EventStoreError::Disk(_)) => RejectionKind::DiskFailed,
        CommandError::Unknown { .. } => RejectionKind::NotFound,
        CommandError::SetByCenter { .. } => RejectionKind::Forbidden,
        CommandError::Changed { .. } => RejectionKind::PreconditionFailed,
    };
    Rejection::new(kind, e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Device(&'static str);

    impl CommandAccess for Device {
        fn is_operator(&self) -> bool {
            false
        }

        fn may_speak_for(&self, device: &str) -> bool {
            self.0 == device
        }
    }

    struct Operator;

    impl CommandAccess for Operator {
        fn is_operator(&self) -> bool {
            true
        }

        fn may_speak_for(&self, _: &str) -> bool {
            false
        }
    }

    #[test]
    fn device_may_receive_only_its_own_commands_and_send_none() {
        let ask = |who: &dyn CommandAccess, device, action| authorize(who, device, action, String::new);
        assert_eq!(ask(&Device("d"), "d", Action::Receive), Ok(()));
        assert_eq!(ask(&Device("d"), "e", Action::Receive).unwrap_err().kind, RejectionKind::Forbidden);
        assert_eq!(ask(&Device("d"), "d", Action::Send).unwrap_err().kind, RejectionKind::Forbidden);
        assert_eq!(ask(&Operator, "d", Action::Send), Ok(()));
    }

    #[test]
    fn http_command_listeners_may_use_three_quarters_of_connection_limit() {
        assert_eq!(listeners_max(1), 1);
        assert_eq!(listeners_max(10_240), 7680);
    }
}
