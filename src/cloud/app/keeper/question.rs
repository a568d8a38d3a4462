//! The questions that the keeper answers, and the reasons why it may not.
//!
//! The *keeper* is the one cloud process that runs history and alerts. The other processes relay questions to it.

use std::path::PathBuf;
use std::sync::Arc;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use tidegate_alerts::AlertsError;
use tidegate_api::alerts::{AckRequest, ReceiverView, Silence};
use tidegate_control::RequestError;
use tidegate_history::HistoryError;
use tidegate_history::listing::DeviceQuery;
use tidegate_history::query::Selection;
use tidegate_readings::rules::Rule;
use tidegate_readings::series::SeriesTable;
use tidegate_topics::WriteError;

/// A request to the API that only the keeper can serve.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Question {
    Devices(DeviceQuery),
    Series(Selection),
    /// Draws one series of several devices, each given by its gateway and its name.
    Comparison {
        selection: Selection,
        devices: Vec<[String; 2]>,
    },
    Events(Selection),
    /// Asks how fast history grows.
    Growth,
    /// Waits until history applies a change of the `[[series]]` tables. The answer is a [`TablesOutcome`].
    Tables(TablesQuestion),
    /// Counts the series that each of these rules watches.
    Watched(Vec<Rule>),
    /// Tries these rules on the stored events.
    DryRun(Vec<Rule>),
    /// Asks how far the erasures have come in these places.
    Erasures(Vec<String>),
    Alerts,
    /// Records the result of sending a sample notification to each receiver.
    Sampled(Vec<ReceiverView>),
    /// Stops the repeats of alerts in the name of the operator `by`.
    Acknowledge {
        request: AckRequest,
        by: String,
    },
    /// Adds a silence.
    Silence(Silence),
    /// Ends the silence with this ID.
    Unsilence(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TablesQuestion {
    /// The version of the descriptions after the change.
    pub version: u64,
    /// The tables that the change has added or changed.
    pub new_tables: Vec<SeriesTable>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TablesOutcome {
    pub is_applied: bool,
    /// The new tables that match no series.
    pub unmatched: Vec<SeriesTable>,
    /// When the oldest stored file was begun, in Unix milliseconds.
    pub stored_from_ms: Option<i64>,
}

/// The body of the API's response. It is already JSON, so any process can pass it on.
#[derive(Debug, Serialize, Deserialize)]
pub struct Answer(pub String);

impl Answer {
    pub fn of(value: &impl Serialize) -> Result<Self, AnswerError> {
        Ok(Self(serde_json::to_string(value)?))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum AnswerError {
    #[error("history and alerts are off; remove history.enabled = false from cloud.toml")]
    Disabled,
    #[error("the history has no device {0:?}")]
    UnknownDevice(String),
    #[error("there is no silence {0:?}")]
    UnknownSilence(String),
    #[error(transparent)]
    Alerts(#[from] AlertsError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error(transparent)]
    Directory(Arc<DirectoryError>),
    #[error("the history is busy; try again")]
    Busy,
    #[error("another dry run is in progress; try again in a minute")]
    DryRunInProgress,
    #[error(transparent)]
    Fleet(#[from] RequestError),
    /// This process stopped being the keeper before it could answer.
    #[error("the history is moving; try again")]
    Moving,
    #[error("cannot ask the cloud process that keeps the history: {0}")]
    CannotAsk(#[from] WriteError),
    #[error("the cloud process that keeps the history does not answer; try again")]
    NoAnswer,
    /// One of the other errors, as the keeper has sent it from another process.
    #[error("{message}")]
    Relayed { status: StatusCode, message: String },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

impl AnswerError {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Disabled | Self::UnknownDevice(_) | Self::UnknownSilence(_) => StatusCode::NOT_FOUND,
            Self::History(HistoryError::Axis(_)) => StatusCode::BAD_REQUEST,
            Self::Alerts(_) => StatusCode::UNPROCESSABLE_ENTITY,
            Self::History(_) | Self::Directory(_) | Self::Busy | Self::Moving | Self::CannotAsk(_) | Self::NoAnswer => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::DryRunInProgress | Self::Fleet(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Relayed { status, .. } => *status,
            Self::Json(_) | Self::Task(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot use {} for history and alerts: {source}; correct it, or set history.dir", dir.display())]
pub struct DirectoryError {
    pub dir: PathBuf,
    pub source: std::io::Error,
}
