//! Unpacks topic entries, such as compressed batches, within the limits of the cloud mode. [pure]

use tidegate_pulsar::wire::entry::Limits;
use tidegate_pulsar::wire::{EntryError, Payload};

/// Limits on the size of a Pulsar batch after decompression, to bound memory. Brokers accept entries of 5 MB, which may
/// be compressed.
///
/// `messages` is the largest value of `uplink.batch_events`; each message takes half a kilobyte besides its data.
const LIMITS: Limits = Limits { bytes: 64 << 20, messages: 100_000, metadata_bytes: 16 << 20 };

/// Unpacks an entry. Encrypted messages and chunks of larger messages are returned unchanged, because only a matching consumer
/// can read them.
pub fn messages(entry: Payload) -> Result<Vec<Payload>, EntryError> {
    if entry.is_opaque() { Ok(vec![entry]) } else { entry.messages(&LIMITS) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use pulsar::message::proto::MessageMetadata;

    use super::*;

    #[test]
    fn a_small_entry_does_not_become_a_large_one_in_memory() {
        // Properties of two bytes each.
        let single = b"\x0a\x00".repeat(1 << 20);
        let one = [&(single.len() as u32 + 2).to_be_bytes()[..], &single, b"\x18\x00"].concat();
        let many = |one: &[u8], count: usize| {
            let metadata = MessageMetadata { num_messages_in_batch: Some(count as i32), ..Default::default() };
            messages(Payload { metadata, data: one.repeat(count).into() }).map(|messages| messages.len())
        };
        assert_eq!(many(&one, 1).unwrap(), 1);
        assert!(many(&one, 10).is_err());
        let least = b"\x00\x00\x00\x02\x18\x00";
        assert_eq!(many(least, 100_000).unwrap(), 100_000);
        assert!(many(least, 100_001).is_err());
    }

    #[test]
    fn a_piece_of_a_larger_message_stays_as_it_is() {
        let metadata = MessageMetadata { num_chunks_from_msg: Some(2), ..Default::default() };
        let piece = Payload { metadata, data: Bytes::from_static(b"x") };
        assert_eq!(messages(piece.clone()), Ok(vec![piece]));
    }
}
