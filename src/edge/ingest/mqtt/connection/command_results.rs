//! Handles command results that devices publish over MQTT. A result is acknowledged once it is in the outbox and the
//! command has finished.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::mqtt::event_forwarder::{ForwardError, ForwardErrorKind};
use tidegate_commands::{CommandError, Commands, EventStoreError, result};
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::{PacketId, QoS};

/// Maximum number of command results from one device connection that may be waiting to be stored. At this limit,
/// reading from the socket pauses.
const RESULTS_MAX: usize = 32;

/// Results of device commands that arrived on this connection and are still being stored. Usually empty, in which case
/// nothing is allocated.
#[derive(Default)]
pub struct InFlightResults(Vec<Pin<Box<dyn Future<Output = CommandResultStored> + Send>>>);

pub struct CommandResultStored {
    pub topic: Arc<str>,
    pub qos: QoS,
    pub id: Option<PacketId>,
    pub result: Result<(), ForwardError>,
}

impl InFlightResults {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_capacity(&self) -> bool {
        self.0.len() < RESULTS_MAX
    }

    /// Starts storing `message` if it is a command result. Returns `false` for any other message.
    pub fn try_start(&mut self, commands: &Commands, message: &AppMessage, qos: QoS, id: Option<PacketId>) -> bool {
        let Some((device, command)) = commands.result_topic(&message.topic) else { return false };
        let commands = commands.clone();
        let topic = message.topic.clone();
        let payload = message.payload.clone();
        self.0.push(Box::pin(async move {
            let result = store_result(&commands, &device, &command, &payload).await;
            CommandResultStored { topic, qos, id, result }
        }));
        true
    }

    /// Polls for the next command result that has been stored.
    ///
    /// Results may complete out of order. The broker still sends the acknowledgments in order.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<CommandResultStored> {
        for at in 0..self.0.len() {
            if let Poll::Ready(stored) = self.0[at].as_mut().poll(cx) {
                drop(self.0.swap_remove(at));
                return Poll::Ready(stored);
            }
        }
        Poll::Pending
    }
}

/// Stores a command result. A malformed result, or one for an unknown command, is a permanent failure.
async fn store_result(commands: &Commands, device: &str, id: &str, payload: &[u8]) -> Result<(), ForwardError> {
    let outcome = result::parse(payload).map_err(|reason| {
        ForwardError::new(ForwardErrorKind::Invalid, format!("the command result cannot be parsed: {reason}"))
    })?;
    commands.answer(device, id, &outcome).await.map(drop).map_err(|e| forward_error(&e))
}

fn forward_error(e: &CommandError) -> ForwardError {
    let kind = match e {
        CommandError::NotStored(EventStoreError::Full(_)) => ForwardErrorKind::Full,
        CommandError::NotStored(EventStoreError::Busy(_)) => ForwardErrorKind::Busy,
        CommandError::NotStored(EventStoreError::TooLarge(_)) => ForwardErrorKind::TooLarge,
        CommandError::NotStored(EventStoreError::Closed(_)) => ForwardErrorKind::Closed,
        CommandError::Unknown { .. } => ForwardErrorKind::Invalid,
        _ => ForwardErrorKind::Disk,
    };
    ForwardError::new(kind, e.to_string())
}
