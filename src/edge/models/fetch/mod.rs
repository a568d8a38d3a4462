//! State machine that decides which pack messages to request next during a model download. `[pure]`
//!
//! It stays within the bandwidth budget, resumes after a lost link, and abandons a pack that keeps failing.
//!
//! A pack is read sequentially from a start position, with one Pulsar flow permit per message. The start entry is only
//! an estimate (see [`entry_locator`]). If the reader starts too early, the extra messages are skipped. If it starts
//! too late, the pack is read from the beginning.
//!
//! ```text
//! poll ──► Read { pack, from, reader_id } ──► Permit { reader_id, messages } ──► messages ──► handle ──► poll …
//!             ▲ a gap, another pack, a lost link                            │
//!             └─────────────────────────────────────────────────────────────┘   Wait: for the budget or a message
//! ```

pub mod entry_locator;
pub mod prefetch;
pub mod reader;
pub mod run;

use std::collections::BTreeMap;
use std::time::Duration;

use super::plan::{FetchPlan, MissingParts};
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_fleet::pack::{MESSAGE_BYTES_MAX, PIECE_BYTES_MAX};

/// Maximum number of Pulsar messages requested at a time during a model download. [`prefetch`] chooses the actual
/// number.
///
/// One megabyte in flight fills a link of 8 Mbit/s with a one-second round trip.
pub const AHEAD_MAX: u32 = 4;

/// Number of corrupt or missing messages in a Pulsar topic after which a model download is abandoned.
///
/// Corrupt data on the broker stays corrupt, so further retries only waste bandwidth.
pub const BAD_MAX: u32 = 3;

/// Bytes charged to the download rate limit for each requested Pulsar message.
///
/// This is the size of the largest uncompressed piece of a model file, plus its header.
pub(crate) const RESERVE_BYTES: u64 = PIECE_BYTES_MAX as u64 + 4096;

/// Creates the bandwidth budget for model downloads. Its burst is one second's worth of `bytes_per_s` or one message,
/// whichever is larger.
///
/// Messages are charged when they are requested, because a slow link may deliver several together.
pub fn budget(bytes_per_s: u64) -> TokenBucket {
    TokenBucket::with_burst(bytes_per_s.max(1), bytes_per_s.max(RESERVE_BYTES), Duration::ZERO)
}

/// Reserves download bandwidth for one Pulsar message of a model file.
///
/// On failure, returns the retry time in milliseconds. `None` means to retry after the next requested message arrives.
pub(crate) fn reserve(budget: &mut TokenBucket, now_ms: u64) -> Result<(), Option<u64>> {
    budget.refill(Duration::from_millis(now_ms));
    if budget.reserved().saturating_add(RESERVE_BYTES) > budget.burst() {
        return Err(None);
    }
    let wait = budget.wait(RESERVE_BYTES);
    if !wait.is_zero() {
        let wait_ms = u64::try_from(wait.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        return Err(Some(now_ms.saturating_add(wait_ms)));
    }
    budget.reserve(RESERVE_BYTES);
    Ok(())
}

/// Position in a model's topic at which a Pulsar reader starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadStart {
    /// Start at the message with this index in the topic. Its Pulsar entry ID is estimated, so the reader may start
    /// slightly off.
    Position(u32),
    Earliest,
}

/// Effect returned by [`Fetch::poll`] for the caller to perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchAction {
    /// Open a Pulsar reader on the topic that holds the model data, replacing any previous reader. Messages arrive only
    /// after a flow permit.
    Read {
        /// Identifies the new reader in later actions and events.
        reader_id: u64,
        pack: u64,
        from: ReadStart,
    },
    /// Grant the reader a flow permit for one more message.
    Permit { reader_id: u64 },
    /// Wait for the next event, but no longer than `until_ms` (in milliseconds) if it is set.
    Wait { until_ms: Option<u64> },
    /// All missing pieces have been fetched.
    Done,
    /// Abandon the download, because the Pulsar topic of model version `pack` has missing or corrupt messages. Data
    /// already downloaded from other topics is kept.
    Abandon { pack: u64 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchEvent {
    Message {
        /// Identifies the reader that received the message, so that messages from a replaced reader can be recognized.
        reader_id: u64,
        /// Size of the message as received, in bytes.
        bytes: u64,
        content: Content,
    },
    /// The reader reached the end of the topic, so its remaining flow permits will not be used.
    End { reader_id: u64 },
    /// The connection was lost, which also closes the Pulsar reader.
    Lost,
}

/// Result of decoding and storing one downloaded message of a model file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The message cannot be decoded as model data.
    Unreadable,
    /// A valid message, which carries either a piece of the model file or a part of the header (manifest and chunk
    /// index).
    Part {
        position: u32,
        /// Whether the model data that this message should carry is now completely on disk.
        filled: bool,
    },
}

#[derive(Clone, Copy, Debug)]
struct ReaderState {
    id: u64,
    pack: u64,
    from: ReadStart,
    /// Index of the message in the topic at which the reader was asked to start.
    target: u32,
    next: u32,
    /// Number of requested messages that have not arrived yet.
    ahead: u32,
    /// Number of received messages that were not needed.
    skipped: u32,
    seen: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SkippedPart {
    /// The reader apparently started after the needed message, because the estimated entry ID was too high.
    Overshot,
    /// The reader started before the needed message and never received it, so the topic does not contain it.
    Absent,
}

impl ReaderState {
    /// Returns `true` if reading on to the message at index `first` is better than opening a new reader.
    ///
    /// Messages before the target, or when reading from the beginning, are read and skipped, because a new reader would
    /// land just as inaccurately. Other gaps are skipped by opening a new reader.
    fn reaches(&self, first: u32) -> bool {
        self.next == first || (self.next < first && (first <= self.target || self.from == ReadStart::Earliest))
    }
}

/// State machine for downloading the missing pieces of one model version.
#[derive(Debug)]
pub struct Fetch<'b> {
    packs: BTreeMap<u64, MissingParts>,
    budget: &'b mut TokenBucket,
    /// Current limit on requested messages in flight.
    ahead_max: u32,
    reader: Option<ReaderState>,
    last_reader_id: u64,
    /// Number of corrupt or missing messages in each model version's topic.
    bad: BTreeMap<u64, u32>,
    /// Model version whose Pulsar topic must be read from the beginning, because an earlier seek skipped past a needed
    /// message.
    from_earliest: Option<u64>,
}

impl<'b> Fetch<'b> {
    pub fn new(plan: FetchPlan, budget: &'b mut TokenBucket) -> Self {
        let packs = plan.packs;
        let bad = BTreeMap::new();
        Self { packs, budget, ahead_max: 1, reader: None, last_reader_id: 0, bad, from_earliest: None }
    }

    /// Sets the limit on messages in flight, which is initially 1 and capped at [`AHEAD_MAX`]. Zero stops new requests,
    /// so that the download can end cleanly.
    pub fn set_prefetch(&mut self, ahead_max: u32) {
        self.ahead_max = ahead_max.min(AHEAD_MAX);
    }

    /// Returns the messages that still have to be downloaded, keyed by the model version whose topic holds them.
    pub fn missing(&self) -> &BTreeMap<u64, MissingParts> {
        &self.packs
    }

    pub fn poll(&mut self, now_ms: u64) -> FetchAction {
        self.packs.retain(|_, wanted| !wanted.positions.is_empty());
        if let Some(pack) = self.packs.keys().find(|pack| self.bad.get(pack).is_some_and(|bad| *bad >= BAD_MAX)) {
            return FetchAction::Abandon { pack: *pack };
        }
        let Some((pack, missing)) = self.packs.first_key_value() else { return FetchAction::Done };
        let pack = *pack;
        let first = missing.positions.first().copied().unwrap_or_default();
        let Some(reader) = self.reader.filter(|reader| reader.pack == pack && reader.reaches(first)) else {
            return self.read(pack, first);
        };
        // Grant permits only for messages that must be skipped and for consecutive missing positions.
        let requested_until = reader.next.saturating_add(reader.ahead);
        let needs_next = requested_until <= first || missing.positions.contains(&requested_until);
        if reader.ahead >= self.ahead_max || !needs_next {
            return FetchAction::Wait { until_ms: None };
        }
        match reserve(self.budget, now_ms) {
            Err(until_ms) => FetchAction::Wait { until_ms },
            Ok(()) => {
                self.reader = Some(ReaderState { ahead: reader.ahead + 1, ..reader });
                FetchAction::Permit { reader_id: reader.id }
            }
        }
    }

    fn read(&mut self, pack: u64, first: u32) -> FetchAction {
        self.last_reader_id += 1;
        let reader_id = self.last_reader_id;
        let (from, next) = match self.from_earliest {
            Some(earliest) if earliest == pack => (ReadStart::Earliest, 0),
            _ => (ReadStart::Position(first), first),
        };
        self.drop_reader();
        self.reader =
            Some(ReaderState { id: reader_id, pack, from, target: first, next, ahead: 0, skipped: 0, seen: false });
        FetchAction::Read { reader_id, pack, from }
    }

    /// Drops the Pulsar reader. Messages that were requested but not received still count against the bandwidth limit,
    /// because the broker may already have sent them.
    fn drop_reader(&mut self) {
        let reserved = self.reader.take().map_or(0, |reader| u64::from(reader.ahead) * RESERVE_BYTES);
        self.budget.finish_reservation(reserved, reserved);
    }

    /// Updates the download state after a message arrives, the topic ends or the connection is lost.
    pub fn handle(&mut self, event: FetchEvent) {
        match event {
            FetchEvent::Lost => self.drop_reader(),
            FetchEvent::End { reader_id } => {
                if let Some(reader) = self.reader.filter(|reader| reader.id == reader_id && reader.ahead > 0) {
                    // The broker sent nothing for the remaining permits, so refund them.
                    self.budget.finish_reservation(u64::from(reader.ahead) * RESERVE_BYTES, 0);
                    let reader = ReaderState { ahead: 0, ..reader };
                    self.handle_miss(reader, if reader.seen { SkippedPart::Absent } else { SkippedPart::Overshot });
                }
            }
            FetchEvent::Message { reader_id, bytes, content } => {
                let current = self.reader.filter(|reader| reader.id == reader_id && reader.ahead > 0);
                // Cap the charge, so that an oversized message cannot force an arbitrarily long wait.
                let bytes = bytes.min(MESSAGE_BYTES_MAX as u64);
                match current {
                    Some(_) => self.budget.finish_reservation(RESERVE_BYTES, bytes),
                    None if self.reader.is_some_and(|reader| reader.id == reader_id) => {
                        self.budget.finish_reservation(0, bytes)
                    }
                    // Requests of earlier readers were already charged.
                    None => self.budget.finish_reservation(0, bytes.saturating_sub(RESERVE_BYTES)),
                }
                if let Some(reader) = current {
                    self.handle_message(ReaderState { ahead: reader.ahead - 1, ..reader }, content);
                }
            }
        }
    }

    fn handle_message(&mut self, reader: ReaderState, content: Content) {
        let pack = reader.pack;
        let Content::Part { position: place, filled } = content else {
            // Assume that the unreadable message occupies one position.
            let after = ReaderState { next: reader.next.saturating_add(1), seen: true, ..reader };
            self.reader = Some(after);
            let first = self.packs.get(&pack).and_then(|wanted| wanted.positions.first().copied());
            // An unreadable message before the first missing position is harmless.
            if first.is_some_and(|first| reader.next >= first) {
                // A new reader may not have started at the expected position.
                let is_known = reader.seen || reader.from == ReadStart::Earliest;
                self.handle_miss(after, if is_known { SkippedPart::Absent } else { SkippedPart::Overshot });
            }
            return;
        };
        let before = reader;
        let reader = ReaderState { next: place.saturating_add(1), seen: true, ..reader };
        self.reader = Some(reader);
        let Some(missing) = self.packs.get_mut(&pack) else { return };
        let first = missing.positions.first().copied().unwrap_or_default();
        let was_missing = if filled { missing.positions.remove(&place) } else { missing.positions.contains(&place) };
        if !was_missing {
            let reader = ReaderState { skipped: reader.skipped.saturating_add(1), ..reader };
            self.reader = Some(reader);
            // More unneeded messages than the pack contains means that they are repeating.
            if reader.skipped > missing.message_count {
                return self.handle_miss(reader, SkippedPart::Overshot);
            }
        } else if !filled {
            self.count_bad(pack);
        }
        if place > first {
            self.handle_miss(
                reader,
                if before.seen && before.next <= first { SkippedPart::Absent } else { SkippedPart::Overshot },
            );
        }
    }

    /// Handles a reader that went past a needed message: rereads the topic from the beginning, or marks the topic as
    /// damaged.
    fn handle_miss(&mut self, reader: ReaderState, how: SkippedPart) {
        self.reader = Some(reader);
        if how == SkippedPart::Absent {
            self.bad.insert(reader.pack, BAD_MAX);
        } else if reader.from == ReadStart::Earliest {
            self.count_bad(reader.pack);
        }
        self.from_earliest = Some(reader.pack);
        self.drop_reader();
    }

    fn count_bad(&mut self, pack: u64) {
        *self.bad.entry(pack).or_default() += 1;
    }
}
