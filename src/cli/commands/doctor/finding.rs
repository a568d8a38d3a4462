//! Findings of `tidegate doctor` and their text output. A finding has a state, a consequence and a remedy. `[pure]`

use std::borrow::Cow;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::terminal::text::pluralize;
use tidegate_common::observe::diagnosis::Diagnosis;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    /// The checked component works, but has a problem that should be fixed.
    Warning,
    /// The checked component does not work, or will fail when it is needed.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Short name of the check, stable across versions.
    pub check: Cow<'static, str>,
    pub level: Level,
    /// Human-readable description of what the check observed.
    pub what: String,
    /// The consequence of the problem. Empty for [`Level::Ok`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// How to fix the problem, usually a command or a configuration key. May be empty.
    #[serde(rename = "do", default, skip_serializing_if = "String::is_empty")]
    pub remedy: String,
}

impl Finding {
    /// Adds for how many seconds the problem has lasted, if that is known.
    pub fn lasting(self, seconds: Option<u64>) -> Self {
        Self { what: self.what + &crate::terminal::text::lasted(seconds), ..self }
    }

    pub fn ok(check: &'static str, what: impl Into<String>) -> Self {
        Self { check: check.into(), level: Level::Ok, what: what.into(), why: String::new(), remedy: String::new() }
    }

    pub fn warning(check: &'static str, what: impl Into<String>, why: &str, remedy: impl Into<String>) -> Self {
        Self {
            check: check.into(),
            level: Level::Warning,
            what: what.into(),
            why: why.to_owned(),
            remedy: remedy.into(),
        }
    }

    pub fn error(check: &'static str, what: impl Into<String>, why: &str, remedy: impl Into<String>) -> Self {
        Self { level: Level::Error, ..Self::warning(check, what, why, remedy) }
    }

    /// Creates an error finding. Uses `otherwise` as the remedy if the diagnosis has none.
    pub fn from_diagnosis(check: &'static str, diagnosis: Diagnosis, why: &str, otherwise: &str) -> Self {
        Self::error(check, diagnosis.cause, why, diagnosis.remedy.as_deref().unwrap_or(otherwise))
    }

    /// Creates an error finding that quotes a whole message, such as one from another process.
    pub fn from_error(check: &'static str, error: &impl ToString, why: &str, remedy: &str) -> Self {
        Self::error(check, error.to_string(), why, remedy)
    }

    pub fn downgrade(self) -> Self {
        Self { level: self.level.min(Level::Warning), ..self }
    }
}

const CHECK_WIDTH: usize = 14;

const INDENT: usize = 8 + CHECK_WIDTH + 1;

/// Formats the findings as a human-readable list that ends with a summary line.
pub fn list(findings: &[Finding]) -> String {
    let mut out = String::new();
    for finding in findings {
        let level = match finding.level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Error => "ERROR",
        };
        // Writing to a string cannot fail.
        let _ = writeln!(out, "{level:<8}{:<CHECK_WIDTH$} {}", finding.check, indent_continuation(&finding.what));
        for (label, text) in [("why", &finding.why), ("do", &finding.remedy)] {
            if !text.is_empty() {
                let _ = writeln!(out, "{:INDENT$}{label}: {}", "", indent_continuation(text));
            }
        }
    }
    let count = |level| findings.iter().filter(|finding| finding.level == level).count();
    out + &match (count(Level::Error), count(Level::Warning)) {
        (0, 0) => "No problems found.\n".to_owned(),
        (0, warnings) => format!("No errors, {}.\n", pluralize(warnings, "warning")),
        (errors, 0) => format!("{}.\n", pluralize(errors, "error")),
        (errors, warnings) => format!("{}, {}.\n", pluralize(errors, "error"), pluralize(warnings, "warning")),
    }
}

/// Indents every line after the first, to align it with the finding's text.
fn indent_continuation(text: &str) -> String {
    text.trim_end().replace('\n', &format!("\n{:INDENT$}", ""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn doctor_output_lists_problem_reason_and_remedy() {
        let findings = [
            Finding::ok("clock", "right"),
            Finding::from_diagnosis("broker", Diagnosis::new("no way; lost", "check it"), "events wait", "-"),
            Finding::from_diagnosis("broker", Diagnosis::without_remedy("no way out"), "events wait", "ask")
                .downgrade(),
        ];
        assert_eq!(
            list(&findings),
            "ok      clock          right\n\
             ERROR   broker         no way; lost\n                       why: events wait\n                       \
             do: check it\n\
             warning broker         no way out\n                       why: events wait\n                       \
             do: ask\n\
             1 error, 1 warning.\n"
        );
        assert_eq!(list(&findings[..1]).lines().last(), Some("No problems found."));
    }

    #[test]
    fn finding_in_an_answer_keeps_its_format() {
        Sample::named("finding.json").check_json::<Finding>(Unknown::FieldsIgnored);
    }
}
