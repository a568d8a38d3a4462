//! Errors that interrupt a lane's delivery, and their classes for the error metric.
//!
//! All of them are retried indefinitely. No events are lost, and the next attempt picks up any fix.

use std::time::Duration;

use pulsar::message::proto::ServerError;

use super::resume::StateMismatch;
use super::route::CopyTrace;
use tidegate_common::net::Failure;
use tidegate_pulsar::wire::error::{is_exclusive, is_limit};
use tidegate_pulsar::wire::{Address, LinkError};
use tidegate_storage::outbox::{DeadLetterError, ReadError};

#[derive(Debug, thiserror::Error)]
pub enum LaneError {
    /// The connection to Pulsar failed.
    #[error("{0}")]
    Link(#[from] LinkError),
    #[error("broker {broker} has not acknowledged any pending event for {} s; closing the connection", limit.as_secs())]
    NoReceipt { broker: String, limit: Duration },
    #[error("{0}")]
    Copy(#[from] CopyTrace),
    /// The address allowlist does not contain the cluster that the topic has migrated to.
    #[error(
        "the cluster has migrated to {to}, but this gateway has not found its configuration there; replicate the \
         gateway's inbox to that cluster, or set uplink.pulsar to it in the local file"
    )]
    SuccessorNotVerified { to: Address },
    /// The broker's receipts or sequence numbers do not match what the gateway has sent.
    #[error("{0}")]
    StateMismatch(#[from] StateMismatch),
    #[error("{0}")]
    Read(#[from] ReadError),
    /// An undeliverable event could not be saved as a dead letter.
    #[error("{0}")]
    DeadLetter(#[from] DeadLetterError),
    /// The broker's size limit is too small even for ordinary events, so the lane is blocked.
    #[error("event {seq} cannot be sent and stays in the outbox, blocking all later events: {reason}")]
    Unsendable { seq: u64, reason: String },
}

impl LaneError {
    /// Classifies the error for the backoff. A busy name is no refusal: the broker soon drops a dead connection.
    pub fn failure(&self) -> Failure {
        match self {
            Self::Link(error) if !self.is_name_busy() => error.failure(),
            Self::SuccessorNotVerified { .. } => Failure::Refused,
            _ => Failure::Unreachable,
        }
    }

    /// Returns whether a token, a permission or a certificate is missing or was not accepted.
    pub fn is_denial(&self) -> bool {
        matches!(self, Self::Link(error) if error.is_denial())
    }

    /// Returns whether another connection holds the producer name: a copy's, or a dead one of this gateway.
    pub fn is_name_busy(&self) -> bool {
        let Self::Link(LinkError::Refused { code: ServerError::ProducerBusy, message, .. }) = self else {
            return false;
        };
        !is_limit(message) && !is_exclusive(message)
    }

    /// Returns the value of the `class` metric label.
    pub fn class(&self) -> &'static str {
        match self {
            Self::Link(error) => error.class(),
            Self::NoReceipt { .. } => "timeout",
            Self::Copy(_) => "copy",
            Self::SuccessorNotVerified { .. } => "not-ours",
            Self::StateMismatch(_) => "doubt",
            Self::Read(_) | Self::DeadLetter(_) => "outbox",
            Self::Unsendable { .. } => "unsendable",
        }
    }
}
