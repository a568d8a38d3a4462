//! Handles Dapr's publish calls. Each body becomes an ordinary event, and 204 means that it is on disk.

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use serde::Serialize;

use super::{DaprCall, DaprError, is_known, no_content};
use crate::http::events::submit_events;
use crate::http::problem::FullResponse;
use crate::http::timer::ConnectionTimer;
use crate::memory_budget::MemoryReservation;
use crate::trace;
use tidegate_common::event::{Event, Timestamp};
use tidegate_decode::dapr::envelope;
use tidegate_decode::dapr::metadata::Metadata;
use tidegate_decode::dapr::requests::{Entry, entries};
use tidegate_decode::mapping::Sender;
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::request::{Decoded, ItemPositions};

#[derive(Clone, Debug, Serialize)]
pub struct FailedEntry {
    #[serde(rename = "entryId")]
    id: String,
    /// The entry ID repeated as `entryID`, which is the field that Dapr's JavaScript SDK reads. Without it, the SDK
    /// treats the entry as published.
    #[serde(rename = "entryID")]
    id_for_javascript: String,
    error: String,
}

impl FailedEntry {
    fn new(id: &str, refusal: &Rejection) -> Self {
        Self { id: id.to_owned(), id_for_javascript: id.to_owned(), error: refusal.detail.clone().into_owned() }
    }
}

/// Handles `POST /v1.0/publish/{pubsub}/{topic}`.
pub async fn one(call: &mut DaprCall<'_>, pubsub: String, topic: String) -> Result<FullResponse, DaprError> {
    let publish = publish_call(call, pubsub, topic)?;
    let metadata = Metadata::from_query(call.query());
    let lane = publish.mapped.lane.clone();
    let content_type = match call.head.headers.get(CONTENT_TYPE).map(|value| value.to_str()) {
        Some(Err(_)) => {
            return Err(Rejection::new(RejectionKind::BadRequest, "the Content-Type header is not ASCII").into());
        }
        Some(Ok(text)) => Some(text.to_owned()).filter(|text| !text.is_empty()),
        None => None,
    };
    let (body, lease) = call.read_body().await?;
    let read = move |body: &Bytes| publish.event(&metadata, content_type.as_deref(), body);
    let event = call.parse(&body, read).await.map_err(not_an_event)?;
    store(call, vec![event], lease, lane.as_deref()).await.map_err(not_published)?;
    Ok(no_content())
}

/// Handles `POST /v1.0-alpha1/publish/bulk/{pubsub}/{topic}`. Each lane's events are stored atomically, and the
/// response lists the failed entries.
pub async fn many(call: &mut DaprCall<'_>, pubsub: String, topic: String) -> Result<FullResponse, DaprError> {
    let publish = publish_call(call, pubsub, topic)?;
    let metadata = Metadata::from_query(call.query());
    let lane = publish.mapped.lane.clone();
    let (body, lease) = call.read_body().await?;
    let max = call.shared.gateway.http.current().max_batch;
    let read = move |body: &Bytes| {
        let event = |Entry { id, metadata, content_type, body }| {
            let event = publish.event(&metadata, Some(&content_type), &body);
            (id, event)
        };
        Ok(entries(&metadata, body, max)?.into_iter().map(event).collect::<Vec<_>>())
    };
    let entries = call.parse(&body, read).await.map_err(not_an_event)?;
    let mut failed = Vec::new();
    let mut first = None;
    let mut lanes: Vec<(String, Vec<String>, Vec<Event>)> = Vec::new();
    for (id, event) in entries {
        match event {
            Ok(event) => {
                let table = call.shared.gateway.router.table();
                let lane = table.choose(lane.as_deref(), &event.ty).lane();
                let at = lanes.iter().position(|(name, ..)| name == lane).unwrap_or(lanes.len());
                if at == lanes.len() {
                    lanes.push((lane.to_owned(), Vec::new(), Vec::new()));
                }
                lanes[at].1.push(id);
                lanes[at].2.push(event);
            }
            Err(refusal) => {
                failed.push(FailedEntry::new(&id, &refusal));
                first.get_or_insert(refusal);
            }
        }
    }
    // Keep the body's memory reserved until all of its events are on disk.
    let _lease = lease;
    for (lane, ids, events) in lanes {
        let lease = call.shared.budget.reserve_for(call.who.sender());
        if let Err(refusal) = store(call, events, lease, Some(&lane)).await {
            failed.extend(ids.iter().map(|id| FailedEntry::new(id, &refusal)));
            first.get_or_insert(refusal);
        }
    }
    match first {
        None => Ok(no_content()),
        Some(refusal) => Err(DaprError { failed, ..not_published(refusal) }),
    }
}

/// Validates the pub/sub name and topic of a Dapr publish request, and returns the attributes that all events in the
/// request share.
fn publish_call(call: &DaprCall<'_>, pubsub: String, topic: String) -> Result<envelope::PublishCall, DaprError> {
    let gateway = &call.shared.gateway;
    if !is_known(&gateway.http.current().dapr_pubsubs, &pubsub) {
        let detail = format!("pubsub {pubsub} is not found; use a name from http.dapr_pubsubs");
        return Err(DaprError::new("ERR_PUBSUB_NOT_FOUND", Rejection::new(RejectionKind::NotFound, detail)));
    }
    if topic.is_empty() {
        let detail = format!("topic is empty in pubsub {pubsub}");
        return Err(DaprError::new("ERR_TOPIC_NAME_EMPTY", Rejection::new(RejectionKind::NotFound, detail)));
    }
    let sender = Sender { device: call.who.name(), client: call.app(), user_hash: "" };
    let Some(mapped) = gateway.upstream.rules().mapper().dapr(&pubsub, &topic, sender) else {
        let detail =
            format!("topic {topic} is not allowed for app id {}: a [[mapping]] keeps the topic local", call.app());
        return Err(DaprError::new("ERR_PUBSUB_FORBIDDEN", Rejection::new(RejectionKind::Forbidden, detail)));
    };
    Ok(envelope::PublishCall {
        pubsub,
        topic,
        source: call.app().to_owned(),
        subject: Some(call.who.name().to_owned()).filter(|name| !name.is_empty()),
        mapped,
        now: Timestamp::from_unix_ms(gateway.clock.unix_ms()),
    })
}

/// Passes events through the normal ingest path: permissions, quotas, routing and the outbox.
async fn store(
    call: &DaprCall<'_>,
    events: Vec<Event>,
    lease: MemoryReservation,
    lane: Option<&str>,
) -> Result<(), Rejection> {
    let positions = if events.len() > 1 { ItemPositions::Indexes } else { ItemPositions::Single };
    let request_trace = trace::from_headers(&call.head.headers);
    let decoded = Decoded { events, positions };
    let submitted = submit_events(call.shared, &call.who, decoded, request_trace, lease, lane).await?;
    submitted.stored(call.shared, &ConnectionTimer::default()).await.map(drop)
}

fn not_an_event(refusal: Rejection) -> DaprError {
    match refusal.kind {
        RejectionKind::MalformedBody | RejectionKind::InvalidEvent | RejectionKind::UnsupportedMediaType => {
            DaprError::new("ERR_PUBSUB_EVENTS_SER", refusal)
        }
        RejectionKind::BadRequest => DaprError::new("ERR_PUBSUB_REQUEST_METADATA", refusal),
        _ => not_published(refusal),
    }
}

fn not_published(refusal: Rejection) -> DaprError {
    let code =
        if refusal.kind == RejectionKind::Forbidden { "ERR_PUBSUB_FORBIDDEN" } else { "ERR_PUBSUB_PUBLISH_MESSAGE" };
    DaprError::new(code, refusal)
}
