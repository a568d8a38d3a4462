//! Stores command results in the outbox as ordinary events.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Router;
use tidegate_commands::{EventStore, EventStoreError};
use tidegate_common::event::Event;
use tidegate_storage::outbox::AppendError;

impl EventStore for Router {
    fn store(&self, event: Event) -> BoxFuture<'_, Result<(), EventStoreError>> {
        async move {
            let stored = self.table().lane_for(&event.ty).append(vec![event]).await;
            stored.map(drop).map_err(|e| match e {
                AppendError::Full { .. } | AppendError::OverShare { .. } => EventStoreError::Full(e.to_string()),
                AppendError::Busy { .. } => EventStoreError::Busy(e.to_string()),
                AppendError::TooLarge { .. } => EventStoreError::TooLarge(e.to_string()),
                AppendError::Disk { .. } => EventStoreError::Disk(e.to_string()),
                AppendError::Closed => EventStoreError::Closed(e.to_string()),
            })
        }
        .boxed()
    }
}
