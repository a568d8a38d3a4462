//! Handles event POSTs, the hot path: decodes the body, appends the events as one batch, and responds with the outbox's
//! receipt.

use std::num::NonZeroU64;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::ServerState;
use super::body::{Bounds, memory_full, read_body};
use super::client::{self, ClientAuth};
use super::commit::COMMIT_TIMEOUT;
use super::inflate::{self, Encoding};
use super::influx;
use super::problem::{self, FullResponse};
use super::timer::ConnectionTimer;
use crate::memory_budget::MemoryReservation;
use crate::trace;
use tidegate_common::event::trace::TraceContext;
use tidegate_common::event::{Event, Timestamp, record};
use tidegate_decode::permits::{DENSE_BYTE_COST, INLINE_COST_MAX};
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::request::{self, Context, Decoded, Format, InfluxOptions, Input, ItemPositions};
use tidegate_decode::url;
use tidegate_identity::{AcceptedAction, DeniedAction, Identity};
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_storage::outbox::{AppendError, AppendReceipt, OutboxWriter, PendingAppend};

/// Largest gzip body that is decompressed on a runtime thread, in bytes before and after. Both are limited, because
/// gzip data can expand by a factor of 1000.
///
/// zstd is always costly, because a frame of a few bytes may need an 8 MiB window.
const INLINE_GZIP_BYTES_MAX: usize = 1 << 10;
const INLINE_INFLATED_BYTES_MAX: u64 = 16 << 10;

/// Cost of making an event of one NDJSON line, besides parsing the line.
const LINE_COST: usize = 128;

/// Memory overhead of one event beyond its encoded size, charged to the memory budget.
const EVENT_BYTES: usize = size_of::<Event>();

/// Capacity of the largest header map that a connection keeps between requests.
const KEPT_HEADERS_MAX: usize = 12;

/// The endpoint that events are posted to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Events,
    /// The endpoint of one device, whose name is still percent-encoded.
    Device(String),
    /// The write endpoint of InfluxDB 1 or 2.
    Influx,
}

pub(super) struct LaneReceipt {
    durable: AppendReceipt,
    writer: OutboxWriter,
}

/// Handles a POST of events. The returned flag is `true` if part of the body was left unread.
pub async fn post(
    shared: &ServerState,
    caller: &ClientAuth,
    timer: &ConnectionTimer,
    target: Target,
    request: Request<Incoming>,
) -> (FullResponse, bool) {
    let started = Instant::now();
    let is_influx = target == Target::Influx;
    let (mut head, body) = request.into_parts();
    // Boxed, so that a request frees nearly all of its memory before it waits for the disk. The next request then finds
    // that memory in the CPU's cache.
    let (submitted, body_left) = Box::pin(submit_request(shared, caller, target, &mut head, body)).await;
    let uri = tracing::enabled!(tracing::Level::DEBUG).then_some(head.uri);
    let headers = recycle(head.headers);
    let stored = match submitted {
        Ok(Some(submitted)) => submitted.stored(shared, timer).await.map(Some),
        Ok(None) => Ok(None),
        Err(rejection) => Err(rejection),
    };
    let response = match stored {
        Ok(_) if is_influx => problem::empty_response(StatusCode::NO_CONTENT),
        Ok(Some(receipt)) => accepted(&receipt, headers),
        Ok(None) => problem::json_response(StatusCode::ACCEPTED, "{\"accepted\":0}\n".to_owned()),
        Err(rejection) => {
            shared.counters.count_rejection(&rejection, caller);
            shared.counters.count_if_unfit(&rejection);
            caller.note_rejection(&rejection);
            let info = rejection.kind.info();
            if info.status == StatusCode::PAYLOAD_TOO_LARGE.as_u16() {
                shared.gateway.authenticator.count_denied(info.slug);
            }
            tracing::debug!(
                path = uri.as_ref().map(Uri::path),
                status = rejection.kind.info().status,
                %rejection,
                "rejected a request"
            );
            if is_influx { influx::respond(&rejection) } else { problem::respond(&rejection) }
        }
    };
    shared.counters.duration.observe(started.elapsed().as_secs_f64());
    (response, body_left)
}

/// Reads a request and queues its events for the disk. The returned flag is `true` if part of the body was left unread.
async fn submit_request(
    shared: &ServerState,
    caller: &ClientAuth,
    target: Target,
    head: &mut Parts,
    mut body: Incoming,
) -> (Result<Option<SubmittedEvents>, Rejection>, bool) {
    if target == Target::Influx {
        influx::take_credentials_from_query(head);
    }
    match read_request(shared, caller, &target, head, &mut body).await {
        Ok(work) => (submit_body(shared, work).await, false),
        // `is_end_stream` is never true for a chunked body, so it only counts if reading has failed.
        Err(rejection) => (Err(rejection), !body.is_end_stream()),
    }
}

/// Authenticates the client and validates the headers, then reads the body.
async fn read_request(
    shared: &ServerState,
    caller: &ClientAuth,
    target: &Target,
    head: &Parts,
    body: &mut Incoming,
) -> Result<Box<DecodeJob>, Rejection> {
    let http = shared.gateway.http.current();
    let identity = caller.authenticate(&head.method, &head.headers).await?;
    let encoding = Encoding::from_headers(&head.headers)?;
    let mut format = match target {
        Target::Influx => Format::Influx(InfluxOptions::default()),
        Target::Events | Target::Device(_) => Format::from_headers(&head.headers)?,
    };
    let context = context(shared, &identity, target, head, &mut format, http.max_batch)?;
    let mut lease = shared.budget.reserve_for(identity.sender());
    let bounds = Bounds { max_bytes: http.max_body, timeout: http.body_timeout };
    let raw = read_body(body, bounds, &mut lease).await?;
    let trace = trace::from_headers(&head.headers);
    let max_inflated = http.max_inflated();
    // Boxed, because each future that the job passes through would hold copies of it.
    Ok(Box::new(DecodeJob { raw, encoding, format, context, identity, lease, max_inflated, trace }))
}

/// Decodes the body and queues its events for the disk. Returns `None` for an empty batch.
async fn submit_body(shared: &ServerState, mut work: Box<DecodeJob>) -> Result<Option<SubmittedEvents>, Rejection> {
    let identity = work.identity.clone();
    let request_trace = work.trace.take();
    work.inflate_if_small();
    let (decoded, lease) = shared.decode_permits.run(identity.sender(), work.cost(), move || work.run()).await?;
    if decoded.events.is_empty() {
        return admit(shared, &identity, 0, 0).map(|()| None);
    }
    submit_events(shared, &identity, decoded, request_trace, lease, None).await.map(Some)
}

/// Validates the events and queues them for the disk. `lane` overrides the
/// default routing by event type.
pub(super) async fn submit_events(
    shared: &ServerState,
    identity: &Identity,
    decoded: Decoded,
    request_trace: Option<TraceContext>,
    mut lease: MemoryReservation,
    lane: Option<&str>,
) -> Result<SubmittedEvents, Rejection> {
    let writer = check(shared, identity, &decoded, lane)?;
    let Decoded { mut events, positions } = decoded;
    events.iter_mut().for_each(|event| trace::attach(request_trace.as_ref(), event, writer.record_bytes_max()));
    let activity = shared.gateway.router.device_activity();
    for event in &mut events {
        activity.record(event.key());
        activity.date(event, false);
    }
    let data_bytes: usize = events.iter().map(|e| e.data.len()).sum();
    admit(shared, identity, events.len(), data_bytes)?;
    if let Some(working_devices) = shared.gateway.authenticator.working_devices() {
        for event in &events {
            let has_subject = event.subject.is_some();
            let action = AcceptedAction::Post { events: events.len(), data_bytes: data_bytes as u64, has_subject };
            working_devices.record_accepted(identity, event.key(), action);
        }
    }
    shared.gateway.router.tap().record_post(identity, &events, &shared.gateway.clock);
    if events.len() > 1 {
        let attributes: usize = events.iter().map(|e| record::encoded_len(e) + EVENT_BYTES).sum::<usize>() - data_bytes;
        lease.grow(attributes).map_err(memory_full)?;
    }
    let local = shared.gateway.local.as_ref();
    let messages = local.map_or_else(Vec::new, |local| local.messages(&events));
    if let Some(local) = local.filter(|_| !messages.is_empty()) {
        Box::pin(local.wait_for_capacity()).await;
    }
    let append = writer.submit(events).map_err(|e| outbox_rejection(e, &positions))?;
    Ok(SubmittedEvents { append, writer, messages, data_bytes, _lease: lease })
}

/// The events of a request while they wait for the disk.
pub(super) struct SubmittedEvents {
    append: PendingAppend,
    writer: OutboxWriter,
    /// Copies for local MQTT subscribers.
    messages: Vec<AppMessage>,
    data_bytes: usize,
    _lease: MemoryReservation,
}

impl SubmittedEvents {
    /// Waits until the events are on disk, then counts them and publishes them locally.
    pub(super) async fn stored(self, shared: &ServerState, timer: &ConnectionTimer) -> Result<LaneReceipt, Rejection> {
        let committed = timer.timeout(COMMIT_TIMEOUT, self.append).await;
        let durable = committed.ok_or_else(|| disk_slow(self.writer.lane()))??;
        if let Some(local) = shared.gateway.local.as_ref().filter(|_| durable.repeated < durable.accepted) {
            local.publish(self.messages);
        }
        let counters = &shared.counters;
        counters.accepted_events.inc_by(durable.accepted);
        counters.accepted_bytes.inc_by(self.data_bytes as u64);
        counters.repeated_events.inc_by(durable.repeated);
        Ok(LaneReceipt { durable, writer: self.writer })
    }
}

fn outbox_rejection(e: AppendError, positions: &ItemPositions) -> Rejection {
    let position = match e {
        AppendError::TooLarge { index, .. } => positions.get(index),
        _ => None,
    };
    Rejection { position, ..Rejection::from(e) }
}

fn disk_slow(lane: &str) -> Rejection {
    let seconds = COMMIT_TIMEOUT.as_secs();
    Rejection::new(
        RejectionKind::DiskSlow,
        format!(
            "lane {lane}: the disk write did not finish within {seconds} s, but the events may still be stored; \
             resend them with the same ids, duplicates are dropped"
        ),
    )
}

/// Checks that the sender's credentials have not been revoked, and charges the request to its quota.
pub(super) fn admit(shared: &ServerState, identity: &Identity, events: usize, bytes: usize) -> Result<(), Rejection> {
    if identity.is_revoked() {
        return Err(client::revoked());
    }
    identity.admit(events, bytes).map_err(|wait| {
        shared.gateway.authenticator.record_denied_action(identity, &DeniedAction::Quota(wait));
        client::over_quota(wait)
    })
}

/// Checks that the sender may send events with `subject`.
fn authorize_subject(shared: &ServerState, identity: &Identity, subject: &str) -> Result<(), Rejection> {
    if identity.may_speak_for(subject) {
        return Ok(());
    }
    shared.gateway.authenticator.record_denied_action(identity, &DeniedAction::Subject(subject));
    Err(client::wrong_subject(identity, subject))
}

/// Returns the sender's writer for the lane of the events, after checking that they all share it, have permitted
/// subjects and fit `outbox.max_event`.
fn check(
    shared: &ServerState,
    identity: &Identity,
    decoded: &Decoded,
    named: Option<&str>,
) -> Result<OutboxWriter, Rejection> {
    let router = shared.gateway.router.table();
    let max = shared.gateway.max_event;
    let mut lane: Option<&OutboxWriter> = None;
    for (i, event) in decoded.events.iter().enumerate() {
        if let Some(subject) = &event.subject {
            authorize_subject(shared, identity, subject).map_err(|refusal| refusal.at(decoded.positions.get(i)))?;
        }
        let bytes = record::encoded_len(event) as u64;
        if bytes > max {
            let detail = format!(
                "the event has {bytes} bytes as stored, the limit is {max}; split it, or raise outbox.max_event"
            );
            return Err(Rejection::new(RejectionKind::EventTooLarge, detail).at(decoded.positions.get(i)));
        }
        let writer = router.choose(named, &event.ty);
        let first = *lane.get_or_insert(writer);
        if first.lane() != writer.lane() {
            return Err(mixed(event, first.lane(), writer.lane()).at(decoded.positions.get(i)));
        }
    }
    lane.map(|writer| writer.sent_by(identity.sender())).ok_or_else(request::no_event)
}

/// Returns the error for a request whose events belong to different lanes. Requests are stored atomically, which is
/// possible only within one lane.
fn mixed(event: &Event, first: &str, other: &str) -> Rejection {
    Rejection::new(
        RejectionKind::MixedLanes,
        format!(
            "type {:?} goes to lane {other:?}, the events before it to lane {first:?}; a request is stored as a \
             whole or not at all, so send one request per lane",
            event.ty
        ),
    )
}

fn context(
    shared: &ServerState,
    identity: &Identity,
    target: &Target,
    head: &Parts,
    format: &mut Format,
    max_events: usize,
) -> Result<Context, Rejection> {
    let device = match target {
        Target::Device(encoded) => Some(decode_device(encoded)?),
        Target::Events | Target::Influx => None,
    };
    let mut context = Context {
        gateway: shared.gateway.gateway.clone(),
        device,
        subject: None,
        source: None,
        ty: None,
        now: Timestamp::from_unix_ms(shared.gateway.clock.unix_ms()),
        max_events,
        input: Input::Http,
    };
    for (name, value) in url::query_pairs(head.uri.query().unwrap_or_default()) {
        if let Format::Influx(options) = format {
            options.set(name, value)?;
        }
        parameter(&mut context, name, value)?;
    }
    // Check before reading the body, since all its events must belong to this device.
    if let Some(device) = &context.device {
        authorize_subject(shared, identity, device)?;
    }
    if context.subject.is_none() && !identity.name().is_empty() {
        context.subject = Some(identity.name().to_owned());
    }
    Ok(context)
}

fn decode_device(encoded: &str) -> Result<String, Rejection> {
    match percent_decode_str(encoded).decode_utf8() {
        Ok(device) => Ok(device.into_owned()),
        Err(_) => {
            Err(Rejection::new(RejectionKind::BadRequest, "the device in the path is not UTF-8 once percent-decoded"))
        }
    }
}

/// Applies a query parameter. Ignores unknown ones, because senders add their own, such as ChirpStack's `event=up`.
fn parameter(context: &mut Context, name: &str, value: &str) -> Result<(), Rejection> {
    let slot = match name {
        "subject" => &mut context.subject,
        "source" => &mut context.source,
        "type" => &mut context.ty,
        _ => return Ok(()),
    };
    let value = url::decode_query_value(name, value)?;
    if value.is_empty() || slot.replace(value).is_some() {
        return Err(Rejection::new(
            RejectionKind::BadRequest,
            format!("query parameter {name:?} is empty or given twice"),
        ));
    }
    if let (Some(device), Some(subject)) = (&context.device, &context.subject)
        && device != subject
    {
        let detail = format!("?subject={subject} differs from the device in the path, {device:?}; omit one of them");
        return Err(Rejection::new(RejectionKind::SubjectMismatch, detail));
    }
    Ok(())
}

/// A request body with everything needed to decode it.
struct DecodeJob {
    raw: Bytes,
    encoding: Option<Encoding>,
    format: Format,
    context: Context,
    identity: Identity,
    lease: MemoryReservation,
    max_inflated: u64,
    /// The request's trace context, used for events without their own.
    trace: Option<TraceContext>,
}

impl DecodeJob {
    /// Decompresses a gzip body that is small and stays small, so that it need not wait for its sender's turn.
    fn inflate_if_small(&mut self) {
        if self.encoding != Some(Encoding::Gzip) || self.raw.len() > INLINE_GZIP_BYTES_MAX {
            return;
        }
        let reserved = self.lease.size();
        let max = self.max_inflated.min(INLINE_INFLATED_BYTES_MAX);
        match inflate::inflate(Encoding::Gzip, &self.raw, max, &mut self.lease) {
            Ok(body) => (self.raw, self.encoding) = (body, None),
            // `run` repeats the attempt with the full limit. Shrinking cannot fail.
            Err(_) => _ = self.lease.resize(reserved),
        }
    }

    fn cost(&self) -> usize {
        let bytes = self.raw.len();
        match self.format {
            _ if self.encoding.is_some() => usize::MAX,
            Format::Csv => usize::MAX,
            Format::Text(_) | Format::Influx(_) => bytes.saturating_mul(DENSE_BYTE_COST),
            // The count stops early, because the body may be large.
            Format::Lines => {
                bytes + LINE_COST * memchr::memchr_iter(b'\n', &self.raw[..bytes.min(INLINE_COST_MAX)]).count()
            }
            _ => bytes,
        }
    }

    fn run(mut self) -> Result<(Decoded, MemoryReservation), Rejection> {
        let body = match self.encoding {
            None => self.raw,
            Some(encoding) => inflate::inflate(encoding, &self.raw, self.max_inflated, &mut self.lease)?,
        };
        let may_convert = matches!(self.format, Format::Text(_) | Format::Influx(_) | Format::Csv);
        let decoded = request::decode(self.format, &self.context, &body)?;
        if may_convert {
            // The JSON of Influx lines or CSV rows takes the place of the body, and is larger.
            let data_bytes: usize = decoded.events.iter().map(|event| event.data.len()).sum();
            self.lease.grow(data_bytes.saturating_sub(body.len())).map_err(memory_full)?;
        }
        Ok((decoded, self.lease))
    }
}

/// The body of a response with status 202. If the request has no events, the response has only `accepted`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "AcceptedEvents"))]
#[cfg_attr(test, schemars(extend("required" = ["accepted"])))]
pub struct Accepted<'a> {
    accepted: u64,
    lane: &'a str,
    first: u64,
    last: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    repeated: Option<NonZeroU64>,
}

/// Empties the header map of a request for its response. hyper then parses the next request into the same map.
fn recycle(mut headers: HeaderMap) -> HeaderMap {
    if headers.capacity() > KEPT_HEADERS_MAX || headers.len() > KEPT_HEADERS_MAX {
        return HeaderMap::new();
    }
    headers.clear();
    headers
}

fn accepted(receipt: &LaneReceipt, mut headers: HeaderMap) -> FullResponse {
    let AppendReceipt { accepted, repeated, first, last, ref other_lane } = receipt.durable;
    let lane = other_lane.as_deref().unwrap_or(receipt.writer.lane());
    let repeated = NonZeroU64::new(repeated);
    let mut body = problem::to_json(&Accepted { accepted, lane, first, last, repeated });
    body.push(b'\n');
    headers.insert(CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
    let mut response = FullResponse::new(Full::from(body));
    *response.status_mut() = StatusCode::ACCEPTED;
    *response.headers_mut() = headers;
    response
}
