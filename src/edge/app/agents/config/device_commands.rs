//! Hands the device commands from the control link to the task that verifies and stores them.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, watch};

use crate::agents::startup::AgentContext;
use tidegate_downlink::agent::command_receiver::{CommandReceiver, RejectedCommand};
use tidegate_downlink::link::{COMMANDS_MAX, CommandAck};
use tidegate_fleet::artifact::{GatewayRequest, TrustStore};

pub(super) struct CommandQueue(mpsc::Sender<(Bytes, CommandAck)>);

/// The messages that the task hands back to the config agent.
pub(super) struct ReturnedMessages {
    pub rejected: mpsc::Receiver<RejectedCommand>,
    /// Verified requests for the gateway itself, which travel like device commands.
    pub requests: mpsc::Receiver<GatewayRequest>,
}

impl CommandQueue {
    pub fn start<G>(
        context: &AgentContext<G>,
        gateway: &str,
        trust: watch::Receiver<Arc<TrustStore>>,
    ) -> (Self, ReturnedMessages) {
        // The link has at most `COMMANDS_MAX` unacknowledged commands, so the queue never fills up.
        let (queue, commands) = mpsc::channel(COMMANDS_MAX);
        let (rejected_sender, rejected) = mpsc::channel(COMMANDS_MAX);
        let (request_sender, requests) = mpsc::channel(1);
        let membership = context.membership.clone();
        let time_source = context.membership.clone();
        let confirm_time = move || {
            let membership = time_source.clone();
            async move { membership.confirm_time().await }.boxed()
        };
        let receiver = CommandReceiver {
            commands: context.commands.clone(),
            gateway: gateway.to_owned(),
            clock: context.clock.clone(),
            trust,
            rejected: rejected_sender,
            requests: request_sender,
            offer_bundle: Box::new(move |envelope| membership.offer_bundle(envelope)),
            confirm_time: Box::new(confirm_time),
        };
        let stopping = context.tasks.stopping().clone();
        context.tasks.spawn_contained("commands from the server", receiver.run(commands, stopping));
        (Self(queue), ReturnedMessages { rejected, requests })
    }

    pub fn push(&self, bytes: Bytes, ack: CommandAck) {
        if let Err(reason) = self.0.try_send((bytes, ack)) {
            tracing::warn!(%reason, "cannot queue a device command; it stays in the broker and will be redelivered");
        }
    }
}
