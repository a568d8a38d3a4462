//! Buffers link events until they are received. Only the newest state, inbox message and unreadable message are
//! kept. [pure]

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Heard, Taken};
use tidegate_pulsar::wire::{Address, Unreadable};

/// Undelivered link events: at most one of each kind, plus the commands, whose number the state machine limits.
#[derive(Debug, Default)]
pub struct Pending {
    /// `Ok` if the link is connected, otherwise the reason why it is down.
    state: Option<Result<(), String>>,
    /// The address at which the inbox was read, and its newest message (`None` if it is empty).
    inbox: Option<(Address, Option<Bytes>)>,
    unfit: Option<Unreadable>,
    commands: VecDeque<(Bytes, Taken)>,
}

impl Pending {
    pub fn state(&mut self, state: Result<(), String>) {
        self.state = Some(state);
    }

    /// Replaces the buffered inbox message. `None` means that the inbox is empty.
    pub fn inbox(&mut self, at: Address, bytes: Option<Bytes>) {
        (self.inbox, self.unfit) = (Some((at, bytes)), None);
    }

    pub fn unfit(&mut self, unfit: Unreadable) {
        self.unfit = Some(unfit);
    }

    pub fn command(&mut self, bytes: Bytes, taken: Taken) {
        self.commands.push_back((bytes, taken));
    }

    pub fn is_empty(&self) -> bool {
        self.state.is_none() && self.inbox.is_none() && self.unfit.is_none() && self.commands.is_empty()
    }

    /// Removes and returns the next event, in this order: state, inbox, unreadable message, commands.
    pub fn next(&mut self, generation: u64) -> Option<Heard> {
        if let Some(state) = self.state.take() {
            return Some(match state {
                Ok(()) => Heard::Connected { generation },
                Err(why) => Heard::Disconnected { generation, why },
            });
        }
        match self.inbox.take() {
            Some((at, Some(bytes))) => return Some(Heard::Inbox { generation, at, bytes }),
            Some((at, None)) => return Some(Heard::Empty { generation, at }),
            None => {}
        }
        if let Some(unfit) = self.unfit.take() {
            return Some(Heard::Unfit { generation, reason: unfit.reason(), detail: unfit.to_string() });
        }
        let (bytes, taken) = self.commands.pop_front()?;
        // Free the queue's buffer, which would otherwise keep the capacity of the largest burst.
        if self.commands.is_empty() {
            self.commands = VecDeque::new();
        }
        Some(Heard::Command { bytes, taken })
    }
}
