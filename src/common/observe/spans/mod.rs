//! Records a span for each processing step of an event whose trace is sampled.
//!
//! ```text
//! the device's span ─► ingest: until it is on disk ─► uplink: until Pulsar's receipt ─► cloud: until it is stored
//! ```
//! The event's own attributes are never changed. Each step passes its span to the next in transport metadata (the
//! Pulsar property `traceparent`). A span ID is derived from the parent span and the event's source and ID. The uplink
//! can therefore compute the ingest span's ID without storing it, and an event that is sent or stored again after a
//! crash keeps its span.
//!
//! Like logging, span export is configured once per process ([`start`]). Builds without the `otlp` feature reject the
//! trace configuration, and the span calls cost nothing.

#[cfg(feature = "otlp")]
mod export;
#[cfg(feature = "otlp")]
mod otlp;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc;
use ureq::tls::TlsConfig;

use crate::event::trace::{self, TraceContext, TraceParent};
use crate::event::{Event, EventRef};
use crate::net::ProxyRule;
use crate::observe::metrics::Metrics;
use crate::sys::clock::Clock;
use crate::sys::random;
use crate::sys::tasks::Tasks;

/// A stage of event processing that gets its own span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The span from receiving an event until it is stored on the gateway's disk.
    Ingest,
    /// The span from sending an event to Pulsar until the broker confirms it.
    Uplink,
    /// The span from consuming an event from Pulsar until the sinks have stored it.
    Cloud,
}

/// Settings for exporting spans to an OpenTelemetry collector.
pub struct Collector {
    /// The collector's URL (`trace.otlp`). `None` disables span export.
    pub url: Option<String>,
    /// File with the credentials for the collector (`trace.token_file`).
    pub token_file: Option<PathBuf>,
    /// Builds the TLS configuration used to verify the collector's certificate.
    pub load_tls: TlsConfigLoader,
    pub proxy: ProxyRule,
    /// Fraction of untraced events for which a new trace is started (`trace.sample`).
    pub sample: f64,
    /// The kind of process, `edge` or `cloud`, used in `service.name`.
    pub mode: &'static str,
    /// The `service.instance.id` that distinguishes this process from others of the same kind.
    pub instance: String,
}

/// Callback that reads `trace.ca_file` and returns a TLS configuration.
pub type TlsConfigLoader = Box<dyn Fn() -> Result<TlsConfig, Box<dyn std::error::Error>> + Send + Sync>;

/// Queue to the export task. It never blocks: a new span either reserves a slot or is dropped.
#[derive(Debug)]
pub struct SpanQueue {
    queue: mpsc::Sender<FinishedSpan>,
    dropped: Counter,
    clock: Clock,
    /// Sampling threshold: an untraced event starts a trace if a random `u64` is below this value.
    sampled_below: u64,
}

/// An open span. It is discarded if it is dropped without a call to [`Span::end`].
#[derive(Debug)]
pub struct Span {
    start: SpanStart,
    started: Instant,
    clock: Clock,
    slot: mpsc::OwnedPermit<FinishedSpan>,
}

#[derive(Clone, Debug, PartialEq)]
struct SpanStart {
    step: Step,
    context: TraceParent,
    parent: Option<[u8; 8]>,
    tracestate: String,
    id: String,
    source: String,
    ty: String,
}

#[derive(Debug)]
#[cfg_attr(not(feature = "otlp"), allow(dead_code))] // only the exporter reads the fields
pub struct FinishedSpan {
    start: SpanStart,
    lane: String,
    seq: Option<u64>,
    error: Option<String>,
    end_ns: u64,
    duration: Duration,
}

/// The trace context and identifying attributes of the event that a span describes.
#[derive(Clone, Copy, Debug)]
pub struct TracedEvent<'a> {
    /// The `traceparent` passed on by the previous step.
    pub traceparent: &'a str,
    pub tracestate: Option<&'a str>,
    pub id: &'a str,
    pub source: &'a str,
    pub ty: &'a str,
}

/// Starts exporting spans until `tasks` stop, then flushes the queue. Only the first call in a process has an effect.
pub fn start(tasks: &Tasks, collector: Collector, clock: &Clock, metrics: &Metrics) {
    #[cfg(feature = "otlp")]
    export::start(tasks, collector, clock, metrics);
    #[cfg(not(feature = "otlp"))]
    let _ = (tasks, collector, clock, metrics);
}

#[cfg(feature = "otlp")]
fn span_queue() -> Option<&'static SpanQueue> {
    export::SPAN_QUEUE.get()
}

#[cfg(not(feature = "otlp"))]
const fn span_queue() -> Option<&'static SpanQueue> {
    None
}

/// Starts a new trace for an untraced event, with the probability set by `trace.sample`.
pub fn sample(event: &Event) -> Option<TraceContext> {
    let queue = span_queue().filter(|outlet| outlet.sampled_below > 0)?;
    (random::bits() < queue.sampled_below).then(|| {
        let mut trace = [0; 16];
        trace[..8].copy_from_slice(&random::bits().to_be_bytes());
        trace[8..].copy_from_slice(&random::bits().to_be_bytes());
        // The ingest span is the root of the new trace.
        TraceParent::new(trace, span_id(trace, NO_PARENT, &event.source, &event.id)).into()
    })
}

/// Starts the ingest span of an event, if its trace is sampled.
pub fn ingest(event: &Event) -> Option<Span> {
    span_queue()?;
    let subject = TracedEvent::of(event.extensions.iter().map(|(name, value)| (name.as_str(), value.as_str())))?;
    start_span(Step::Ingest, TracedEvent { id: &event.id, source: &event.source, ty: &event.ty, ..subject })
}

/// Starts the uplink span of an event, if its trace is sampled.
pub fn uplink(event: &EventRef<'_>) -> Option<Span> {
    span_queue()?;
    let subject = TracedEvent::of(event.extensions())?;
    start_span(Step::Uplink, TracedEvent { id: event.id, source: event.source, ty: event.ty, ..subject })
}

/// Starts the cloud span of an event consumed from Pulsar, if its trace is sampled.
pub fn cloud(event: TracedEvent<'_>) -> Option<Span> {
    start_span(Step::Cloud, event)
}

fn start_span(step: Step, event: TracedEvent<'_>) -> Option<Span> {
    let queue = span_queue()?;
    let start = SpanStart::new(step, event)?;
    let Ok(slot) = queue.queue.clone().try_reserve_owned() else {
        queue.dropped.inc();
        return None;
    };
    Some(Span { start, started: Instant::now(), clock: queue.clock.clone(), slot })
}

impl<'a> TracedEvent<'a> {
    fn of(attributes: impl Iterator<Item = (&'a str, &'a str)>) -> Option<Self> {
        let mut traceparent = None;
        let mut tracestate = None;
        for (name, value) in attributes {
            match name {
                trace::TRACEPARENT => traceparent = Some(value),
                trace::TRACESTATE => tracestate = Some(value),
                _ => {}
            }
        }
        Some(Self { traceparent: traceparent?, tracestate, id: "", source: "", ty: "" })
    }
}

impl SpanStart {
    /// Derives the span and parent IDs for `step`. Returns `None` if the trace context is invalid or not sampled.
    fn new(step: Step, event: TracedEvent<'_>) -> Option<Self> {
        let before = TraceParent::parse(event.traceparent).filter(TraceParent::is_sampled)?;
        let id_below = |parent| span_id(before.trace, parent, event.source, event.id);
        let ingest = || match id_below(NO_PARENT) {
            root if root == before.span => (root, None),
            _ => (id_below(before.span), Some(before.span)),
        };
        let (span, parent) = match step {
            Step::Ingest => ingest(),
            Step::Uplink => (id_below(ingest().0), Some(ingest().0)),
            Step::Cloud => (id_below(before.span), Some(before.span)),
        };
        Some(Self {
            step,
            context: before.with_span(span),
            parent,
            tracestate: event.tracestate.unwrap_or_default().to_owned(),
            id: event.id.to_owned(),
            source: event.source.to_owned(),
            ty: event.ty.to_owned(),
        })
    }
}

impl Span {
    /// Backdates the start of the span, for work that began before the event was parsed.
    #[must_use]
    pub fn since(self, started: Instant) -> Self {
        Self { started, ..self }
    }

    /// Returns the `traceparent` to pass to the next step.
    pub fn traceparent(&self) -> String {
        self.start.context.to_string()
    }

    /// Ends the span and queues it for export. `error` marks the step as failed.
    pub fn end(self, lane: &str, seq: Option<u64>, error: Option<String>) {
        let end_ns = self.clock.unix_ns();
        let duration = self.started.elapsed();
        self.slot.send(FinishedSpan { start: self.start, lane: lane.to_owned(), seq, error, end_ns, duration });
    }
}

/// Placeholder for the parent ID of a root span. No real span has this ID.
const NO_PARENT: [u8; 8] = [0; 8];

/// Derives a deterministic span ID by hashing the trace ID, the parent span ID, and the event's source and ID.
///
/// Collisions are as unlikely as with random IDs.
fn span_id(trace: [u8; 16], parent: [u8; 8], source: &str, id: &str) -> [u8; 8] {
    let mut hash = blake3::Hasher::new();
    hash.update(&trace).update(&parent).update(&(source.len() as u64).to_le_bytes());
    hash.update(source.as_bytes()).update(id.as_bytes());
    let [a, b, c, d, e, f, g, h, ..] = *hash.finalize().as_bytes();
    match [a, b, c, d, e, f, g, h] {
        NO_PARENT => [1; 8],
        span => span,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEVICE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn subject<'a>(traceparent: &'a str, id: &'a str) -> TracedEvent<'a> {
        TracedEvent { traceparent, tracestate: None, id, source: "urn:test", ty: "reading" }
    }

    #[test]
    fn trace_spans_form_parent_chain_from_ingest_through_uplink_to_cloud() {
        let begin = |step, traceparent: &str, id| SpanStart::new(step, subject(traceparent, id)).unwrap();
        let ingest = begin(Step::Ingest, DEVICE, "1");
        assert_eq!(ingest.parent, TraceParent::parse(DEVICE).map(|device| device.span));
        // Once the event is on disk, later spans are derived from the event alone.
        let uplink = begin(Step::Uplink, DEVICE, "1");
        assert_eq!(uplink.parent, Some(ingest.context.span));
        let cloud = begin(Step::Cloud, &uplink.context.to_string(), "1");
        assert_eq!(cloud.parent, Some(uplink.context.span));
        assert_eq!(cloud.context.trace, ingest.context.trace);
        assert_eq!(uplink.context, begin(Step::Uplink, DEVICE, "1").context);
        assert_ne!(uplink.context, begin(Step::Uplink, DEVICE, "2").context, "two events of one request");
    }

    #[test]
    fn trace_started_by_gateway_has_ingest_span_as_root() {
        let trace = [7; 16];
        let begun = TraceParent::new(trace, span_id(trace, NO_PARENT, "urn:test", "1")).to_string();
        let ingest = SpanStart::new(Step::Ingest, subject(&begun, "1")).unwrap();
        assert_eq!((ingest.parent, ingest.context.to_string()), (None, begun.clone()));
        assert_eq!(SpanStart::new(Step::Uplink, subject(&begun, "1")).unwrap().parent, Some(ingest.context.span));
        // An alarm about the event is a separate event in the same trace.
        assert_eq!(SpanStart::new(Step::Ingest, subject(&begun, "2")).unwrap().parent, Some(ingest.context.span));
    }

    #[test]
    fn only_sampled_traces_produce_spans() {
        for traceparent in [&DEVICE.replace("-01", "-00"), "", "nonsense"] {
            assert!(SpanStart::new(Step::Ingest, subject(traceparent, "1")).is_none());
        }
    }
}
