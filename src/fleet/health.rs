//! What a gateway knows about its own condition. Its status page and its heartbeats show the same problems. `[pure]`

use serde::{Deserialize, Serialize};

use crate::alerts::AlertStatus;
use crate::device_configs::SetStatus;
use crate::parts::{self, Stamps};
use crate::problem::{Problem, ProblemCode};
use crate::raw::RawStatus;
use crate::refused::RefusedStatus;
use tidegate_common::sys::text::shorten;

/// Maximum number of problems in a heartbeat. The most severe ones are kept, and the last counts the others.
pub const PROBLEMS_MAX: usize = 12;

/// Maximum length of a text in a heartbeat, in bytes.
const TEXT_BYTES_MAX: usize = 600;

/// Maximum length of the version of a trust bundle: two numbers of 16 digits and a short digest.
const VERSION_BYTES_MAX: usize = 48;

/// The part of a heartbeat that says how the gateway is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "GatewayHealth"))]
#[serde(default)]
pub struct Health {
    /// The current problems, the worst first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// Free space on the file system of the data directory, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// Bytes that reach the gateway's flash per day, at the average rate since its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flash_bytes_per_day: Option<u64>,
    /// IP bytes sent and received on the link since the process started.
    pub link_bytes: u64,
    /// When the first of the gateway's certificates expires, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_expiry_s: Option<i64>,
    /// Number of starts with this data directory, after the first.
    pub restarts: u64,
    /// Whether clients without a credential are admitted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_open: bool,
    /// Whether its program can run models.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_inference: bool,
    /// The stamp of each part. A heartbeat leaves this out while it has not changed. The cloud shows the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<std::collections::BTreeMap<String, parts::Stamp>>"))]
    pub parts: Option<Stamps>,
    /// The version of the trust bundle in effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundle: Option<String>,
    /// How far the devices' configurations from the center have come.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device_configs: Option<SetStatus>,
    /// Whether the trial waits for another attempt, while the committed configuration runs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub trial_waits: bool,
    /// Only if the gateway has ever had a `[[summary]]` table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raw: Option<RawStatus>,
    /// Only if the gateway holds an acknowledged message, or has dropped one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<RefusedStatus>,
    /// A heartbeat leaves this out while it has not changed. The cloud shows the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<AlertStatus>,
}

impl Health {
    /// Applies the limits of a heartbeat, and replaces control characters.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let bound = |text: &mut String, max| *text = shorten(text, max).replace(char::is_control, " ");
        if self.problems.len() > PROBLEMS_MAX {
            let omitted = self.problems.split_off(PROBLEMS_MAX - 1);
            let summary = format!("{} more problems", omitted.len());
            let rest =
                Problem::warning(ProblemCode::MoreProblems, summary, "\"tidegate doctor --gateway NAME\" lists them");
            self.problems.push(Problem { severity: omitted[0].severity, ..rest });
        }
        for Problem { code, subject, summary, detail, .. } in &mut self.problems {
            if let ProblemCode::Unknown(word) = code {
                *word = word.chars().filter(|c| c.is_ascii_lowercase() || *c == '-').take(32).collect();
            }
            bound(subject, TEXT_BYTES_MAX / 4);
            bound(summary, TEXT_BYTES_MAX / 4);
            bound(detail, TEXT_BYTES_MAX);
        }
        if let Some(version) = &mut self.bundle {
            bound(version, VERSION_BYTES_MAX);
        }
        self.refused = self.refused.map(RefusedStatus::bounded);
        self.parts = self.parts.map(parts::bounded);
        self.alerts = self.alerts.map(AlertStatus::bounded);
        self.device_configs = self.device_configs.map(SetStatus::bounded);
        self
    }

    /// Estimates the size in memory or as JSON, in bytes.
    pub fn bytes(&self) -> usize {
        let text_bytes = |problem: &Problem| problem.subject.len() + problem.summary.len() + problem.detail.len();
        let problems: usize = self.problems.iter().map(text_bytes).sum();
        problems
            + 128 * (2 + self.problems.len())
            + self.refused.as_ref().map_or(0, RefusedStatus::bytes)
            + self.alerts.as_ref().map_or(0, AlertStatus::bytes)
            + self.device_configs.as_ref().map_or(0, SetStatus::bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Severity;

    #[test]
    fn heartbeat_counts_the_problems_that_it_leaves_out() {
        let problems = vec![Problem::error(ProblemCode::BridgeDown, "Bridge is not connected", ""); 20];
        let sent = Health { problems, ..Health::default() }.bounded();
        let last = &sent.problems[PROBLEMS_MAX - 1];
        assert_eq!((last.summary.as_str(), last.severity), ("9 more problems", Severity::Error));
        assert_eq!(sent.clone().bounded(), sent);
    }
}
