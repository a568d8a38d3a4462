//! The error with which the broker answers a request. `[pure]`

use pulsar::message::proto::ServerError;

/// A refused request, with Pulsar's error code. Texts start with Pulsar's own words where clients look for them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub code: ServerError,
    pub message: String,
}

impl Refusal {
    pub fn new(code: ServerError, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub fn not_allowed(message: impl Into<String>) -> Self {
        Self::new(ServerError::NotAllowedError, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ServerError::TopicNotFound, message)
    }

    pub fn unsupported(what: &str) -> Self {
        Self::not_allowed(format!("Tidegate's embedded broker does not support {what}; use a Pulsar cluster for that"))
    }

    pub fn disk(reason: impl std::fmt::Display) -> Self {
        Self::new(ServerError::PersistenceError, format!("the broker's disk failed: {reason}"))
    }

    /// Returns the code and the text for a response that has its own fields for an error.
    pub fn into_fields(self) -> (Option<i32>, Option<String>) {
        (Some(self.code as i32), Some(self.message))
    }
}
