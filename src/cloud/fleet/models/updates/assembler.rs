//! Tracks model updates that arrive in parts: which part comes next, which updates are closed, and what may be
//! acknowledged. [pure]
//!
//! A publisher may crash between parts, send parts twice, or interleave several updates. The broker also redelivers
//! everything unacknowledged. Acknowledgments are cumulative, so they stop before the first part of any open update.

use std::collections::{BTreeMap, VecDeque};

use crate::topics::EntryId;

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

impl UpdatePart {
    /// Parses the update name, part index and part count from a message's properties. The error text is meant for the
    /// model's publisher.
    pub fn of<'p>(property: impl Fn(&str) -> Option<&'p str>) -> Result<Self, String> {
        let text = |name: &str| property(name).ok_or_else(|| format!("the message has no property {name}"));
        let number = |name: &str| {
            let value = text(name)?;
            value.parse::<u32>().map_err(|_| format!("the property {name} is not a number"))
        };
        let update = text(super::UPDATE)?;
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
        if !(1..=NAME_BYTES_MAX).contains(&update.len()) || !update.bytes().all(plain) {
            return Err(format!(
                "the property {} must be 1 to {NAME_BYTES_MAX} letters, digits and -_.",
                super::UPDATE
            ));
        }
        let (part, parts) = (number(super::PART)?, number(super::PARTS)?);
        if !(1..=PARTS_MAX).contains(&parts) || part >= parts {
            return Err(format!(
                "invalid part {part} of {parts}; an update has 1 to {PARTS_MAX} parts, numbered from 0"
            ));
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
    ///
    /// If too many updates are in progress, one is dropped, and the value is its name.
    Start(Option<String>),
    /// The message carries the next piece of the model file. The flag is `true` for the last piece.
    Data(bool),
    /// Earlier messages of this model update are missing, so the update is abandoned.
    Gap,
}

#[derive(Debug)]
struct OpenUpdate {
    parts: u32,
    next: u32,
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
                (open.next, open.last_part_ms) = (part.part + 1, now_ms);
                Step::Data(open.next == open.parts)
            }
            None if part.part == 0 => {
                let full = self.open.len() >= OPEN_MAX;
                let silent = self.open.iter().min_by_key(|(_, open)| open.last_part_ms).map(|(name, _)| name.clone());
                let evicted = silent.filter(|_| full);
                evicted.iter().for_each(|name| self.close(name));
                let open = OpenUpdate { parts: part.parts, next: 1, first: at, last_part_ms: now_ms };
                self.open.insert(part.update.clone(), open);
                Step::Start(evicted)
            }
            _ => {
                self.close(&part.update);
                Step::Gap
            }
        }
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
        expired.iter().for_each(|name| self.close(name));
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
        let first = self.open.values().map(|open| open.first).min();
        let mut last = None;
        while let Some(front) = self.handled.front().copied().filter(|front| first.is_none_or(|first| *front < first)) {
            self.handled.pop_front();
            last = Some(front);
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
    fn model_update_parts_must_arrive_in_order() {
        let mut desk = UpdateAssembler::default();
        assert_eq!(desk.handle(&part("a", 0, 3), at(0), 0), Step::Start(None));
        assert_eq!(desk.handle(&part("a", 1, 3), at(1), 0), Step::Data(false));
        assert_eq!(desk.handle(&part("a", 1, 3), at(2), 0), Step::Skip);
        assert_eq!(desk.handle(&part("a", 2, 3), at(3), 0), Step::Data(true));
        desk.close("a");
        assert_eq!(desk.handle(&part("a", 0, 3), at(4), 0), Step::Skip);
        assert_eq!(desk.handle(&part("b", 1, 3), at(5), 0), Step::Gap);
        assert_eq!(desk.handle(&part("c", 0, 3), at(6), 0), Step::Start(None));
        assert_eq!(desk.handle(&part("c", 2, 3), at(7), 0), Step::Gap);
        assert_eq!(desk.handle(&part("c", 1, 3), at(8), 0), Step::Skip);
        assert!(desk.open.is_empty());
    }

    #[test]
    fn new_model_update_evicts_longest_idle_one_when_too_many_are_open() {
        let mut desk = UpdateAssembler::default();
        for n in 0..OPEN_MAX as u64 {
            assert_eq!(desk.handle(&part(&format!("u{n}"), 0, 9), at(n), 100 - n), Step::Start(None));
        }
        let last = format!("u{}", OPEN_MAX - 1);
        assert_eq!(desk.handle(&part("more", 0, 9), at(9), 100), Step::Start(Some(last)));
        assert_eq!(desk.close_idle(SILENT_MS_MAX + 99), ["u2"], "the one that was heard at 98");
    }

    #[test]
    fn model_update_message_with_invalid_id_or_part_number_is_rejected() {
        let read = |update: &'static str, part: &'static str, parts: &'static str| {
            UpdatePart::of(|name| match name {
                super::super::UPDATE => Some(update),
                super::super::PART => Some(part),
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
        /// For any input, unfinished updates are never acknowledged, and everything is acknowledged once all have
        /// finished.
        #[test]
        fn cloud_acknowledges_model_update_messages_only_after_the_update_ends(
            steps in prop::collection::vec((0..6u8, 0..4u32, prop::bool::weighted(0.1), 0..400_000u64), 1..200),
        ) {
            let (mut desk, mut acknowledged, mut now) = (UpdateAssembler::default(), None, 0);
            let mut firsts: BTreeMap<String, EntryId> = BTreeMap::new();
            for (entry, (update, n, over, ms)) in (0..).zip(steps) {
                now += ms;
                let name = format!("u{update}");
                let step = desk.handle(&part(&name, n, 4), at(entry), now);
                if let Step::Start(out) = &step {
                    out.iter().for_each(|out| _ = firsts.remove(out));
                    firsts.insert(name.clone(), at(entry));
                }
                if step == Step::Data(true) || step == Step::Gap || over {
                    desk.close(&name);
                    firsts.remove(&name);
                }
                desk.close_idle(now).iter().for_each(|out| _ = firsts.remove(out));
                desk.done(at(entry));
                let told = desk.acknowledge();
                acknowledged = acknowledged.max(told);
                let oldest = firsts.values().min().copied();
                prop_assert!(oldest.is_none_or(|first| acknowledged < Some(first)));
                if oldest.is_none() {
                    prop_assert_eq!(acknowledged, Some(at(entry)));
                }
                prop_assert!(desk.open.len() <= OPEN_MAX && desk.closed.len() <= CLOSED_MAX);
            }
        }
    }
}
