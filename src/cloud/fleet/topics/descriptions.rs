//! Appends changes of the `[[series]]` tables and the devices' labels to their topic, and applies those that are read.

use std::sync::Arc;

use super::error::{AppendError, RequestError};
use super::progress::Topic;
use super::replica::Replica;
use crate::fleet::state::descriptions::{Descriptions, DescriptionsError};
use crate::topics::{Entry, OutgoingMessage, ReadBackWriter, Writer};
use tidegate_api::descriptions::DescriptionsChange;

/// Message property with the name of the operator who made the change.
const BY: &str = "tg_by";
/// Message property with the version of the payload's format. A Tidegate that adds a key must raise it.
const FORMAT: &str = "tg_format";
const FORMAT_VERSION: &str = "1";

const NEWER_CHANGE: &str = "a newer Tidegate has changed the series tables or labels; upgrade this process";

pub struct DescriptionsTopic {
    replica: Arc<Replica>,
    writer: ReadBackWriter<Result<Descriptions, DescriptionsError>>,
}

impl DescriptionsTopic {
    pub(super) fn new(replica: Arc<Replica>, writer: Writer) -> Self {
        Self { replica, writer: ReadBackWriter::new(writer) }
    }

    /// Fails unless this process has read the topic once, and understood all of it.
    pub fn current(&self) -> Result<Descriptions, RequestError> {
        let shared = self.replica.lock();
        shared.progress.require_read(Topic::Descriptions)?;
        if shared.state.descriptions.has_newer_change {
            return Err(RequestError::unavailable(NEWER_CHANGE));
        }
        Ok(shared.state.descriptions.clone())
    }

    /// Appends `change` unless it has no effect, and waits until this process has read it back. Returns the result.
    pub async fn change(&self, change: &DescriptionsChange, by: &str) -> Result<Descriptions, RequestError> {
        let current = self.current()?;
        match current.effect_of(change) {
            Ok(Some(_)) => {}
            // The caller has read a newer version from another process, so only the topic's order can decide.
            Ok(None) | Err(DescriptionsError::Outdated { .. }) if change.version > Some(current.version) => {}
            Ok(None) => return Ok(current),
            Err(error) => return Err(error.into()),
        }
        let message = OutgoingMessage {
            key: "change".to_owned(),
            properties: vec![(BY, by.to_owned()), (FORMAT, FORMAT_VERSION.to_owned())],
            payload: serde_json::to_vec(change).map_err(RequestError::invalid)?.into(),
        };
        Ok(self.writer.write(message, AppendError::NotReadBack).await??)
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let change = serde_json::from_slice::<DescriptionsChange>(entry.payload.as_deref().unwrap_or_default());
        let mut shared = self.replica.lock();
        shared.progress.descriptions.problem = None;
        let descriptions = &mut shared.state.descriptions;
        if entry.property(FORMAT).is_some_and(|format| format != FORMAT_VERSION) {
            tracing::error!("{NEWER_CHANGE}");
            descriptions.has_newer_change = true;
            return;
        }
        match change {
            Ok(change) => {
                let applied = descriptions.apply(&change, entry.property(BY).unwrap_or_default());
                self.writer.notify(entry, applied.map(|()| descriptions.clone()));
            }
            Err(error) => tracing::warn!(%error, "skipping an invalid message in the descriptions topic"),
        }
    }
}

impl From<DescriptionsError> for RequestError {
    fn from(error: DescriptionsError) -> Self {
        match error {
            DescriptionsError::Outdated { .. } => Self::conflict(error),
            _ => Self::invalid(error),
        }
    }
}
