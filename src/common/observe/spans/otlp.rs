//! OTLP protobuf encoding of spans: the subset of opentelemetry-proto's stable `trace.v1` that Tidegate needs. `[pure]`
//!
//! The official exporter would add eight crates, including a gRPC stack, for these few messages. The queue, connection
//! handling and TLS would still have to be written here.

use prost::{Message, Oneof};

use super::{FinishedSpan, Step};

/// URL path of the collector's trace endpoint (OTLP 1.0, "OTLP/HTTP Request").
pub const PATH: &str = "/v1/traces";

/// Values of OTLP's `SpanKind` enum.
const SERVER: i32 = 2;
const PRODUCER: i32 = 4;
const CONSUMER: i32 = 5;

/// OTLP `Status.code` for a failed span.
const ERROR: i32 = 2;

#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Clone, PartialEq, Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    version: String,
}

#[derive(Clone, PartialEq, Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    trace_state: String,
    #[prost(bytes = "vec", tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Clone, PartialEq, Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 3")]
    value: Option<Value>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(int64, tag = "3")]
    Number(i64),
}

/// Body of a successful export response (`ExportTraceServiceResponse`).
#[derive(Clone, PartialEq, Message)]
struct Response {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Clone, PartialEq, Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// Body of an error response (`google.rpc.Status`). Only the message is decoded, because the HTTP status provides the
/// code.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
}

/// The resource attributes that identify this process in every export request.
#[derive(Clone, Debug)]
pub struct ServiceIdentity {
    pub service: String,
    pub instance: String,
}

/// Encodes `spans` as the body of an OTLP export request.
pub fn request(sender: &ServiceIdentity, spans: &[FinishedSpan]) -> Vec<u8> {
    let version = env!("CARGO_PKG_VERSION");
    let attributes = vec![
        text("service.name", &sender.service),
        text("service.version", version),
        text("service.instance.id", &sender.instance),
    ];
    let scope = Some(Scope { name: "tidegate".to_owned(), version: version.to_owned() });
    let scope_spans = vec![ScopeSpans { scope, spans: spans.iter().map(Span::from).collect() }];
    let resource = Some(Resource { attributes });
    Request { resource_spans: vec![ResourceSpans { resource, scope_spans }] }.encode_to_vec()
}

/// Returns the number of rejected spans and the reason from a partial success response. These spans must not be
/// retried.
pub fn rejected_spans(body: &[u8]) -> Option<(usize, String)> {
    let PartialSuccess { rejected_spans, error_message } = Response::decode(body).ok()?.partial_success?;
    let rejected = usize::try_from(rejected_spans).ok().filter(|rejected| *rejected > 0)?;
    Some((rejected, error_message))
}

/// Extracts the message from an OTLP error response, if it has one.
pub fn error_message(body: &[u8]) -> Option<String> {
    RpcStatus::decode(body).ok().map(|refusal| refusal.message).filter(|message| !message.is_empty())
}

impl From<&FinishedSpan> for Span {
    fn from(span: &FinishedSpan) -> Self {
        let FinishedSpan { start, lane, seq, error, end_ns, duration } = span;
        let (name, kind) = match start.step {
            Step::Ingest => ("ingest", SERVER),
            Step::Uplink => ("uplink", PRODUCER),
            Step::Cloud => ("cloud", CONSUMER),
        };
        // Attribute names follow OpenTelemetry's semantic conventions for CloudEvents, except `tidegate.*`.
        let mut attributes = vec![
            text("cloudevents.event_id", &start.id),
            text("cloudevents.event_source", &start.source),
            text("cloudevents.event_type", &start.ty),
            text("tidegate.lane", lane),
        ];
        let seq = seq.and_then(|seq| i64::try_from(seq).ok());
        attributes.extend(seq.map(|seq| key_value("tidegate.seq", Value::Number(seq))));
        Self {
            trace_id: start.context.trace.to_vec(),
            span_id: start.context.span.to_vec(),
            trace_state: start.tracestate.clone(),
            parent_span_id: start.parent.map_or_else(Vec::new, |parent| parent.to_vec()),
            name: name.to_owned(),
            kind,
            start_time_unix_nano: end_ns.saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
            end_time_unix_nano: *end_ns,
            attributes,
            status: error.clone().map(|message| Status { message, code: ERROR }),
        }
    }
}

fn text(key: &str, value: &str) -> KeyValue {
    key_value(key, Value::Text(value.to_owned()))
}

fn key_value(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }) }
}
