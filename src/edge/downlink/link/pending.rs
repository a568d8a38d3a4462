//! Buffers link events until they are received. Only the newest state, inbox message and unreadable message are
//! kept. [pure]

use std::collections::VecDeque;

use bytes::Bytes;

use super::{CommandAck, LinkEvent};
use tidegate_pulsar::wire::{Address, EntryError};

/// Buffer for link events that the receiver has not taken yet. It keeps every device command (the state machine limits
/// their number) and at most one event of each other kind.
#[derive(Debug, Default)]
pub struct Pending {
    /// `Ok` if the link is connected, otherwise the reason why it is down.
    state: Option<Result<(), String>>,
    /// The address at which the inbox was read, and its newest message (`None` if it is empty).
    inbox: Option<(Address, Option<Bytes>)>,
    unreadable: Option<EntryError>,
    commands: VecDeque<(Bytes, CommandAck)>,
}

impl Pending {
    pub fn set_state(&mut self, state: Result<(), String>) {
        self.state = Some(state);
    }

    /// Replaces the buffered inbox message. `None` means that the inbox is empty.
    pub fn set_inbox(&mut self, at: Address, bytes: Option<Bytes>) {
        (self.inbox, self.unreadable) = (Some((at, bytes)), None);
    }

    pub fn set_unreadable(&mut self, error: EntryError) {
        self.unreadable = Some(error);
    }

    pub fn push_command(&mut self, bytes: Bytes, ack: CommandAck) {
        self.commands.push_back((bytes, ack));
    }

    pub fn is_empty(&self) -> bool {
        self.state.is_none() && self.inbox.is_none() && self.unreadable.is_none() && self.commands.is_empty()
    }

    /// Removes and returns the next event, in this order: state, inbox, unreadable message, commands.
    pub fn next(&mut self, generation: u64) -> Option<LinkEvent> {
        if let Some(state) = self.state.take() {
            return Some(match state {
                Ok(()) => LinkEvent::Connected { generation },
                Err(why) => LinkEvent::Disconnected { generation, why },
            });
        }
        match self.inbox.take() {
            Some((at, Some(bytes))) => return Some(LinkEvent::Inbox { generation, at, bytes }),
            Some((at, None)) => return Some(LinkEvent::Empty { generation, at }),
            None => {}
        }
        if let Some(error) = self.unreadable.take() {
            return Some(LinkEvent::Unreadable { generation, reason: error.reason(), detail: error.to_string() });
        }
        let (bytes, ack) = self.commands.pop_front()?;
        // Free the queue's buffer, which would otherwise keep the capacity of the largest burst.
        if self.commands.is_empty() {
            self.commands = VecDeque::new();
        }
        Some(LinkEvent::Command { bytes, ack })
    }
}
