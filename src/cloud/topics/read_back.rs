//! Writes a message to a topic and waits until this process has read it back.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::continuity::{LossWatch, report_unusable};
use super::reader::Entry;
use super::writer::{OutgoingMessage, WriteError, Writer};
use tidegate_common::sys::random;

/// Time limit for reading back a message after it was written. A reader that has just lost its connection needs
/// several seconds.
pub const READ_BACK_MAX: Duration = Duration::from_secs(20);

/// Message property with a random ID, by which the writer recognizes its message when reading it back.
pub(super) const ID: &str = "tg_id";

/// A topic writer that waits until this process has consumed and applied each message it writes.
///
/// `T` is the result of applying a message.
pub struct ReadBackWriter<T> {
    writer: Writer,
    /// Callers waiting for their message to be read back, by message ID.
    waiting: Mutex<HashMap<String, oneshot::Sender<T>>>,
}

impl<T> ReadBackWriter<T> {
    pub fn new(writer: Writer) -> Self {
        Self { writer, waiting: Mutex::default() }
    }

    /// Publishes `message` and waits until this process has consumed it from the topic.
    ///
    /// Returns the result passed to [`Self::notify`]. Also waits after a write with an unknown outcome, because the
    /// message may be stored. After [`READ_BACK_MAX`], fails with the write's error, or with `not_read_back` if the
    /// write succeeded.
    pub async fn write<E: From<WriteError>>(&self, mut message: OutgoingMessage, not_read_back: E) -> Result<T, E> {
        let waiter = WaiterGuard { writer: self, id: random::hex16() };
        let (sender, receiver) = oneshot::channel();
        self.waiting().insert(waiter.id.clone(), sender);
        message.properties.insert(0, (ID, waiter.id.clone()));
        let written = self.writer.write(message).await;
        if let Err(e @ WriteError::NotStored { .. }) = written {
            return Err(e.into());
        }
        if let Ok(Ok(result)) = tokio::time::timeout(READ_BACK_MAX, receiver).await {
            return Ok(result);
        }
        match written {
            Ok(()) => Err(not_read_back),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the watch for a reader that starts at the topic's first record. This writer then numbers its records.
    pub fn loss_watch(&self) -> LossWatch {
        LossWatch::numbering(&self.writer)
    }

    /// Lists a record of this topic as damage. `reason` must not quote the record, which may have secrets.
    pub fn report_unusable(&self, entry: &Entry, reason: &str) {
        report_unusable(&self.writer.topic, entry, reason);
    }

    pub fn notify(&self, entry: &Entry, result: T) {
        if let Some(waiting) = entry.id().and_then(|id| self.waiting().remove(id)) {
            let _ = waiting.send(result);
        }
    }

    fn waiting(&self) -> MutexGuard<'_, HashMap<String, oneshot::Sender<T>>> {
        self.waiting.lock()
    }
}

/// Removes a caller from the waiting list, even if its future is canceled.
struct WaiterGuard<'w, T> {
    writer: &'w ReadBackWriter<T>,
    id: String,
}

impl<T> Drop for WaiterGuard<'_, T> {
    fn drop(&mut self) {
        self.writer.waiting().remove(&self.id);
    }
}
