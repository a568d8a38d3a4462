//! Lists the losses that become problems. `[pure]`
//!
//! The outbox keeps its own record of lost events. A refusal that tells the sender to try again is not a loss.

use tidegate_fleet::problem::{Problem, ProblemCode};

/// Its name in snake case stands for it on disk, and in the subject of its problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum LossKind {
    BridgeRemoteDropped,
    BridgeSessionsLost,
    BridgeDropped,
    BridgeRefused,
    ModbusUnstoredPolls,
    InferenceAlarmsLost,
    MqttUnstoredWills,
    JournalDamaged,
    MqttDiscarded,
    MqttHeld,
    HttpUnfitPosts,
    SparkplugGaps,
    /// Counts only during an outage of the control link. Otherwise the center sees the cause while it lasts.
    ModbusIncompletePolls,
    IdentityAuditLost,
    MqttDropped,
}

/// The sender of a request sees its error. Only one who goes on needs somebody to step in.
const UNFIT_POSTS_MIN: u64 = 5;

impl LossKind {
    /// Returns the number of losses from which they are a problem.
    pub fn count_min(self) -> u64 {
        if self == Self::HttpUnfitPosts { UNFIT_POSTS_MIN } else { 1 }
    }

    /// `name` is that of the bridge or journal. It is empty for the other kinds.
    pub fn problem(self, name: &str, count: u64) -> Problem {
        let (code, summary, detail) = self.describe(name, count);
        let problem = if code == ProblemCode::DataLost {
            Problem::error(code, summary, detail)
        } else {
            Problem::warning(code, summary, detail)
        };
        problem.about(if name.is_empty() { self.to_string() } else { format!("{self} {name}") })
    }

    #[allow(clippy::too_many_lines)] // a table
    fn describe(self, name: &str, count: u64) -> (ProblemCode, String, String) {
        match self {
            Self::BridgeRemoteDropped => (
                ProblemCode::DataLost,
                format!("The broker of bridge {name} has dropped messages"),
                format!(
                    "{count} did not fit into its queue, but some may arrive later; raise that limit \
                     (mosquitto: max_queued_messages)"
                ),
            ),
            Self::BridgeSessionsLost => (
                ProblemCode::DataLost,
                format!("The broker of bridge {name} has lost its session"),
                format!(
                    "messages until the next connection were missed (sessions: {count}); enable persistence \
                     on that broker"
                ),
            ),
            Self::BridgeDropped => (
                ProblemCode::DataLost,
                format!("Bridge {name} has dropped messages"),
                format!(
                    "{count} with QoS 0 arrived while the outbox was full or failing; check the disk and \
                     outbox.max_bytes"
                ),
            ),
            Self::BridgeRefused => (
                ProblemCode::DataLost,
                format!("Bridge {name} has rejected messages"),
                format!("{count} could never be stored; see the log"),
            ),
            Self::ModbusUnstoredPolls => (
                ProblemCode::DataLost,
                "Modbus polls were not stored".to_owned(),
                format!("the outbox rejected {count}; check the disk and outbox.max_bytes"),
            ),
            Self::InferenceAlarmsLost => (
                ProblemCode::DataLost,
                "Alarms of a model were not stored".to_owned(),
                format!("the outbox rejected {count}; check the disk and outbox.max_bytes"),
            ),
            Self::MqttUnstoredWills => (
                ProblemCode::DataLost,
                "MQTT wills were not stored".to_owned(),
                format!("{count} did not fit into the queue; use smaller wills, or a faster disk"),
            ),
            Self::JournalDamaged => (
                ProblemCode::DataLost,
                format!("The journal of {name} has lost records"),
                format!("damaged ranges: {count}; check the disk"),
            ),
            Self::MqttDiscarded => (
                ProblemCode::DataRejected,
                "MQTT messages were not stored".to_owned(),
                format!("the gateway rejected {count} for good; \"tidegate devices listen\" shows whose, and why"),
            ),
            Self::MqttHeld => (
                ProblemCode::DataRejected,
                "MQTT messages were refused".to_owned(),
                format!(
                    "the gateway has held {count}, to store them once they are allowed; \"tidegate devices listen\" \
                     shows whose, and why"
                ),
            ),
            Self::HttpUnfitPosts => (
                ProblemCode::DataRejected,
                "HTTP requests with events were not stored".to_owned(),
                format!(
                    "the gateway rejected {count} as invalid, forbidden or too large; its response tells \
                     the sender why"
                ),
            ),
            Self::SparkplugGaps => (
                ProblemCode::DataMissed,
                "Sparkplug messages are missing".to_owned(),
                format!(
                    "gaps in the sequence: {count}; the event after each has a decodeerror; check that \
                     sender's network"
                ),
            ),
            Self::ModbusIncompletePolls => (
                ProblemCode::DataMissed,
                "Modbus polls failed while the gateway was offline".to_owned(),
                format!("{count} lacked a value; see the log"),
            ),
            Self::IdentityAuditLost => (
                ProblemCode::DataMissed,
                "Lines of the audit log are missing".to_owned(),
                format!("{count} could not be written; look for a flood of denied clients, and check the disk"),
            ),
            Self::MqttDropped => (
                ProblemCode::MqttDropping,
                "Messages for an MQTT subscriber are dropped".to_owned(),
                format!(
                    "{count} exceeded a limit, as when a subscriber is offline or slow; delivery to the \
                     server is not affected"
                ),
            ),
        }
    }
}
