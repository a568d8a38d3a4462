//! Finds the newest readable message in the inbox. [pure]
//!
//! Any producer can send a message that brokers cannot parse. They store it, but skip it on delivery. While it is the
//! last message, brokers either refuse to return the last message ID or return one that is never delivered (Pulsar
//! 4.0.7; `tests/control/wire.rs`). The link then reads until the broker has no backlog left: first the recent
//! messages, then the whole topic if there were none.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::{CommandConsumerStatsResponse, MessageIdData};

use super::{Core, Effect, Part, State, send};
use tidegate_pulsar::wire::connection::REQUEST_TIMEOUT;
use tidegate_pulsar::wire::requests::{self, Start};

/// How far back the first search reads, in seconds. The last readable message is usually a recent one.
const LATELY_S: u64 = 3600;

/// Idle time after which the broker is asked for the reader's backlog.
const ASK_AFTER: Duration = Duration::from_secs(1);

/// The stage of the search, which determines whether an arriving message is the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The reader is at the end of the topic, so every arriving message is the newest.
    #[default]
    Live,
    /// Like `Live`, but still waiting for the message that the broker reported as the last.
    Named,
    /// The reader was rewound, so arriving messages may be old.
    Back,
}

/// State of the search for the newest readable inbox message.
#[derive(Debug, Default)]
pub struct Search {
    stage: Stage,
    /// The newest readable message found so far.
    found: Option<Bytes>,
    /// Whether the search reads the whole topic rather than only recent messages.
    whole: bool,
    /// ID of the last backlog request.
    asked: u64,
    /// Time of the next backlog request. `None` while no reader is open or no search is running.
    ask_at: Option<Instant>,
}

impl Search {
    /// Returns the reader's start position, given the last message ID if the broker returned one.
    pub fn begin(&mut self, last: Option<MessageIdData>) -> Start {
        match last {
            Some(last) => {
                self.stage = Stage::Named;
                Start::At(last)
            }
            None => self.go_back(),
        }
    }

    fn go_back(&mut self) -> Start {
        self.stage = Stage::Back;
        if self.whole { Start::First } else { Start::Ago(LATELY_S) }
    }

    /// Schedules the first backlog request after the reader has opened.
    pub fn opened(&mut self, now: Instant) {
        self.ask_at = (self.stage != Stage::Live).then_some(now + ASK_AFTER);
    }

    /// Records the arrival of a message, and returns whether it is known to be the newest.
    pub fn came(&mut self, now: Instant) -> bool {
        if self.stage == Stage::Back {
            self.ask_at = Some(now + ASK_AFTER);
            return false;
        }
        *self = Self::default();
        true
    }

    /// Remembers `message` as the newest one found so far.
    pub fn keep(&mut self, message: Bytes) {
        self.found = Some(message);
    }

    /// Returns the time at which [`LinkCore::request_backlog`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        self.ask_at
    }
}

impl Core {
    pub(super) fn ask_what_is_left(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let State::Open { wire, id, .. } = self.slot(Part::Inbox).state else { return };
        if self.search.ask_at.is_none_or(|at| at > now) {
            return;
        }
        let request = self.number();
        (self.search.asked, self.search.ask_at) = (request, Some(now + REQUEST_TIMEOUT));
        out.push(send(wire, requests::what_is_left(id, request)));
    }

    /// Handles the broker's backlog count, which covers unacknowledged messages but not those that it skipped.
    pub(super) fn left(&mut self, answer: &CommandConsumerStatsResponse, now: Instant, out: &mut Vec<Effect>) {
        if self.search.ask_at.is_none() || answer.request_id != self.search.asked {
            return;
        }
        if answer.msg_backlog != Some(0) {
            self.search.ask_at = Some(now + ASK_AFTER);
            return;
        }
        let found = self.search.found.take();
        if self.search.stage == Stage::Back && (found.is_some() || self.search.whole) {
            self.search = Search::default();
            let service = self.slot(Part::Inbox).service.clone();
            out.extend(service.map(|at| match found {
                Some(bytes) => Effect::Inbox(at, bytes),
                None => Effect::Empty(at),
            }));
            return;
        }
        self.search.whole = self.search.stage == Stage::Back;
        let start = self.search.go_back();
        self.read_inbox_from(start, now, out);
    }

    /// Replaces the inbox reader with one that starts at `start`, on the same connection.
    pub(super) fn read_inbox_from(&mut self, start: Start, now: Instant, out: &mut Vec<Effect>) {
        // Ignore a late backlog response for the previous reader.
        (self.search.asked, self.search.ask_at) = (0, None);
        self.give_back(Part::Inbox, out);
        self.reopen_inbox(start, now, out);
    }
}
