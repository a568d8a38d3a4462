//! Tracks model updates that arrive in parts: which part comes next, which updates are closed, and what may be
//! acknowledged. `[pure]`
//!
//! A publisher may crash between parts, send parts twice, or interleave several updates. The broker also redelivers
//! everything unacknowledged. Acknowledgments are cumulative, so they stop before the first part of any open update.

use std::collections::{BTreeMap, VecDeque};

use super::{PART, PARTS, UPDATE};
use tidegate_topics::EntryId;

/// Maximum number of model updates being received at the same time, each into its own file on disk. Beyond this, the
/// one that has been idle longest is abandoned.
pub const OPEN_MAX: usize = 4;

/// Maximum number of messages in one model update: enough for a 1 GiB file in 64 KiB parts, plus the manifest.
pub const PARTS_MAX: u32 = (1 << 14) + 1;

/// Time without a new message after which a partly received model update is abandoned, in milliseconds.
pub const SILENT_MS_MAX: u64 = 600_000;

/// Number of finished or abandoned model updates to remember, so that messages that arrive late for them are ignored.
const CLOSED_MAX: usize = 256;

/// Maximum length in bytes of the name that a publisher gives to a model update.
pub const NAME_BYTES_MAX: usize = 64;

/// Identifies a Pulsar message as one part of a model update that spans several messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpdatePart {
    pub update: String,
    /// Zero-based index of this part. Part 0 is the manifest.
    pub part: u32,
    pub parts: u32,
}

/// The fault in the properties of a message. The text is meant for the model's publisher.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PropertyError {
    #[error("the message has no property {0}")]
    Missing(&'static str),
    #[error("the property {0} is not a number")]
    NotNumber(&'static str),
    #[error("the property {UPDATE} must be 1 to {NAME_BYTES_MAX} letters, digits and -_.")]
    InvalidName,
    #[error("invalid part {part} of {parts}; an update has 1 to {PARTS_MAX} parts, numbered from 0")]
    InvalidPart { part: u32, parts: u32 },
}

impl UpdatePart {
    /// Parses the update name, part index and part count from a message's properties.
    pub fn of<'p>(property: impl Fn(&str) -> Option<&'p str>) -> Result<Self, PropertyError> {
        let text = |name: &'static str| property(name).ok_or(PropertyError::Missing(name));
        let number = |name| text(name)?.parse::<u32>().map_err(|_| PropertyError::NotNumber(name));
        let update = text(UPDATE)?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&update.len()) || !update.bytes().all(is_allowed) {
            return Err(PropertyError::InvalidName);
        }
        let part = number(PART)?;
        let parts = number(PARTS)?;
        if !(1..=PARTS_MAX).contains(&parts) || part >= parts {
            return Err(PropertyError::InvalidPart { part, parts });
        }
        Ok(Self { update: update.to_owned(), part, parts })
    }
}

/// The action to take for a received message of a multi-message model update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ignore the message, because it is a duplicate or its model update has already finished or been abandoned.
    Skip,
    /// The message starts a new model update.
    /// `evicted` names the update that was abandoned to make room.
    Start { evicted: Option<String> },
    /// The message carries the next piece of the model file.
    Data { is_last: bool },
    /// Earlier messages of this model update are missing, so the update is abandoned.
    Gap,
}

#[derive(Debug)]
struct OpenUpdate {
    parts: u32,
    /// The index of the part that must come next.
    next: u32,
    /// The entry that holds part 0.
    first: EntryId,
    last_part_ms: u64,
}

#[derive(Debug, Default)]
pub struct UpdateAssembler {
    open: BTreeMap<String, OpenUpdate>,
    closed: VecDeque<String>,
    /// Entries that have been handled but not acknowledged.
    handled: VecDeque<EntryId>,
}

impl UpdateAssembler {
    /// Records that one part of a model update arrived in the Pulsar entry `at`, and returns what the caller should do
    /// with it.
    pub fn handle(&mut self, part: &UpdatePart, at: EntryId, now_ms: u64) -> Step {
        if self.closed.contains(&part.update) {
            return Step::Skip;
        }
        match self.open.get_mut(&part.update) {
            Some(open) if part.part < open.next => Step::Skip,
            Some(open) if part.part == open.next && part.parts == open.parts => {
                open.next = part.part + 1;
                open.last_part_ms = now_ms;
                Step::Data { is_last: open.next == open.parts }
            }
            None if part.part == 0 => {
                let evicted = self.make_room();
                let open = OpenUpdate { parts: part.parts, next: 1, first: at, last_part_ms: now_ms };
                self.open.insert(part.update.clone(), open);
                Step::Start { evicted }
            }
            _ => {
                self.close(&part.update);
                Step::Gap
            }
        }
    }

    /// Closes the update that has been idle longest if too many are open, and returns its name.
    fn make_room(&mut self) -> Option<String> {
        if self.open.len() < OPEN_MAX {
            return None;
        }
        let (name, _) = self.open.iter().min_by_key(|(_, open)| open.last_part_ms)?;
        let name = name.clone();
        self.close(&name);
        Some(name)
    }

    /// Marks a model update as finished or abandoned, so that any further messages for it are ignored.
    pub fn close(&mut self, update: &str) {
        self.open.remove(update);
        if self.closed.len() >= CLOSED_MAX {
            self.closed.pop_front();
        }
        self.closed.push_back(update.to_owned());
    }

    /// Abandons the model updates that have received no message for too long, and returns their names.
    pub fn close_idle(&mut self, now_ms: u64) -> Vec<String> {
        let is_silent = |open: &OpenUpdate| now_ms.saturating_sub(open.last_part_ms) > SILENT_MS_MAX;
        let expired: Vec<String> =
            self.open.iter().filter(|(_, open)| is_silent(open)).map(|(name, _)| name.clone()).collect();
        for name in &expired {
            self.close(name);
        }
        expired
    }

    /// Marks a Pulsar entry as fully processed, so that it can be acknowledged later.
    pub fn done(&mut self, at: EntryId) {
        if self.handled.back() < Some(&at) {
            self.handled.push_back(at);
        }
    }

    /// Returns the newest entry that is safe to acknowledge cumulatively, or `None` if that has not changed. Entries of
    /// unfinished model updates stay unacknowledged.
    pub fn acknowledge(&mut self) -> Option<EntryId> {
        let first_open = self.open.values().map(|open| open.first).min();
        let mut last = None;
        while self.handled.front().is_some_and(|entry| first_open.is_none_or(|first| *entry < first)) {
            last = self.handled.pop_front();
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn part(update: &str, part: u32, parts: u32) -> UpdatePart {
        UpdatePart { update: update.to_owned(), part, parts }
    }

    fn at(entry: u64) -> EntryId {
        EntryId { ledger: 1, entry }
    }

    #[test]
    fn properties_of_a_model_update_keep_their_format() {
        let sample = tidegate_common::formats::Sample::named("model-update.txt").text();
        let property = |name: &str| sample.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        assert_eq!(UpdatePart::of(property), Ok(part("pump-7", 1, 3)));
    }

    #[test]
    fn model_update_parts_must_arrive_in_order() {
        let mut assembler = UpdateAssembler::default();
        assert_eq!(assembler.handle(&part("a", 0, 3), at(0), 0), Step::Start { evicted: None });
        assert_eq!(assembler.handle(&part("a", 1, 3), at(1), 0), Step::Data { is_last: false });
        assert_eq!(assembler.handle(&part("a", 1, 3), at(2), 0), Step::Skip);
        assert_eq!(assembler.handle(&part("a", 2, 3), at(3), 0), Step::Data { is_last: true });
        assembler.close("a");
        assert_eq!(assembler.handle(&part("a", 0, 3), at(4), 0), Step::Skip);
        assert_eq!(assembler.handle(&part("b", 1, 3), at(5), 0), Step::Gap);
        assert_eq!(assembler.handle(&part("c", 0, 3), at(6), 0), Step::Start { evicted: None });
        assert_eq!(assembler.handle(&part("c", 2, 3), at(7), 0), Step::Gap);
        assert_eq!(assembler.handle(&part("c", 1, 3), at(8), 0), Step::Skip);
        assert!(assembler.open.is_empty());
    }

    #[test]
    fn new_model_update_evicts_longest_idle_one_when_too_many_are_open() {
        let mut assembler = UpdateAssembler::default();
        for n in 0..OPEN_MAX as u64 {
            assert_eq!(assembler.handle(&part(&format!("u{n}"), 0, 9), at(n), 100 - n), Step::Start { evicted: None });
        }
        let last = format!("u{}", OPEN_MAX - 1);
        assert_eq!(assembler.handle(&part("more", 0, 9), at(9), 100), Step::Start { evicted: Some(last) });
        assert_eq!(assembler.close_idle(SILENT_MS_MAX + 99), ["u2"], "the one that was heard at 98");
    }

    #[test]
    fn model_update_message_with_invalid_id_or_part_number_is_rejected() {
        let read = |update: &'static str, part: &'static str, parts: &'static str| {
            UpdatePart::of(|name| match name {
                UPDATE => Some(update),
                PART => Some(part),
                _ => Some(parts),
            })
        };
        assert_eq!(read("a.b-1", "2", "3"), Ok(part("a.b-1", 2, 3)));
        for (update, part, parts) in
            [("", "0", "1"), ("a b", "0", "1"), ("a", "1", "1"), ("a", "-1", "1"), ("a", "0", "0")]
        {
            assert!(read(update, part, parts).is_err(), "{update} {part} {parts}");
        }
        assert!(read("a", "0", "99999999").is_err() && UpdatePart::of(|_| None).is_err());
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// For any input, unfinished updates are never acknowledged, and everything is acknowledged once all have
        /// finished.
        #[test]
        fn cloud_acknowledges_model_update_messages_only_after_the_update_ends(
            steps in prop::collection::vec((0..6u8, 0..4u32, prop::bool::weighted(0.1), 0..400_000u64), 1..200),
        ) {
    let mut assembler = UpdateAssembler::default();
    let mut acknowledged = None;
    let mut now = 0;
            let mut firsts: BTreeMap<String, EntryId> = BTreeMap::new();
            for (entry, (update, n, over, ms)) in (0..).zip(steps) {
                now += ms;
                let name = format!("u{update}");
                let step = assembler.handle(&part(&name, n, 4), at(entry), now);
                if let Step::Start { evicted: out } = &step {
                    out.iter().for_each(|out| _ = firsts.remove(out));
                    firsts.insert(name.clone(), at(entry));
                }
                if matches!(step, Step::Data { is_last: true } | Step::Gap) || over {
                    assembler.close(&name);
                    firsts.remove(&name);
                }
                assembler.close_idle(now).iter().for_each(|out| _ = firsts.remove(out));
                assembler.done(at(entry));
                let told = assembler.acknowledge();
                acknowledged = acknowledged.max(told);
                let oldest = firsts.values().min().copied();
                prop_assert!(oldest.is_none_or(|first| acknowledged < Some(first)));
                if oldest.is_none() {
                    prop_assert_eq!(acknowledged, Some(at(entry)));
                }
                prop_assert!(assembler.open.len() <= OPEN_MAX && assembler.closed.len() <= CLOSED_MAX);
            }
        }
    }
}
