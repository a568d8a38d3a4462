//! Finds the newest readable message in the inbox. [pure]
//!
//! Any producer can send a message that brokers cannot parse. They store it, but skip it on delivery. While it is the
//! last message, brokers either refuse to return the last message ID or return one that is never delivered (Pulsar
//! 4.0.7; `tests/fleet/control/topics.rs`). The link then reads until the broker has no backlog left: first the recent
//! messages, then the whole topic if there were none.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::{CommandConsumerStatsResponse, MessageIdData};

use super::{ChannelState, Effect, LinkChannel, LinkCore, send};
use tidegate_pulsar::wire::connection::REQUEST_TIMEOUT;
use tidegate_pulsar::wire::requests::{self, Start};

/// Initial rewind, in seconds, when searching a topic for its newest readable message. If none is found, the whole
/// topic is read.
const RECENT_S: u64 = 3600;

/// Idle time before the reader queries its backlog to see whether it has reached the end of the topic.
const BACKLOG_CHECK_DELAY: Duration = Duration::from_secs(1);

/// The reader's position in the topic, which determines whether an arriving message is known to be the newest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The reader is at the end of the topic, so every arriving message is the newest.
    #[default]
    Live,
    /// The reader is waiting for the topic's last message, whose ID the broker has reported.
    AwaitingLast,
    /// The reader was rewound, so arriving messages may be old.
    Rewound,
}

/// State of the search for the newest readable message on the gateway's desired-state topic. A search is needed when
/// brokers cannot parse the last message.
#[derive(Debug, Default)]
pub struct LastMessageSearch {
    stage: Stage,
    /// The newest readable message found so far.
    found: Option<Bytes>,
    /// Whether the search reads the whole topic rather than only recent messages.
    whole: bool,
    /// Request ID of the most recent consumer stats query, used to match the broker's response.
    request_id: u64,
    /// Time of the next backlog request. `None` while no reader is open or no search is running.
    check_at: Option<Instant>,
}

impl LastMessageSearch {
    /// Returns the position at which to start reading the topic. `last` is the topic's last message ID, if known.
    pub fn start(&mut self, last: Option<MessageIdData>) -> Start {
        match last {
            Some(last) => {
                self.stage = Stage::AwaitingLast;
                Start::At(last)
            }
            None => self.rewind(),
        }
    }

    fn rewind(&mut self) -> Start {
        self.stage = Stage::Rewound;
        if self.whole { Start::First } else { Start::Ago(RECENT_S) }
    }

    /// Called when the reader has opened. Schedules a backlog query to detect when the reader reaches the end of the
    /// topic.
    pub fn opened(&mut self, now: Instant) {
        self.check_at = (self.stage != Stage::Live).then_some(now + BACKLOG_CHECK_DELAY);
    }

    /// Records the arrival of a message, and returns whether it is known to be the newest.
    pub fn received(&mut self, now: Instant) -> bool {
        if self.stage == Stage::Rewound {
            self.check_at = Some(now + BACKLOG_CHECK_DELAY);
            return false;
        }
        *self = Self::default();
        true
    }

    pub fn keep(&mut self, message: Bytes) {
        self.found = Some(message);
    }

    /// Returns the time at which [`LinkCore::request_backlog`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        self.check_at
    }
}

impl LinkCore {
    pub(super) fn request_backlog(&mut self, now: Instant, out: &mut Vec<Effect>) {
        let ChannelState::Open { wire, id, .. } = self.slot(LinkChannel::Inbox).state else { return };
        if self.search.check_at.is_none_or(|at| at > now) {
            return;
        }
        let request = self.next_id();
        (self.search.request_id, self.search.check_at) = (request, Some(now + REQUEST_TIMEOUT));
        out.push(send(wire, requests::consumer_stats(id, request)));
    }

    /// Handles a consumer stats response, in which a backlog of zero means that the reader has reached the end of the
    /// topic. The count covers unacknowledged messages, but not those that the broker skipped.
    pub(super) fn handle_backlog(
        &mut self,
        answer: &CommandConsumerStatsResponse,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        if self.search.check_at.is_none() || answer.request_id != self.search.request_id {
            return;
        }
        if answer.msg_backlog != Some(0) {
            self.search.check_at = Some(now + BACKLOG_CHECK_DELAY);
            return;
        }
        let found = self.search.found.take();
        if self.search.stage == Stage::Rewound && (found.is_some() || self.search.whole) {
            self.search = LastMessageSearch::default();
            let service = self.slot(LinkChannel::Inbox).service.clone();
            out.extend(service.map(|at| match found {
                Some(bytes) => Effect::Inbox(at, bytes),
                None => Effect::Empty(at),
            }));
            return;
        }
        self.search.whole = self.search.stage == Stage::Rewound;
        let start = self.search.rewind();
        self.read_inbox_from(start, now, out);
    }

    /// Replaces the reader of the desired-state topic with one that starts at `start`, on the same connection.
    pub(super) fn read_inbox_from(&mut self, start: Start, now: Instant, out: &mut Vec<Effect>) {
        // Ignore a late backlog response for the previous reader.
        (self.search.request_id, self.search.check_at) = (0, None);
        self.close_channel(LinkChannel::Inbox, out);
        self.reopen_inbox(start, now, out);
    }
}
