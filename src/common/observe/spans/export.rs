//! Exports finished spans to an OpenTelemetry collector with OTLP over HTTP, one request at a time.

use std::convert::Infallible;
use std::io;
use std::mem::{replace, take};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flate2::Compression;
use flate2::read::GzEncoder;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use ureq::Agent;
use ureq::http::HeaderMap;
use ureq::http::header::RETRY_AFTER;

use super::otlp::{self, ServiceIdentity};
use super::{Collector, FinishedSpan, SpanQueue};
use crate::observe::metrics::Metrics;
use crate::sys::clock::Clock;
use crate::sys::files;
use crate::sys::tasks::Tasks;

/// Maximum number of spans that are open or waiting for export, at about 500 bytes each. Further spans are dropped and
/// counted.
const QUEUE_MAX: usize = 8192;

/// Maximum number of spans per request, the same as in the official OpenTelemetry exporters.
const REQUEST_MAX: usize = 512;

/// How long to wait for more spans before a partial batch is sent.
const BATCH_DELAY: Duration = Duration::from_secs(1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Upper limit for the collector's `Retry-After`. Spans are dropped if the queue fills up during the wait.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// Maximum number of bytes read from a response body, which only holds a count and a short message.
const RESPONSE_BYTES_MAX: u64 = 4096;

/// The process-wide span queue, set once by [`start`].
pub static SPAN_QUEUE: OnceLock<SpanQueue> = OnceLock::new();

/// Spawns the export task, unless no collector is configured or the task is already running.
pub fn start(tasks: &Tasks, collector: Collector, clock: &Clock, metrics: &Metrics) {
    let Some(url) = collector.url.clone() else { return };
    let (queue, spans) = mpsc::channel(QUEUE_MAX);
    let sent = Counter::default();
    let dropped = Counter::default();
    // The float-to-integer cast saturates, so a sample rate of 1.0 is safe.
    let sampled_below = (collector.sample * u64::MAX as f64) as u64;
    let span_queue = SpanQueue { queue, dropped: dropped.clone(), clock: clock.clone(), sampled_below };
    if SPAN_QUEUE.set(span_queue).is_err() {
        return;
    }
    metrics.register(|r| {
        r.register("spans_sent", "Spans accepted by the OpenTelemetry collector (trace.otlp)", sent.clone());
        r.register(
            "spans_dropped",
            "Spans dropped because the collector was too slow or rejected them",
            dropped.clone(),
        );
    });
    tasks.spawn("spans", Exporter::new(&url, collector, sent, dropped).run(spans, tasks.stopping().clone()));
}

struct Exporter {
    /// The HTTP client, reused while requests succeed. It is rebuilt after a failure, which rereads its files.
    agent: Option<Agent>,
    collector: Arc<Collector>,
    url: String,
    sender: ServiceIdentity,
    sent: Counter,
    dropped: Counter,
    /// Whether the collector is unreachable and this has already been logged.
    unreachable: bool,
    /// Whether the collector has permanently rejected spans and this has already been logged.
    rejecting: bool,
}

enum ExportError {
    /// A temporary failure: retry the request after the given delay.
    Transient(String, Duration),
    /// A permanent failure, with the error message and the number of rejected spans. Any other spans were accepted.
    Permanent(String, usize),
}

impl Exporter {
    fn new(url: &str, collector: Collector, sent: Counter, dropped: Counter) -> Self {
        let url = format!("{url}{}", otlp::PATH);
        let sender =
            ServiceIdentity { service: format!("tidegate-{}", collector.mode), instance: collector.instance.clone() };
        let collector = Arc::new(collector);
        Self { agent: None, collector, url, sender, sent, dropped, unreachable: false, rejecting: false }
    }

    async fn run(mut self, mut queue: mpsc::Receiver<FinishedSpan>, stop: CancellationToken) -> Result<(), Infallible> {
        let mut spans = Vec::with_capacity(REQUEST_MAX);
        while !stop.is_cancelled() {
            tokio::select! {
                () = stop.cancelled() => break,
                () = collect_batch(&mut queue, &mut spans) => {}
            }
            while let Some(wait) = self.send(&mut spans).await {
                tokio::select! {
                    () = stop.cancelled() => break,
                    () = sleep(wait) => {}
                }
            }
        }
        // On shutdown, flush the remaining spans until the queue is empty or a request fails.
        loop {
            while spans.len() < REQUEST_MAX
                && let Ok(span) = queue.try_recv()
            {
                spans.push(span);
            }
            if spans.is_empty() || self.send(&mut spans).await.is_some() {
                return Ok(());
            }
        }
    }

    /// Sends one batch of spans. Returns the retry delay after a temporary failure, or `None` once the batch is
    /// accepted or dropped.
    async fn send(&mut self, spans: &mut Vec<FinishedSpan>) -> Option<Duration> {
        let agent = self.agent.take();
        let collector = self.collector.clone();
        let url = self.url.clone();
        let body = otlp::request(&self.sender, spans);
        let count = spans.len();
        let posted = tokio::task::spawn_blocking(move || {
            let agent = agent.map_or_else(|| client(&collector, &url), Ok)?;
            post(&agent, &url, collector.token_file.as_deref(), &body, count).map(|()| agent)
        });
        let rejected_count = match posted.await.unwrap_or_else(|e| Err(ExportError::Permanent(e.to_string(), count))) {
            Ok(agent) => {
                self.agent = Some(agent);
                let was_unreachable = take(&mut self.unreachable);
                let was_rejecting = take(&mut self.rejecting);
                if was_unreachable || was_rejecting {
                    tracing::info!(url = self.url, "the trace collector is accepting spans again");
                }
                0
            }
            Err(ExportError::Transient(reason, wait)) => {
                if !replace(&mut self.unreachable, true) {
                    tracing::warn!(
                        url = self.url,
                        reason,
                        "cannot send spans to the trace collector; events are not affected"
                    );
                }
                return Some(wait);
            }
            Err(ExportError::Permanent(reason, refused)) => {
                if !replace(&mut self.rejecting, true) {
                    tracing::warn!(
                        url = self.url,
                        reason,
                        spans = refused,
                        "the trace collector rejected spans (further rejections are only counted); check trace.otlp \
                         and trace.token_file"
                    );
                }
                refused
            }
        };
        self.sent.inc_by((count - rejected_count) as u64);
        self.dropped.inc_by(rejected_count as u64);
        spans.clear();
        None
    }
}

/// Waits for the first span, then collects more until the batch is full or [`BATCH_DELAY`] has passed.
async fn collect_batch(queue: &mut mpsc::Receiver<FinishedSpan>, spans: &mut Vec<FinishedSpan>) {
    if spans.is_empty() && queue.recv_many(spans, REQUEST_MAX).await == 0 {
        // The sender lives in a static, so the channel is never closed.
        return std::future::pending().await;
    }
    let more =
        async { while spans.len() < REQUEST_MAX && queue.recv_many(spans, REQUEST_MAX - spans.len()).await > 0 {} };
    let _ = timeout(BATCH_DELAY, more).await;
}

fn client(collector: &Collector, url: &str) -> Result<Agent, ExportError> {
    let agent = Agent::config_builder()
        .tls_config((collector.load_tls)().map_err(|e| transient(format!("{e}; check trace.ca_file")))?)
        .proxy(collector.proxy.for_ureq(url).map_err(|e| transient(e.to_string()))?)
        .http_status_as_error(false)
        // A redirect would turn the POST into a GET without the spans, and its response would be mistaken for success.
        .max_redirects(0)
        .timeout_global(Some(REQUEST_TIMEOUT))
        .build();
    Ok(agent.into())
}

fn transient(reason: String) -> ExportError {
    ExportError::Transient(reason, RETRY_DELAY)
}

fn post(agent: &Agent, url: &str, token_file: Option<&Path>, body: &[u8], spans: usize) -> Result<(), ExportError> {
    // OTLP requires every collector to accept gzip ("Protocol Details").
    let mut packed = Vec::new();
    io::copy(&mut GzEncoder::new(body, Compression::fast()), &mut packed).map_err(|e| transient(e.to_string()))?;
    let mut request = agent.post(url).header("content-type", "application/x-protobuf");
    if let Some(path) = token_file {
        let failed = |reason| transient(format!("{}: {reason}; check trace.token_file", path.display()));
        request = request.header("authorization", files::authorization(path).map_err(failed)?);
    }
    let result = request.header("content-encoding", "gzip").send(&packed[..]);
    let mut response = result.map_err(|e| transient(e.to_string()))?;
    // The status code decides the outcome even if the body cannot be read.
    let response_body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec().unwrap_or_default();
    match response.status().as_u16() {
        200..=299 => match otlp::rejected_spans(&response_body) {
            Some((refused, reason)) => Err(ExportError::Permanent(reason, refused.min(spans))),
            None => Ok(()),
        },
        // The status codes that OTLP defines as retryable ("Retryable Response Codes").
        status @ (429 | 502..=504) => Err(ExportError::Transient(
            format!("the collector returned HTTP {status}"),
            retry_after(response.headers()),
        )),
        status => {
            let reason = otlp::error_message(&response_body).map_or_else(String::new, |reason| format!(": {reason}"));
            Err(ExportError::Permanent(format!("the collector returned HTTP {status}{reason}"), spans))
        }
    }
}

/// Returns the retry delay from the collector's `Retry-After` header, clamped to the allowed range (OTLP, "OTLP/HTTP
/// Throttling").
fn retry_after(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.trim().parse::<u64>().ok());
    seconds.map_or(RETRY_DELAY, Duration::from_secs).clamp(RETRY_DELAY, RETRY_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Read, Write};
    use std::net::TcpListener;
    use std::path::PathBuf;
    use std::sync::mpsc::channel;

    use flate2::read::GzDecoder;
    use rustls::{ServerConfig, ServerConnection, StreamOwned};
    use rustls_pki_types::PrivateKeyDer;

    use super::super::{SpanStart, Step, TracedEvent};
    use super::*;
    use crate::security::tls;
    use crate::sys::tasks::thread;

    /// Reads one request, responds with `answer`, and returns the request's head and body.
    fn take_one(stream: impl Read + Write, answer: &str) -> (String, Vec<u8>) {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while !head.ends_with("\r\n\r\n") {
            assert!(stream.read_line(&mut head).unwrap() > 0, "the request broke off");
        }
        let length = head.to_lowercase().lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap()];
        stream.read_exact(&mut body).unwrap();
        stream.get_mut().write_all(answer.as_bytes()).unwrap();
        (head, body)
    }

    fn collector(ca_file: Option<PathBuf>, token_file: Option<PathBuf>) -> Collector {
        let load_tls = Box::new(move || Ok(tls::web(ca_file.as_deref())?));
        Collector {
            url: None,
            token_file,
            load_tls,
            proxy: Default::default(),
            sample: 0.0,
            mode: "edge",
            instance: "press-7".to_owned(),
        }
    }

    /// Returns an exporter whose fake collector sends each of `answers` on its own connection.
    fn export(answers: Vec<String>) -> Exporter {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let answer = move |text: String| drop(take_one(listener.accept().unwrap().0, &text));
        thread("collector", move || answers.into_iter().for_each(answer)).unwrap();
        Exporter::new(&url, collector(None, None), Counter::default(), Counter::default())
    }

    fn answer(head: &str, body: &str) -> String {
        format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    }

    fn two_spans() -> Vec<FinishedSpan> {
        let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let span = |id| {
            let subject = TracedEvent { traceparent, tracestate: None, id, source: "urn:test", ty: "reading" };
            let start = SpanStart::new(Step::Ingest, subject).unwrap();
            FinishedSpan {
                start,
                lane: "telemetry".to_owned(),
                seq: None,
                error: None,
                end_ns: 1,
                duration: Duration::ZERO,
            }
        };
        vec![span("1"), span("2")]
    }

    #[tokio::test]
    async fn span_export_honors_retry_after_of_busy_collector() {
        for (head, wait) in [
            ("429 Too Many Requests\r\nretry-after: 15", Duration::from_secs(15)),
            ("503 Service Unavailable\r\nretry-after: 0", RETRY_DELAY),
            ("503 Service Unavailable\r\nretry-after: 86400", RETRY_DELAY_MAX),
            ("503 Service Unavailable", RETRY_DELAY),
        ] {
            let (mut export, mut spans) = (export(vec![answer(head, "")]), two_spans());
            assert_eq!(export.send(&mut spans).await, Some(wait), "{head}");
            assert_eq!((spans.len(), export.sent.get(), export.dropped.get()), (2, 0, 0), "{head}");
        }
    }

    #[tokio::test]
    async fn span_export_trusts_private_ca_and_rereads_token_file() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let private = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let server = ServerConfig::builder().with_no_client_auth();
        let server = Arc::new(server.with_single_cert(vec![made.cert.der().clone()], private).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://localhost:{}", listener.local_addr().unwrap().port());
        let (tell, told) = channel();
        let serve = move || {
            for _ in 0..2 {
                let connection = ServerConnection::new(server.clone()).unwrap();
                let stream = StreamOwned::new(connection, listener.accept().unwrap().0);
                tell.send(take_one(stream, &answer("200 OK", ""))).unwrap();
            }
        };
        thread("collector", serve).unwrap();

        let dir = tempfile::tempdir().unwrap();
        let [ca_file, token_file] = ["ca.pem", "token"].map(|name| dir.path().join(name));
        let collector = collector(Some(ca_file.clone()), Some(token_file.clone()));
        let (mut export, mut spans) =
            (Exporter::new(&url, collector, Counter::default(), Counter::default()), two_spans());
        assert_eq!(export.send(&mut spans).await, Some(RETRY_DELAY), "the authority is not there yet");
        std::fs::write(&ca_file, made.cert.pem()).unwrap();
        assert_eq!((export.send(&mut spans).await, spans.len()), (Some(RETRY_DELAY), 2), "nor is the token");
        for (content, shown) in [("abc.def\n", "Bearer abc.def"), ("Basic bWU6cHc=\n", "Basic bWU6cHc=")] {
            std::fs::write(&token_file, content).unwrap();
            let (mut spans, mut body) = (two_spans(), Vec::new());
            let sent = otlp::request(&export.sender, &spans);
            assert_eq!(export.send(&mut spans).await, None);
            let (head, packed) = told.recv().unwrap();
            assert!(head.contains(&format!("authorization: {shown}\r\n")), "{head}");
            GzDecoder::new(&packed[..]).read_to_end(&mut body).unwrap();
            assert!(body == sent && packed.len() < sent.len());
        }
    }

    #[tokio::test]
    async fn spans_rejected_by_collector_are_counted_and_logged_once() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
        let _here = tracing::subscriber::set_default(lines);
        // tracing caches per log statement whether any subscriber is interested. With a single subscriber it checks
        // only the first thread to reach the statement, which may belong to another test (tracing-core 0.1.36). With
        // two, it checks both.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let answers = [
            ("400 Bad Request", "\x08\x03\x12\x0eunexpected EOF", 0),
            ("404 Not Found", "404 page not found\n", 0),
            ("302 Found\r\nlocation: /login", "", 0),
            ("200 OK", "\n\x0b\x08\x01\x12\x07too old", 1),
            // The OpenTelemetry Collector's usual response: a partial success with no rejected spans.
            ("200 OK", "\n\0", 2),
        ];
        let mut export = export(answers.iter().map(|(head, body, _)| answer(head, body)).collect());
        let (mut sent, mut dropped) = (0, 0);
        for (head, _, taken) in answers {
            let mut spans = two_spans();
            assert_eq!((export.send(&mut spans).await, spans.len()), (None, 0), "{head}");
            (sent, dropped) = (sent + taken, dropped + 2 - taken);
            assert_eq!((export.sent.get(), export.dropped.get()), (sent, dropped), "{head}");
        }
        let text = std::fs::read_to_string(log.path()).unwrap();
        let told = ["collector rejected spans", "returned HTTP 400: unexpected EOF", "accepting spans again"];
        assert_eq!(told.map(|part| text.matches(part).count()), [1, 1, 1], "{text}");
    }
}
