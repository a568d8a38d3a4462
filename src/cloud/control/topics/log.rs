//! Appends events to the rollout log, and applies those that are read.

use std::sync::Arc;

use super::error::AppendError;
use super::replica::Replica;
use crate::state::ApplyResult;
use crate::state::rollout::{Author, Event, EventKind, EventRejection};
use tidegate_common::sys::random;
use tidegate_topics::{Entry, OutgoingMessage, ReadBackWriter, Writer};

pub struct RolloutLog {
    replica: Arc<Replica>,
    writer: ReadBackWriter<ApplyResult>,
    /// Held while a rollout is aborted or completed. A completion stores what was staged, which no abort may interrupt.
    pub ending: tokio::sync::Mutex<()>,
}

impl RolloutLog {
    pub(super) fn new(replica: Arc<Replica>, writer: Writer) -> Self {
        Self { replica, writer: ReadBackWriter::new(writer), ending: tokio::sync::Mutex::default() }
    }

    /// Appends an event, and waits until it has been read back. The inner error says why it had no effect.
    ///
    /// If the log is empty, [`EventKind::Begun`] is appended first, and in a new term [`EventKind::Moved`].
    pub async fn append(&self, event: Event) -> Result<Result<(), EventRejection>, AppendError> {
        if self.replica.with(|state| state.rollouts.index()) == 0 {
            // If two processes race here, the log rejects the second of these events.
            let what = EventKind::Begun { id: random::hex16() };
            self.write(&Event { at_ms: event.at_ms, by: event.by.clone(), what, based_on: None }).await?;
        }
        let term = self.replica.cluster.term();
        if self.replica.with(|state| state.rollouts.moved_in()) != term {
            self.write(&Event {
                at_ms: event.at_ms,
                by: event.by.clone(),
                what: EventKind::Moved { term },
                based_on: None,
            })
            .await?;
        }
        Ok(self.write(&event).await?.result)
    }

    /// Like [`Self::append`], for an event of the operator `by`.
    pub async fn append_as_operator(
        &self,
        by: &str,
        what: EventKind,
    ) -> Result<Result<(), EventRejection>, AppendError> {
        self.append_based_on(by, what, None).await
    }

    /// Like [`Self::append_as_operator`], with [`Event::based_on`].
    pub async fn append_based_on(
        &self,
        by: &str,
        what: EventKind,
        based_on: Option<u64>,
    ) -> Result<Result<(), EventRejection>, AppendError> {
        let by = Author::Operator { name: by.to_owned() };
        self.append(Event { at_ms: self.replica.now_ms(), by, what, based_on }).await
    }

    async fn write(&self, event: &Event) -> Result<ApplyResult, AppendError> {
        // Serializing strings, numbers and lists cannot fail.
        let payload = serde_json::to_vec(event).unwrap_or_default().into();
        let message = OutgoingMessage { key: "event".to_owned(), properties: Vec::new(), payload };
        self.writer.write(message, AppendError::NotReadBack).await
    }

    pub(super) fn apply(&self, entry: &Entry) {
        let mut shared = self.replica.lock();
        shared.progress.log.problem = None;
        let previous_unknown = shared.state.unknown_event;
        let applied = shared.state.apply_event(entry.payload.as_deref());
        if shared.state.unknown_event != previous_unknown {
            tracing::error!(
                index = applied.index,
                "the rollout log has an event from another Tidegate version, so this process cannot manage rollouts; \
                 run that version"
            );
        } else if !applied.is_readable {
            self.writer.report_unusable(entry, "it is not an event of the rollout log");
        }
        shared.announce_sends();
        shared.unsaved_events.add(entry);
        self.writer.notify(entry, applied);
    }
}
