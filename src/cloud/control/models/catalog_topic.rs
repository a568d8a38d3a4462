//! Keeps this process's copy of the model catalog, and appends versions to its topic.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::PublishError;
use super::catalog::{Catalog, CatalogRejection, Event, Version};
use tidegate_fleet::manifest::ModelName;
use tidegate_topics::{Entry, OutgoingMessage, ReadBackWriter, TopicEvent, Writer};

pub struct CatalogTopic {
    state: Mutex<CatalogState>,
    pub(super) writer: ReadBackWriter<Result<Version, CatalogRejection>>,
    /// Notified when this process has published a version.
    pub(super) published: Notify,
}

#[derive(Default)]
pub struct CatalogState {
    pub catalog: Catalog,
    /// The publications that are in progress in this process.
    pub publishing: BTreeMap<ModelName, PublishProgress>,
    is_read: bool,
    problem: Option<String>,
}

#[derive(Clone, Copy, Debug)]
pub struct PublishProgress {
    pub version: u64,
    /// The number of the pack's messages that are written, and of all of them.
    pub written: u32,
    pub total: u32,
}

impl CatalogTopic {
    pub(super) fn new(writer: Writer) -> Self {
        Self { state: Mutex::default(), writer: ReadBackWriter::new(writer), published: Notify::new() }
    }

    pub fn lock(&self) -> MutexGuard<'_, CatalogState> {
        self.state.lock()
    }

    /// Returns whether the catalog is being read for the first time, without a problem.
    pub fn is_starting(&self) -> bool {
        let state = self.lock();
        !state.is_read && state.problem.is_none()
    }

    /// Fails until the whole catalog has been read and understood, because answers from a part of it could be wrong.
    pub fn require_read(&self) -> Result<(), PublishError> {
        self.lock().require_read()
    }

    /// Appends an event, and returns its version once this process has read it back.
    pub(super) async fn append(&self, event: &Event) -> Result<Version, PublishError> {
        // Serializing strings and numbers cannot fail.
        let payload = serde_json::to_vec(event).unwrap_or_default().into();
        let message = OutgoingMessage { key: "model".to_owned(), properties: Vec::new(), payload };
        Ok(self.writer.write(message, PublishError::NotReadBack).await??)
    }

    pub(super) fn handle(&self, event: TopicEvent) {
        match event {
            TopicEvent::Message(entry) => self.apply(&entry),
            TopicEvent::CaughtUp => {
                let mut state = self.lock();
                state.is_read = true;
                state.problem = None;
            }
            TopicEvent::Skipped => {}
            TopicEvent::Rewound => self.lock().forget_topic(),
            TopicEvent::Problem(reason) => self.set_problem(reason),
        }
    }

    fn apply(&self, entry: &Entry) {
        let mut state = self.lock();
        state.problem = None;
        let applied = state.catalog.apply(entry.payload.as_deref().unwrap_or_default()).cloned();
        if let Err(reason @ CatalogRejection::Unreadable) = &applied {
            self.writer.report_unusable(entry, &reason.to_string());
        } else if let Err(reason) = &applied {
            tracing::warn!(%reason, "skipping an invalid entry in the model catalog");
        }
        self.writer.notify(entry, applied);
    }

    fn set_problem(&self, reason: String) {
        let mut state = self.lock();
        // Log each distinct reason once, because the reader retries every few seconds.
        if state.problem.as_ref() != Some(&reason) {
            tracing::warn!(reason, "cannot read the model catalog; retrying");
            state.problem = Some(reason);
        }
    }
}

impl CatalogState {
    fn require_read(&self) -> Result<(), PublishError> {
        if self.catalog.has_newer_entry {
            return Err(PublishError::NewerCatalog);
        }
        if self.is_read {
            return Ok(());
        }
        Err(match &self.problem {
            Some(problem) => PublishError::CatalogUnreadable { problem: problem.clone() },
            None => PublishError::Starting,
        })
    }

    /// Forgets all that was read from the topic. The publications of this process go on, so their progress stays.
    fn forget_topic(&mut self) {
        let publishing = std::mem::take(&mut self.publishing);
        *self = Self { publishing, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn rewound_catalog_keeps_progress_of_running_publication() {
        let name = ModelName::parse("anomaly").unwrap();
        let mut state = CatalogState { is_read: true, ..CatalogState::default() };
        state.publishing.insert(name.clone(), PublishProgress { version: 7, written: 1, total: 3 });
        state.forget_topic();
        assert!(!state.is_read);
        assert!(state.publishing.contains_key(&name));
    }

    #[test]
    fn unknown_event_blocks_the_catalog_but_garbage_does_not() {
        let mut state = CatalogState { is_read: true, ..CatalogState::default() };
        assert!(state.catalog.apply(b"{}").is_err());
        assert!(state.require_read().is_ok());
        assert!(state.catalog.apply(br#"{"at_ms":1,"by":"ada","what":{"later":{}}}"#).is_err());
        assert_matches!(state.require_read(), Err(PublishError::NewerCatalog));
    }
}
