//! Tests that frames are decoded under any fragmentation and that large frames leave no memory allocated.

use proptest::prelude::*;
use pulsar::message::proto::{CommandPing, MessageIdData};

use super::*;

const ENTRY_BYTES_MAX: usize = 1 << 20;

/// Read size of a connection without consumers.
const READ_BYTES: usize = 2 << 10;

fn metadata() -> MessageMetadata {
    Sender { producer_id: 1, name: "other", publish_time_ms: 7 }.metadata(1)
}

/// Returns the frame decoder of a connection with consumers.
fn frames() -> Frames {
    Frames::with_entries(ENTRY_BYTES_MAX)
}

/// Entry `entry_id` as a broker sends it.
fn delivered(entry_id: u64, metadata: &[u8], data: &[u8]) -> BytesMut {
    let id = MessageIdData { ledger_id: 3, entry_id, ..MessageIdData::default() };
    let mut out = BytesMut::new();
    entry(&mut out, CommandMessage { consumer_id: 1, message_id: id, ..CommandMessage::default() }, metadata, data);
    out
}

/// Encodes an entry with partition key `key`, which need not be UTF-8.
fn with_key(key: &[u8]) -> BytesMut {
    let metadata = MessageMetadata { partition_key: Some("?".repeat(key.len())), ..metadata() }.encode_to_vec();
    let at = metadata.iter().position(|byte| *byte == b'?').unwrap();
    delivered(5, &[&metadata[..at], key, &metadata[at + key.len()..]].concat(), b"data")
}

/// Removes the checksum from a message. Brokers accept and forward messages without one.
fn without_checksum(message: &[u8]) -> BytesMut {
    let at = 8 + u32::from_be_bytes(message[4..8].try_into().unwrap()) as usize;
    let mut bytes = BytesMut::from(&[&message[..at], &message[at + 6..]].concat()[..]);
    let size = bytes.len() as u32 - 4;
    bytes[..4].copy_from_slice(&size.to_be_bytes());
    bytes
}

fn next_entry(input: &mut BytesMut) -> Option<Entry> {
    match frames().next(input).unwrap()? {
        Frame::Entry(entry) => Some(*entry),
        other => panic!("{other:?}"),
    }
}

/// Decodes `bytes` in pieces of the given sizes. Returns the frames and the peak number of buffered bytes.
fn seen(bytes: &[u8], pieces: &[usize]) -> (Vec<String>, usize) {
    let (mut frames, mut input, mut seen, mut held) = (frames(), BytesMut::new(), Vec::new(), 0);
    let (mut rest, mut pieces) = (bytes, pieces.iter().cycle());
    while !rest.is_empty() {
        let size = frames.missing(&input).max(READ_BYTES).min(*pieces.next().unwrap()).min(rest.len());
        input.extend_from_slice(&rest[..size]);
        rest = &rest[size..];
        held = held.max(input.len());
        while let Some(frame) = frames.next(&mut input).unwrap() {
            seen.push(match frame {
                Frame::Command(command) => format!("command {}", command.r#type),
                Frame::Migrated(notice) => format!("{notice:?}"),
                Frame::Entry(entry) => {
                    let payload = entry.payload.map(|payload| payload.data.len()).map_err(|e| e.reason());
                    format!("{} {:?} {payload:?}", entry.command.message_id.entry_id, entry.permits)
                }
            });
        }
    }
    assert!(input.is_empty());
    (seen, held)
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn pulsar_frames_are_reassembled_at_any_read_boundary(
        sizes in prop::collection::vec(prop_oneof![0usize..3000, Just(ENTRY_BYTES_MAX), Just(3 << 20)], 1..6),
        pieces in prop::collection::vec(prop_oneof![1usize..40, 1000usize..100_000], 1..20),
    ) {
        let ping = BaseCommand {
            r#type: base_command::Type::Ping as i32,
            ping: Some(CommandPing {}),
            ..BaseCommand::default()
        };
        let mut bytes = BytesMut::new();
        let mut expected = Vec::new();
        for (n, size) in sizes.iter().enumerate() {
            bytes.extend_from_slice(&delivered(n as u64, &metadata().encode_to_vec(), &vec![7; *size]));
            let payload = if *size <= ENTRY_BYTES_MAX { Ok(*size) } else { Err("too-large") };
            expected.push(format!("{n} Some(1) {payload:?}"));
            command(&mut bytes, &ping);
            expected.push(format!("command {}", ping.r#type));
        }
        // Feeding megabytes one byte at a time would take too long.
        let pieces = if bytes.len() > 10_000 { vec![pieces[0].max(1000), 70_000] } else { pieces };
        let (seen, held) = seen(&bytes, &pieces);
        prop_assert_eq!(seen, expected);
        prop_assert!(held <= frames().bytes_max() + READ_BYTES, "{held}");
        if sizes.iter().all(|s| *s < 3000 || *s == 3 << 20) {
            prop_assert!(held < 64 << 10, "{held} bytes were held of what was refused");
        }
    }

    #[test]
    fn pulsar_frame_reader_never_panics_on_random_bytes(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        whole in any::<bool>()
    ) {
        for mut frames in [frames(), Frames::default()] {
            let mut input = BytesMut::new();
            // Half of the inputs get a valid size prefix, so that the rest is parsed.
            if whole {
                input.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
            }
            input.extend_from_slice(&bytes);
            while let Ok(Some(_)) = frames.next(&mut input) {}
        }
    }

    #[test]
    fn damaged_pulsar_message_is_detected(at in 0usize..2000, bit in 0u8..8) {
        let mut bytes = delivered(1, &metadata().encode_to_vec(), &[7; 2000]);
        let behind_checksum = bytes.len() - 2000 - metadata().encoded_len() - 4;
        let index = behind_checksum + at;
        bytes[index] ^= 1 << bit;
        let reason = next_entry(&mut bytes).unwrap().payload.unwrap_err().reason();
        prop_assert_eq!(reason, "damaged");
    }
}

#[test]
fn pulsar_decoder_distinguishes_malformed_metadata_from_checksum_failure() {
    let mut good = with_key(b"caf");
    assert!(next_entry(&mut good).unwrap().payload.is_ok());
    assert!(next_entry(&mut with_key(b"caf\xe9")).unwrap().payload.unwrap().metadata.partition_key_b64_encoded());
    // Field 14, the encryption algorithm, is not UTF-8.
    let bad = delivered(5, &[&metadata().encode_to_vec()[..], b"\x72\x01\xe9"].concat(), b"data");
    for len in 0..bad.len() {
        assert!(next_entry(&mut BytesMut::from(&bad[..len])).is_none());
    }
    let mut damaged = bad.clone();
    *damaged.last_mut().unwrap() ^= 1;
    let damaged = next_entry(&mut damaged).unwrap().payload;
    assert_eq!(damaged, Err(EntryError::Checksum), "it may be whole when it comes again");
    let mut input = bad.clone();
    input.extend_from_slice(&with_key(b"next"));
    let entry = next_entry(&mut input).unwrap();
    let id = entry.command.message_id;
    assert!((id.ledger_id, id.entry_id) == (3, 5) && matches!(entry.payload, Err(EntryError::Damaged(_))));
    assert!(next_entry(&mut input).unwrap().payload.is_ok() && input.is_empty());
}

#[test]
fn pulsar_message_without_checksum_is_accepted() {
    let mut bare = without_checksum(&with_key(b"caf"));
    let read = next_entry(&mut bare).unwrap().payload.unwrap();
    assert_eq!((read.metadata.partition_key.as_deref(), &read.data[..]), (Some("caf"), &b"data"[..]));
    assert!(bare.is_empty());
}

#[test]
fn pulsar_decoder_reads_batch_message_count_even_from_malformed_metadata() {
    for count in [None, Some(0), Some(1000), Some(i32::MAX), Some(-1), Some(i32::MIN)] {
        let says = MessageMetadata { num_messages_in_batch: count, ..metadata() }.encode_to_vec();
        let odd = [&b"\x72\x01\xe9"[..], &says, b"\x72\x01\xe9"].concat();
        assert!(MessageMetadata::decode(&odd[..]).is_err());
        for metadata in [says, odd] {
            for size in [9, 3 << 20] {
                let bytes = delivered(1, &metadata, &vec![7; size]);
                for mut bytes in [without_checksum(&bytes), bytes] {
                    let counted = next_entry(&mut bytes).unwrap().permits;
                    assert_eq!(counted, Some(count.unwrap_or(1)), "{size} bytes");
                }
            }
        }
    }
}

#[test]
fn invalid_pulsar_frame_length_is_rejected_immediately() {
    assert!(next_command(&mut BytesMut::from(&[0xff, 0xff, 0xff, 0xff][..])).is_err());
    assert!(next_command(&mut BytesMut::from(&[0, 0, 0, 2, 0, 0][..])).is_err());
    assert!(next_command(&mut BytesMut::from(&[0, 0][..])).unwrap().is_none());
}

#[test]
fn large_non_message_frame_is_rejected_as_foreign_protocol() {
    let mut bytes = BytesMut::from(&[0x03, 0, 0, 0, 0, 0, 0, 0][..]);
    assert!(frames().next(&mut bytes).is_err());
    assert!(frames().next(&mut BytesMut::from(&b"HTTP/1.1 400 Bad Request"[..])).is_err());
}
