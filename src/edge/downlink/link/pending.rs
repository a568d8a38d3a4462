//! Buffers link events until they are received. Only the newest state, inbox message and unreadable message are
//! kept. `[pure]`

use std::collections::VecDeque;

use bytes::Bytes;

use super::{CommandAck, InboxState, LinkEvent};
use tidegate_pulsar::wire::{Address, EntryError};

/// Buffers control link events until the application reads them. All device commands are kept, but only the latest
/// event of every other kind.
///
/// The link's state machine limits the number of commands.
#[derive(Debug, Default)]
pub struct Pending {
    state: Option<ConnectionChange>,
    /// The newest control message and the Pulsar address that it came from. The message is `None` if the topic was
    /// empty.
    inbox: Option<(Address, Option<Bytes>)>,
    unreadable: Option<EntryError>,
    commands: VecDeque<(Bytes, CommandAck)>,
}

#[derive(Debug)]
enum ConnectionChange {
    Connected,
    Disconnected { reason: String, inbox: InboxState },
}

impl Pending {
    pub fn set_connected(&mut self) {
        self.state = Some(ConnectionChange::Connected);
    }

    /// A later failure of the reports does not hide that the inbox was closed.
    pub fn set_disconnected(&mut self, reason: String, inbox: InboxState) {
        let inbox = match self.state {
            Some(ConnectionChange::Disconnected { inbox: InboxState::Closed, .. }) => InboxState::Closed,
            _ => inbox,
        };
        self.state = Some(ConnectionChange::Disconnected { reason, inbox });
    }

    /// Buffers the newest desired-state message, replacing any older one. `bytes` is `None` if the topic is empty.
    pub fn set_inbox(&mut self, at: Address, bytes: Option<Bytes>) {
        self.inbox = Some((at, bytes));
        self.unreadable = None;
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

    /// Removes and returns the next event. Connection changes come first, then desired state, then read errors, then
    /// device commands.
    pub fn next(&mut self, generation: u64) -> Option<LinkEvent> {
        if let Some(state) = self.state.take() {
            return Some(match state {
                ConnectionChange::Connected => LinkEvent::Connected { generation },
                ConnectionChange::Disconnected { reason, inbox } => {
                    LinkEvent::Disconnected { generation, why: reason, inbox }
                }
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
