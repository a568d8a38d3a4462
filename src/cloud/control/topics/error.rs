//! Defines the errors that all services of the control plane share.

use std::error::Error;
use std::path::{Path, PathBuf};

use crate::state::rollout::EventRejection;
use tidegate_common::observe::limit::Limit;
use tidegate_fleet::artifact::Rejection;
use tidegate_topics::{READ_BACK_MAX, TopicError, WriteError};

/// The reason why the control plane cannot start.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The file that the configuration key `key` names is unusable.
    #[error("cannot use {key} {}: {reason}", path.display())]
    File { key: &'static str, path: PathBuf, reason: Box<dyn Error + Send + Sync> },
    #[error("cannot use the policy file in control.policy: {0}")]
    Policy(Box<dyn Error + Send + Sync>),
    #[error("invalid pulsar.service: {0}")]
    Service(#[from] TopicError),
}

/// Error from appending to a control topic. The message was either not applied or not confirmed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(
        "the change is stored and will take effect, but reading it back from the broker took more than {} s; check \
         its result later",
        READ_BACK_MAX.as_secs()
    )]
    NotReadBack,
}

/// The answer to an operator's request that has failed: its kind, and the text that the operator reads.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The request is invalid, and retrying it unchanged cannot succeed (HTTP 422).
    #[error("{0}")]
    Invalid(String),
    /// The request refers to something that does not exist (HTTP 404).
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the current state (HTTP 409).
    #[error("{0}")]
    Conflict(String),
    /// The request would exceed a limit on what runs at the same time (HTTP 409).
    #[error("{1}")]
    OverLimit(Limit, String),
    /// The request cannot be handled right now (HTTP 503).
    #[error("{0}")]
    Unavailable(String),
    /// The request is stored, but its result is not known yet (HTTP 202).
    #[error("{0}")]
    Pending(String),
}

impl SetupError {
    pub(crate) fn file(key: &'static str, path: &Path, reason: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::File { key, path: path.to_owned(), reason: reason.into() }
    }
}

impl RequestError {
    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Self::Invalid(reason.to_string())
    }

    pub(crate) fn conflict(reason: impl ToString) -> Self {
        Self::Conflict(reason.to_string())
    }

    pub(crate) fn unavailable(reason: impl ToString) -> Self {
        Self::Unavailable(reason.to_string())
    }
}

impl From<AppendError> for RequestError {
    fn from(e: AppendError) -> Self {
        match e {
            AppendError::Write(_) => Self::Unavailable(e.to_string()),
            AppendError::NotReadBack => Self::Pending(e.to_string()),
        }
    }
}

impl From<EventRejection> for RequestError {
    fn from(rejection: EventRejection) -> Self {
        let text = rejection.to_string();
        match rejection {
            EventRejection::Unknown(_) => Self::NotFound(text),
            EventRejection::Malformed(_) | EventRejection::Author => Self::Invalid(text),
            EventRejection::TooMany(_) => Self::OverLimit(Limit::Rollouts, text),
            _ => Self::Conflict(text),
        }
    }
}

impl From<Rejection> for RequestError {
    fn from(rejection: Rejection) -> Self {
        Self::Invalid(format!("{}: {}", rejection.code(), rejection.diagnosis_by("server")))
    }
}
