//! Lists the losses that become problems, each with the counter that shows it. `[pure]`
//!
//! The outbox keeps its own record of lost events. A refusal that tells the sender to try again is not a loss.

use tidegate_fleet::problem::{Problem, ProblemCode, Severity};

pub struct LossKind {
    /// The counter, without `tidegate_` and `_total`. It also names the loss on disk.
    pub counter: &'static str,
    pub series: Series,
    code: ProblemCode,
    severity: Severity,
    /// `{}` stands for the name of [`Series::ByName`].
    summary: &'static str,
    /// `{}` stands for the count.
    detail: &'static str,
}

/// The series of a counter that show a loss.
#[derive(Clone, Copy)]
pub enum Series {
    All,
    /// Each value of the first label has its own problem.
    ByName,
    /// Those whose first label has one of these values.
    Only(&'static [&'static str]),
    /// All, but only during an outage of the control link. Otherwise the center sees the cause while it lasts.
    DuringOutage,
}

pub const KINDS: &[LossKind] = &[
    lost(
        "bridge_remote_dropped",
        Series::ByName,
        "The broker of bridge {} has dropped messages",
        "{} did not fit into its queue, but some may arrive later; raise that limit (mosquitto: max_queued_messages)",
    ),
    lost(
        "bridge_sessions_lost",
        Series::ByName,
        "The broker of bridge {} has lost its session",
        "messages until the next connection were missed (sessions: {}); enable persistence on that broker",
    ),
    lost(
        "bridge_dropped",
        Series::ByName,
        "Bridge {} has dropped messages",
        "{} with QoS 0 arrived while the outbox was full or failing; check the disk and outbox.max_bytes",
    ),
    lost("bridge_refused", Series::ByName, "Bridge {} has rejected messages", "{} could never be stored; see the log"),
    lost(
        "modbus_unstored_polls",
        Series::All,
        "Modbus polls were not stored",
        "the outbox rejected {}; check the disk and outbox.max_bytes",
    ),
    lost(
        "inference_alarms_lost",
        Series::All,
        "Alarms of a model were not stored",
        "the outbox rejected {}; check the disk and outbox.max_bytes",
    ),
    lost(
        "limit_refused",
        Series::Only(&["mqtt-wills"]),
        "MQTT wills were not stored",
        "{} did not fit into the queue; use smaller wills, or a faster disk",
    ),
    lost("journal_damaged", Series::ByName, "The journal of {} has lost records", "damaged ranges: {}; check the disk"),
    warning(
        ProblemCode::DataRejected,
        "mqtt_discarded",
        Series::All,
        "MQTT messages were not stored",
        "the gateway rejected {} that no retry will bring; see the log",
    ),
    warning(
        ProblemCode::DataRejected,
        "http_unfit_posts",
        Series::All,
        "HTTP requests with events were not stored",
        "the gateway rejected {} as invalid, forbidden or too large; its response tells the sender why",
    ),
    warning(
        ProblemCode::DataMissed,
        "sparkplug_gaps",
        Series::All,
        "Sparkplug messages are missing",
        "gaps in the sequence: {}; the event after each has a decodeerror; check that sender's network",
    ),
    warning(
        ProblemCode::DataMissed,
        "modbus_incomplete_polls",
        Series::DuringOutage,
        "Modbus polls failed while the gateway was offline",
        "{} lacked a value; see the log",
    ),
    warning(
        ProblemCode::DataMissed,
        "identity_audit_lost",
        Series::All,
        "Lines of the audit log are missing",
        "{} could not be written; look for a flood of denied clients, and check the disk",
    ),
    // A message expires because its sender or subscriber has asked for that.
    warning(
        ProblemCode::MqttDropping,
        "mqtt_dropped",
        Series::Only(&["slow", "full", "total", "too-large", "not-retained"]),
        "Messages for an MQTT subscriber are dropped",
        "{} exceeded a limit, as when a subscriber is offline or slow; delivery to the server is not affected",
    ),
];

impl LossKind {
    pub fn problem(&self, name: &str, count: u64) -> Problem {
        let summary = self.summary.replace("{}", name);
        let detail = self.detail.replace("{}", &count.to_string());
        let subject = if name.is_empty() { self.counter.to_owned() } else { format!("{} {name}", self.counter) };
        Problem::new(self.severity, self.code.clone(), summary, detail).about(subject)
    }
}

const fn lost(counter: &'static str, series: Series, summary: &'static str, detail: &'static str) -> LossKind {
    LossKind { counter, series, code: ProblemCode::DataLost, severity: Severity::Error, summary, detail }
}

const fn warning(
    code: ProblemCode,
    counter: &'static str,
    series: Series,
    summary: &'static str,
    detail: &'static str,
) -> LossKind {
    LossKind { counter, series, code, severity: Severity::Warning, summary, detail }
}
