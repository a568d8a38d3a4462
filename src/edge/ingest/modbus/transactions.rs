//! Chooses the transaction IDs for one TCP address, so that none is used again while its reply can still come. `[pure]`
//!
//! Some devices swap the two bytes of the ID in their reply. Only IDs whose first byte is the smaller one are therefore
//! sent, and both spellings count as the same. That leaves 32,640 IDs, and each is used once per round.

use std::collections::VecDeque;

/// Number of unanswered IDs that are left out of the following rounds. Beyond it, the oldest one is used again.
const UNANSWERED_MAX: usize = 1024;

#[derive(Debug)]
pub struct TransactionIds {
    last: u16,
    /// An odd number, so that a round visits every ID. It is random, so two processes that happen to use the same ID
    /// differ again in the next one.
    step: u16,
    /// Oldest first.
    unanswered: VecDeque<u16>,
}

impl TransactionIds {
    /// `random` keeps these IDs apart from those of other processes, such as the one before a restart.
    pub fn new(random: u64) -> Self {
        let step = (random >> 16) as u16 | 1;
        Self { last: random as u16, step, unanswered: VecDeque::new() }
    }

    /// Returns the ID for a request, which counts as unanswered from now on.
    pub fn issue(&mut self) -> u16 {
        loop {
            self.last = self.last.wrapping_add(self.step);
            let has_smaller_byte_first = self.last < self.last.swap_bytes();
            if has_smaller_byte_first && !self.is_unanswered(self.last) {
                break;
            }
        }
        if self.unanswered.len() == UNANSWERED_MAX {
            self.unanswered.pop_front();
        }
        self.unanswered.push_back(self.last);
        self.last
    }

    pub fn mark_answered(&mut self, id: u16) {
        self.unanswered.retain(|other| *other != id);
    }

    pub fn is_unanswered(&self, id: u16) -> bool {
        self.unanswered.contains(&id)
    }

    /// Returns the ID that was sent, given the one in a reply.
    pub fn as_sent(received: u16) -> u16 {
        received.min(received.swap_bytes())
    }
}
