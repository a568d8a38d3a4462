//! Moves held messages into the outbox once permissions and mappings allow them.
//!
//! A message leaves the journal after its events are on disk. If a crash comes between, it gives the same events again,
//! and the outbox drops them as duplicates.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::State;
use super::events::LateEvents;
use super::record::HeldMessage;
use super::table::Key;
use crate::mqtt::event_forwarder::{BUSY_MAX, EventForwarder};
use tidegate_common::sys::clock::Clock;
use tidegate_downlink::agent::Status;
use tidegate_identity::Authenticator;
use tidegate_storage::outbox::{AppendError, Batch, busy_retry};
use tidegate_storage::persisted::PersistentState;

/// Time that a change gets to take effect as a whole. Its permissions apply before its mappings, and a connection can
/// still refuse a message by the old ones.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// Pause after the outbox has had no room.
const OUTBOX_RETRY: Duration = Duration::from_secs(30);

/// Interval for looking whether the mappings have changed, while messages are held.
const MAPPINGS_INTERVAL: Duration = Duration::from_mins(1);

/// Size at which a batch is appended.
const BATCH_BYTES: usize = 128 << 10;

pub struct ReleaseContext {
    /// The gateway's ID.
    pub gateway: String,
    pub forwarder: EventForwarder,
    pub authenticator: Authenticator,
    /// Says whether a configuration is on trial.
    pub downlink: Status,
}

pub(super) async fn run(state: &PersistentState<State>, clock: &Clock, context: ReleaseContext) {
    let ReleaseContext { gateway, forwarder, authenticator, downlink } = &context;
    let mut permissions = authenticator.changes();
    loop {
        sleep(SETTLING_TIME).await;
        // A trial has its permissions, but not yet its mappings. It may also be reverted.
        if downlink.snapshot().trial.is_some_and(|trial| trial.stage != "waiting") {
            continue;
        }
        if permissions.has_changed().unwrap_or(false) {
            permissions.mark_unchanged();
            continue;
        }
        let rules = forwarder.rules();
        let senders = state.lock().table.by_sender();
        let mut has_failed = false;
        for messages in senders {
            let events = LateEvents::new(&rules, authenticator, clock, gateway);
            if let Err(error) = release(state, &events, messages).await {
                tracing::debug!(%error, "cannot store held MQTT messages; retrying");
                has_failed = true;
            }
        }
        // The rules must not keep their lanes open while this waits.
        let tried = Arc::downgrade(&rules);
        drop(rules);
        let remapped = async {
            while tried.ptr_eq(&Arc::downgrade(&forwarder.rules())) {
                if state.lock().table.bytes() == 0 {
                    state.changed(Duration::ZERO).await;
                }
                sleep(MAPPINGS_INTERVAL).await;
            }
        };
        tokio::select! {
            Ok(()) = permissions.changed() => {}
            () = remapped => {}
            () = sleep(OUTBOX_RETRY), if has_failed => {}
        }
    }
}

/// Stores those of one sender's `messages` that are allowed, in their order.
async fn release(
    state: &PersistentState<State>,
    events: &LateEvents<'_>,
    messages: Vec<(Key, Arc<HeldMessage>)>,
) -> Result<(), AppendError> {
    let mut open: Option<Batch> = None;
    let mut keys = Vec::new();
    for (key, message) in messages {
        let Ok(built) = events.of(&message) else { continue };
        if let Some((writer, events)) = built {
            if open.as_ref().is_some_and(|batch| batch.lane() != writer.lane() || batch.bytes() >= BATCH_BYTES) {
                append(state, open.take(), &mut keys).await?;
            }
            let sender = if message.device.is_empty() { "clients without an identity" } else { &message.device };
            let batch = open.get_or_insert_with(|| writer.sent_by(sender).batch());
            // Only a single event can be too large. It stays held, because `outbox.max_event` can be raised.
            if events.iter().try_for_each(|event| batch.push(event)).is_err() {
                continue;
            }
        }
        keys.push(key);
    }
    append(state, open, &mut keys).await
}

/// Appends `batch`, and then removes the messages with `keys`.
async fn append(state: &PersistentState<State>, batch: Option<Batch>, keys: &mut Vec<Key>) -> Result<(), AppendError> {
    if let Some(mut batch) = batch.filter(|batch| !batch.is_empty()) {
        busy_retry::submit(&mut batch, Instant::now() + BUSY_MAX).await?.await?;
    }
    if keys.is_empty() {
        return Ok(());
    }
    let changed = state.change(|state, _| {
        let record = state.table.release(keys);
        ((), state.with_codec(vec![record]))
    });
    // A journal that rejects the record is rewritten from the table.
    if let Ok(position) = changed.position {
        state.journal().request_sync(position);
    }
    tracing::info!(messages = keys.len(), "held MQTT messages are allowed now, and have become late events");
    keys.clear();
    Ok(())
}
