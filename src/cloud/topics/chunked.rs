//! Joins the chunks of a message that a Pulsar client has split because of its size (PIP-37). `[pure]`
//!
//! Incomplete messages exist only in memory. So no entry may be acknowledged between the first and the last chunk of a
//! message: after a crash, Pulsar must deliver all chunks again. A chunk that cannot be joined is passed on as it is.

use std::time::Duration;

use pulsar::message::proto::MessageMetadata;
use tidegate_pulsar::wire::Payload;

use super::entry_id::EntryId;
use super::unpack::LIMITS;

/// Maximum number of partly received chunked messages per partition. Together they may be as large as one decompressed
/// Pulsar entry.
const INCOMPLETE_MAX: usize = 16;

/// Time to wait for the missing chunks of a Pulsar message before discarding it.
///
/// Only time spent waiting for Pulsar counts, so a slow sink or a backlog never causes a timeout. Pulsar's Java client
/// waits one minute.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// Reassembles the messages of one partition that a Pulsar producer split into chunks.
#[derive(Debug, Default)]
pub struct ChunkJoiner {
    incomplete: Vec<IncompleteMessage>,
    /// IDs of the first and last chunk of each reassembled message that the sink has not yet confirmed as stored.
    joined: Vec<(EntryId, EntryId)>,
}

#[derive(Debug)]
struct IncompleteMessage {
    uuid: blake3::Hash,
    first: EntryId,
    last: EntryId,
    next_chunk: i32,
    /// Size of the whole message in bytes, as its first chunk declares it.
    size: usize,
    data: Vec<u8>,
    waited: Duration,
}

impl ChunkJoiner {
    /// Returns the whole message if `entry` is its last chunk, and `None` for its other chunks. Returns any other entry
    /// unchanged.
    pub fn join(&mut self, at: EntryId, entry: Payload) -> Option<Payload> {
        // Each chunk of an encrypted message is encrypted separately.
        if !entry.is_chunk() || !entry.metadata.encryption_keys.is_empty() {
            return Some(entry);
        }
        let uuid = blake3::hash(entry.metadata.uuid().as_bytes());
        let chunk = entry.metadata.chunk_id();
        if chunk == 0 {
            self.start(uuid, at, &entry.metadata);
        }
        let Some(index) = self.incomplete.iter().position(|message| message.uuid == uuid) else { return Some(entry) };
        let message = &mut self.incomplete[index];
        // The broker has delivered the chunk again, or its producer has sent it again.
        if chunk < message.next_chunk || at < message.last {
            return None;
        }
        if chunk > message.next_chunk || message.data.len() + entry.data.len() > message.size {
            return Some(entry);
        }
        message.data.extend_from_slice(&entry.data);
        message.last = at;
        message.next_chunk = chunk + 1;
        message.waited = Duration::ZERO;
        if message.next_chunk < entry.metadata.num_chunks_from_msg() {
            return None;
        }
        let message = self.incomplete.swap_remove(index);
        self.joined.push((message.first, at));
        let metadata = MessageMetadata { num_chunks_from_msg: None, ..entry.metadata };
        Some(Payload { metadata, data: message.data.into() })
    }

    fn start(&mut self, uuid: blake3::Hash, at: EntryId, metadata: &MessageMetadata) {
        // A restarted producer can use the same UUID for another message.
        self.incomplete.retain(|message| message.uuid != uuid || at <= message.last);
        let free = LIMITS.bytes - self.incomplete.iter().map(|message| message.size).sum::<usize>();
        let size = usize::try_from(metadata.total_chunk_msg_size()).ok().filter(|size| *size <= free);
        if let Some(size) = size
            && self.incomplete.len() < INCOMPLETE_MAX
            && self.incomplete.iter().all(|message| message.uuid != uuid)
        {
            self.incomplete.push(IncompleteMessage {
                uuid,
                first: at,
                last: at,
                next_chunk: 0,
                size,
                data: Vec::new(),
                waited: Duration::ZERO,
            });
        }
    }

    /// Returns the first chunk of the oldest incomplete message.
    pub fn first_incomplete(&self) -> Option<EntryId> {
        self.incomplete.iter().map(|message| message.first).min()
    }

    /// Returns whether all entries up to `stored` may be acknowledged, once the sink has stored their messages.
    pub fn may_acknowledge(&mut self, stored: EntryId) -> bool {
        self.forget_through(stored);
        self.joined.iter().all(|(first, _)| stored < *first)
            && self.incomplete.iter().all(|message| stored < message.first)
    }

    /// Stops tracking the reassembled messages that end at or before the Pulsar entry `through`.
    ///
    /// A reader that never acknowledges must call this after each entry.
    pub fn forget_through(&mut self, through: EntryId) {
        self.joined.retain(|(_, last)| through < *last);
    }

    /// Adds `waited` to the wait time of each incomplete chunked message, and discards those that reach [`WAIT_MAX`].
    ///
    /// Returns the ID of the first chunk of each discarded message.
    pub fn expire(&mut self, waited: Duration) -> Vec<EntryId> {
        for message in &mut self.incomplete {
            message.waited += waited;
        }
        self.incomplete.extract_if(.., |message| message.waited >= WAIT_MAX).map(|message| message.first).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(entry: u64) -> EntryId {
        EntryId { ledger: 7, entry }
    }

    /// Returns one byte of `whole` as a chunk. `whole` is also the UUID.
    fn chunk(whole: &str, index: usize) -> Payload {
        let metadata = MessageMetadata {
            uuid: Some(whole.to_owned()),
            chunk_id: Some(index as i32),
            num_chunks_from_msg: Some(whole.len() as i32),
            total_chunk_msg_size: Some(whole.len() as i32),
            ..MessageMetadata::default()
        };
        Payload { metadata, data: vec![whole.as_bytes()[index]].into() }
    }

    #[test]
    fn interleaved_and_repeated_chunks_are_joined_into_messages() {
        let mut joiner = ChunkJoiner::default();
        let sent = [("abc", 0), ("xy", 0), ("abc", 1), ("abc", 1), ("xy", 1), ("abc", 2)];
        let delivered = [0, 1, 2, 0, 1, 2, 3, 4, 5];
        let joined = delivered.into_iter().filter_map(|i| joiner.join(at(i as u64), chunk(sent[i].0, sent[i].1)));
        let joined: Vec<_> = joined.map(|message| (message.is_chunk(), message.data)).collect();
        assert_eq!(joined, [(false, "xy".into()), (false, "abc".into())]);
    }

    #[test]
    fn incomplete_chunked_message_holds_back_acknowledgments() {
        let mut joiner = ChunkJoiner::default();
        assert_eq!(joiner.join(at(3), chunk("ab", 0)), None);
        assert!(joiner.may_acknowledge(at(2)) && !joiner.may_acknowledge(at(3)));
        assert!(joiner.join(at(5), chunk("ab", 1)).is_some());
        assert!(!joiner.may_acknowledge(at(4)) && joiner.may_acknowledge(at(5)));
        assert_eq!(joiner.join(at(6), chunk("xy", 0)), None);
        assert!(joiner.expire(WAIT_MAX / 2).is_empty() && !joiner.may_acknowledge(at(9)));
        assert_eq!(joiner.expire(WAIT_MAX / 2), [at(6)]);
        assert!(joiner.may_acknowledge(at(9)));
    }

    #[test]
    fn pulsar_chunk_is_passed_on_alone_if_its_message_cannot_be_reassembled() {
        let mut joiner = ChunkJoiner::default();
        assert_eq!(joiner.join(at(0), chunk("ab", 1)), Some(chunk("ab", 1)));
        let mut huge = chunk("ab", 0);
        huge.metadata.total_chunk_msg_size = Some(LIMITS.bytes as i32 + 1);
        assert_eq!(joiner.join(at(1), huge.clone()), Some(huge));
        for i in 0..=INCOMPLETE_MAX {
            let passed = joiner.join(at(2 + i as u64), chunk(&format!("m{i}"), 0));
            assert_eq!(passed.is_some(), i == INCOMPLETE_MAX);
        }
    }
}
