//! Tracks the refused messages of an MQTT 3.1.1 client, which cannot be told, until they are held or counted on disk.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use crate::mqtt::event_forwarder::ForwardErrorKind;
use crate::mqtt::refused::{Disposal, DropReason, HoldError};
use tidegate_mqtt::packet::PacketId;

/// Maximum number of reads whose refused messages wait for the disk. At this limit, reading from the socket pauses.
const READS_MAX: usize = 4;

/// The refused messages of one read.
#[derive(Default)]
pub struct RefusalBatch {
    pub refusals: Vec<Disposal>,
    /// Packet IDs of those that need an acknowledgment.
    pub ids: Vec<PacketId>,
}

pub struct RefusalsSaved {
    pub ids: Vec<PacketId>,
    pub result: Result<(), HoldError>,
}

/// The batches that wait for the disk, oldest first. Usually empty, in which case nothing is allocated.
#[derive(Default)]
pub struct InFlightRefusals(VecDeque<Pin<Box<dyn Future<Output = RefusalsSaved> + Send>>>);

impl RefusalBatch {
    /// Adds a message that nothing can make an event. Only one that is acknowledged counts in the audit.
    pub fn add_dropped(&mut self, id: Option<PacketId>, kind: ForwardErrorKind) {
        let Some(id) = id else { return };
        let reason = if kind == ForwardErrorKind::TooLarge { DropReason::TooLarge } else { DropReason::Invalid };
        self.refusals.push(Disposal::Drop(reason));
        self.ids.push(id);
    }
}

impl InFlightRefusals {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has_capacity(&self) -> bool {
        self.0.len() < READS_MAX
    }

    pub fn push(&mut self, saving: impl Future<Output = RefusalsSaved> + Send + 'static) {
        self.0.push_back(Box::pin(saving));
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RefusalsSaved> {
        let Some(oldest) = self.0.front_mut() else { return Poll::Pending };
        let saved = ready!(oldest.as_mut().poll(cx));
        self.0.pop_front();
        Poll::Ready(saved)
    }
}
