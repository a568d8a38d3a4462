//! A problem's cause and its remedy as two values, for callers that need them apart. `[pure]`

use std::fmt;

/// It is displayed as "cause; remedy". No code takes that text apart, because a cause may quote any other text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    pub cause: String,
    pub remedy: Option<String>,
}

impl Diagnosis {
    pub fn new(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { cause: cause.into(), remedy: Some(remedy.into()) }
    }

    pub fn without_remedy(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), remedy: None }
    }

    /// Puts `context` and a colon before the cause.
    #[must_use]
    pub fn with_context(self, context: &str) -> Self {
        Self { cause: format!("{context}: {}", self.cause), ..self }
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}; {remedy}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}
