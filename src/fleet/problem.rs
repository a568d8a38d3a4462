//! One thing that is wrong with a gateway or the server. Each of them keeps one list of problems, which `doctor`, the
//! API, the console, the alerts and the metrics only show. `[pure]`

use serde::{Deserialize, Serialize};

const ID_SEPARATOR: &str = ": ";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "HealthProblem"))]
pub struct Problem {
    /// The kind of problem, such as `uplink-down`. `docs/reference/observability.md` lists them.
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub code: ProblemCode,
    /// The part that has the problem, such as a lane or a file. Code and subject identify a problem while it lasts.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    pub severity: Severity,
    /// A short sentence for people.
    pub summary: String,
    /// The cause and the remedy, for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// For how long the problem has been seen, in seconds. A wrong clock has no effect on it, and a restart resets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lasted_s: Option<u64>,
}

/// The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum Severity {
    /// Nothing is stored, or an alarm could go unnoticed.
    Critical,
    /// Some events are not accepted, not delivered or lost.
    Error,
    /// The work goes on, but something needs attention.
    #[serde(other)]
    Warning,
}

#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumIter,
    strum::EnumString,
)]
#[serde(from = "String", into = "String")]
#[strum(serialize_all = "kebab-case")]
pub enum ProblemCode {
    AlertsBlind,
    AlertsLimited,
    AlertsNotSent,
    BacklogOld,
    BackupStopped,
    BridgeDown,
    BridgeSilent,
    BridgeWarning,
    CertificateExpiry,
    ClientsDenied,
    ClockJumped,
    ClockWrong,
    Clone,
    ClusterFailing,
    CommandsDown,
    CompactionFailing,
    ConfigMissing,
    ControlFailing,
    Damage,
    DamageHealed,
    DataInMemory,
    DataLost,
    DataMissed,
    DataRejected,
    DeadLetters,
    DiskFull,
    DiskHangs,
    DiskSlow,
    DuplicateIdentity,
    EventsLost,
    EventsRefused,
    FileNotApplied,
    FileQuarantined,
    HistoryStopped,
    HubDown,
    HubsLimited,
    JoinedAgain,
    JournalFailing,
    KeyOverridden,
    LanePaused,
    LaneWarning,
    LayerBlocked,
    ListenerDown,
    ModbusIncomplete,
    ModelNotScoring,
    MoreProblems,
    MqttDropping,
    NoBackup,
    NoHeartbeat,
    NoReceiver,
    NoUplink,
    NotJoined,
    NotRenewed,
    NotStoring,
    ReceiverFailing,
    RetentionFailing,
    RulesBlocked,
    ScrubFailing,
    SummariesLimited,
    SummariesNotSent,
    TokenExpiry,
    TopicLocked,
    UpgradeFallback,
    UplinkDown,
    UploadFailing,
    /// A code of a later release. Only its sender's text explains it.
    #[strum(default)]
    Unknown(String),
}

impl Problem {
    pub fn new(severity: Severity, code: ProblemCode, summary: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { code, subject: String::new(), severity, summary: summary.into(), detail: detail.into(), lasted_s: None }
    }

    pub fn error(code: ProblemCode, summary: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(Severity::Error, code, summary, detail)
    }

    pub fn warning(code: ProblemCode, summary: impl Into<String>, detail: impl Into<String>) -> Self {
        Self::new(Severity::Warning, code, summary, detail)
    }

    #[must_use]
    pub fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), ..self }
    }

    /// Returns code and subject as one name, such as `uplink-down: telemetry`.
    pub fn id(&self) -> String {
        self.code.id(&self.subject)
    }

    /// Returns summary and detail as one text.
    pub fn text(&self) -> String {
        if self.detail.is_empty() { self.summary.clone() } else { format!("{}: {}", self.summary, self.detail) }
    }
}

impl ProblemCode {
    /// Returns the codes of this release.
    pub fn all() -> impl Iterator<Item = Self> {
        <Self as strum::IntoEnumIterator>::iter().filter(|code| !matches!(code, Self::Unknown(_)))
    }

    /// Returns the [`Problem::id`] of this problem with `subject`, which may be empty.
    pub fn id(&self, subject: &str) -> String {
        if subject.is_empty() { self.to_string() } else { format!("{self}{ID_SEPARATOR}{subject}") }
    }

    /// Returns the subject in `id`, if that has this code.
    pub fn subject_in<'i>(&self, id: &'i str) -> Option<&'i str> {
        let (code, subject) = id.split_once(ID_SEPARATOR)?;
        (Self::from(code) == *self).then_some(subject)
    }
}

impl Severity {
    pub fn text(self) -> &'static str {
        self.into()
    }
}

impl From<String> for ProblemCode {
    fn from(word: String) -> Self {
        Self::from(word.as_str())
    }
}

impl From<ProblemCode> for String {
    fn from(code: ProblemCode) -> Self {
        code.to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn code_of_a_later_release_keeps_its_word() {
        let codes: Vec<ProblemCode> = serde_json::from_value(json!(["uplink-down", "fan-stopped"])).unwrap();
        assert_eq!(codes, [ProblemCode::UplinkDown, ProblemCode::Unknown("fan-stopped".to_owned())]);
        assert_eq!(json!(codes), json!(["uplink-down", "fan-stopped"]));
    }
}
