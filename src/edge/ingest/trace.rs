//! Copies the trace context of a request or MQTT message into its events.

use hyper::header::{HeaderMap, HeaderName};

use tidegate_common::event::Event;
use tidegate_common::event::trace::{TRACEPARENT, TRACESTATE, TraceContext};

static TRACEPARENT_HEADER: HeaderName = HeaderName::from_static(TRACEPARENT);

/// Parses the trace context from HTTP headers (W3C Trace Context §3).
pub fn from_headers(headers: &HeaderMap) -> Option<TraceContext> {
    if !headers.contains_key(&TRACEPARENT_HEADER) {
        return None;
    }
    let all = |name: &str| headers.get_all(name).into_iter().map(|value| value.to_str().unwrap_or_default());
    TraceContext::new(all(TRACEPARENT), all(TRACESTATE))
}

/// Parses the trace context from MQTT 5.0 user properties (W3C Trace Context: MQTT protocol).
pub fn from_properties(user: &[(String, String)]) -> Option<TraceContext> {
    let all = |key: &'static str| user.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str());
    TraceContext::new(all(TRACEPARENT), all(TRACESTATE))
}

/// Adds the trace context to an event that has none, unless the event would then exceed `bytes_max`.
pub fn attach(context: Option<&TraceContext>, event: &mut Event, bytes_max: u64) {
    if let Some(context) = context {
        context.apply_to(event, bytes_max);
    }
}
