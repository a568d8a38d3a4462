//! The error for a value that a user has written. `[pure]`

use std::fmt;
use std::ops::Range;

/// Maximum number of characters of an invalid value that an error message quotes.
const ECHO_MAX: usize = 60;

/// Why a value is invalid, and what to write instead. The caller names the key or option before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValueError {
    fault: String,
    remedy: Option<String>,
    /// The place in the file, if only a part of the value is wrong, such as one item of a list.
    pub(crate) span: Option<Range<usize>>,
}

impl ValueError {
    pub fn new(fault: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { fault: fault.into(), remedy: Some(remedy.into()), span: None }
    }

    /// Creates an error that starts by quoting `value`, which must not be a secret.
    pub fn quoting(value: &str, fault: &str, remedy: impl Into<String>) -> Self {
        Self::new(format!("{} {fault}", echo(value)), remedy)
    }

    /// Creates an error whose `fault` implies the remedy, or is the message of a library.
    pub(crate) fn without_remedy(fault: impl Into<String>) -> Self {
        Self { fault: fault.into(), remedy: None, span: None }
    }

    /// Puts `value` in front of an error that does not quote it yet.
    pub(crate) fn about(self, value: &str) -> Self {
        Self { fault: format!("{value:?} {}", self.fault), ..self }
    }

    /// Places the error at `span`, unless it already has a more exact place.
    pub(crate) fn within(self, span: Range<usize>) -> Self {
        Self { span: self.span.or(Some(span)), ..self }
    }
}

impl fmt::Display for ValueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}; {remedy}", self.fault),
            None => f.write_str(&self.fault),
        }
    }
}

impl std::error::Error for ValueError {}

/// Lets `?` return one error from a parser that can find several.
impl From<ValueError> for Vec<ValueError> {
    fn from(error: ValueError) -> Self {
        vec![error]
    }
}

/// Quotes `text` for an error message, truncated to [`ECHO_MAX`] characters.
pub(crate) fn echo(text: &str) -> String {
    if text.chars().count() <= ECHO_MAX {
        return format!("{text:?}");
    }
    let start: String = text.chars().take(ECHO_MAX).collect();
    format!("{:?}", start + "…")
}
