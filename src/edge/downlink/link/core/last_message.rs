//! Finds the newest readable message in the inbox. `[pure]`
//!
//! Any producer can send a message that brokers cannot parse. They store it, but skip it on delivery. While it is the
//! last message, brokers either refuse to return the last message ID or return one that is never delivered (Pulsar
//! 4.0.7; `tests/fleet/control/topics.rs`). The link then reads until the broker has no backlog left: first the recent
//! messages, then the whole topic if there were none.

use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::{CommandConsumerStatsResponse, MessageIdData};

use tidegate_pulsar::wire::requests::Start;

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

/// What the link does after the broker has reported the backlog.
pub enum SearchStep {
    Wait,
    ReadFrom(Start),
    /// The search has ended with the newest readable message, if there is one.
    Finished(Option<Bytes>),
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

    /// Returns the time at which `LinkCore::request_backlog` must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        self.check_at
    }

    pub fn is_check_due(&self, now: Instant) -> bool {
        self.check_at.is_some_and(|at| at <= now)
    }

    /// Records a request for the backlog. Without a response, it is repeated at `deadline`.
    pub fn expect_backlog(&mut self, request_id: u64, deadline: Instant) {
        self.request_id = request_id;
        self.check_at = Some(deadline);
    }

    /// Makes the search ignore a late backlog response for a reader that is replaced.
    pub fn cancel_check(&mut self) {
        self.request_id = 0;
        self.check_at = None;
    }

    /// Handles a consumer stats response, in which a backlog of zero means that the reader has reached the end of the
    /// topic. The count covers unacknowledged messages, but not those that the broker skipped.
    pub fn handle_backlog(&mut self, answer: &CommandConsumerStatsResponse, now: Instant) -> SearchStep {
        if self.check_at.is_none() || answer.request_id != self.request_id {
            return SearchStep::Wait;
        }
        if answer.msg_backlog != Some(0) {
            self.check_at = Some(now + BACKLOG_CHECK_DELAY);
            return SearchStep::Wait;
        }
        let found = self.found.take();
        if self.stage == Stage::Rewound && (found.is_some() || self.whole) {
            *self = Self::default();
            return SearchStep::Finished(found);
        }
        self.whole = self.stage == Stage::Rewound;
        SearchStep::ReadFrom(self.rewind())
    }
}
