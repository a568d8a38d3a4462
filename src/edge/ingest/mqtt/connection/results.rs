//! Handles command results that devices publish over MQTT. A result is acknowledged once it is in the outbox and the
//! command has finished.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Connection;
use crate::downlink::commands::{CommandError, Commands, NotStored, answer};
use crate::ingest::mqtt::metrics::Fate;
use crate::ingest::mqtt::upstream::{Refused, Why};
use tidegate_mqtt::broker::record::Message;
use tidegate_mqtt::packet::{PacketId, QoS, Reason};

/// Number of in-flight command results per connection at which reading pauses.
const RESULTS_MAX: usize = 32;

/// A connection's in-flight command results. Nearly always empty, in which case nothing is allocated.
#[derive(Default)]
pub struct Results(Vec<Pin<Box<dyn Future<Output = Settled> + Send>>>);

/// The outcome of storing one command result.
pub struct Settled {
    topic: Arc<str>,
    qos: QoS,
    id: Option<PacketId>,
    result: Result<(), Refused>,
}

impl Results {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_room(&self) -> bool {
        self.0.len() < RESULTS_MAX
    }

    /// Polls for any completed result. Order does not matter, because the broker orders the acknowledgments.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Settled> {
        for at in 0..self.0.len() {
            if let Poll::Ready(settled) = self.0[at].as_mut().poll(cx) {
                drop(self.0.swap_remove(at));
                return Poll::Ready(settled);
            }
        }
        Poll::Pending
    }
}

impl Connection {
    /// Starts storing `message` if it is a command result. Returns `false` for any other message.
    pub(super) fn answers_command(&mut self, message: &Message, qos: QoS, id: Option<PacketId>) -> bool {
        let Some((device, command)) = self.shared.commands.result_topic(&message.topic) else { return false };
        let (commands, topic, payload) = (self.shared.commands.clone(), message.topic.clone(), message.payload.clone());
        self.results.0.push(Box::pin(async move {
            let result = settle(&commands, &device, &command, &payload).await;
            Settled { topic, qos, id, result }
        }));
        true
    }

    pub(super) fn settled(&mut self, settled: Settled) {
        let Settled { topic, qos, id, result } = settled;
        match &result {
            Ok(()) => self.shared.counters.fate(qos, Fate::Upstream, 1),
            Err(refused) => self.count_refused(&topic, qos, id, refused),
        }
        let Some(id) = id else { return };
        if let Err(refused) = &result {
            self.refused.push((id, refused.text.clone()));
        }
        self.stored(&[(id, result.map_err(|refused| refused.unstored()))]);
    }
}

/// Stores a command result. Permanent failures are logged and acknowledged, because an MQTT 3.1.1 client would
/// otherwise be disconnected and resend forever.
async fn settle(commands: &Commands, device: &str, id: &str, payload: &[u8]) -> Result<(), Refused> {
    let outcome = match answer::parse(payload) {
        Ok(outcome) => outcome,
        Err(reason) => {
            tracing::warn!(device, command = id, reason, "dropped a command result that cannot be parsed");
            return Ok(());
        }
    };
    match commands.answer(device, id, &outcome).await {
        Ok(_) => Ok(()),
        Err(CommandError::Unknown { .. }) => {
            tracing::info!(device, command = id, "dropped a result for an unknown command");
            Ok(())
        }
        Err(e) => Err(refused(&e)),
    }
}

fn refused(e: &CommandError) -> Refused {
    let (why, reason) = match e {
        CommandError::NotStored(NotStored::Full(_)) => (Why::Full, Reason::QUOTA_EXCEEDED),
        CommandError::NotStored(NotStored::Busy(_)) => (Why::Busy, Reason::QUOTA_EXCEEDED),
        CommandError::NotStored(NotStored::TooLarge(_)) => (Why::TooLarge, Reason::QUOTA_EXCEEDED),
        CommandError::NotStored(NotStored::Closed(_)) => (Why::Closed, Reason::IMPLEMENTATION_SPECIFIC),
        _ => (Why::Disk, Reason::IMPLEMENTATION_SPECIFIC),
    };
    Refused { reason, text: e.to_string(), why }
}
