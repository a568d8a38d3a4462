//! Encodes the entries of a topic, and writes them to another broker. Every function blocks.
//!
//! A piece is a series of entries. Each is its metadata and its data, and both have their length before them as a
//! varint. The restored entries get new positions, which nothing that is signed or logged contains.

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};
use pulsar::message::proto::MessageMetadata;
use tokio::runtime::Handle;

use super::BackupError;
use tidegate_pulsar::wire::Payload;
use tidegate_topics::{Cluster, MirrorWriter, Start, TopicRange, replicate_to};

const PRODUCER: &str = "tidegate-restore";

/// Appends the entries of `pieces` that `topic` lacks. A topic that does not begin like them is left alone, because
/// its cluster has survived.
pub fn restore(
    cluster: &Cluster,
    runtime: &Handle,
    topic: &str,
    pieces: impl Iterator<Item = Result<Vec<u8>, BackupError>>,
) -> Result<(), BackupError> {
    let mut present = runtime.block_on(TopicRange::open(cluster, topic, Start::First))?;
    let mut mirror = None;
    let mut number = 0;
    for piece in pieces {
        let mut piece = Bytes::from(piece?);
        while !piece.is_empty() {
            let mut entry = take_entry(&mut piece).ok_or(BackupError::Version)?;
            number += 1;
            if mirror.is_none() {
                match runtime.block_on(present.next())? {
                    Some((_, Ok(found))) if found.data == entry.data => continue,
                    Some(_) => return Ok(()),
                    None => mirror = Some(runtime.block_on(MirrorWriter::open(cluster, topic))?),
                }
            }
            PRODUCER.clone_into(&mut entry.metadata.producer_name);
            entry.metadata.sequence_id = number;
            entry.metadata.highest_sequence_id = None;
            entry.metadata.replicate_to = replicate_to(topic);
            if let Some(mirror) = &mut mirror {
                runtime.block_on(mirror.write(&entry))?;
            }
        }
    }
    if let Some(mirror) = mirror {
        runtime.block_on(mirror.close())?;
    }
    Ok(())
}

pub fn put_entry(entry: &Payload, piece: &mut Vec<u8>) {
    for part in [&entry.metadata.encode_to_vec()[..], &entry.data] {
        encode_varint(part.len() as u64, piece);
        piece.extend_from_slice(part);
    }
}

pub fn take_entry(piece: &mut Bytes) -> Option<Payload> {
    let mut take = || {
        let length = usize::try_from(decode_varint(piece).ok()?).ok()?;
        (length <= piece.len()).then(|| piece.split_to(length))
    };
    Some(Payload { metadata: MessageMetadata::decode(take()?).ok()?, data: take()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pulsar::message::proto::KeyValue;
    use tidegate_common::formats::Sample;
    use tidegate_store::checkpoint::fingerprint;

    /// Checkpoints and backups store an entry's fingerprint, so it is frozen too.
    #[test]
    fn piece_matches_its_sample() {
        let metadata = MessageMetadata {
            producer_name: "cloud-a".to_owned(),
            sequence_id: 3,
            publish_time: 1_798_000_000_000,
            properties: vec![KeyValue { key: "tg_by".to_owned(), value: "ada".to_owned() }],
            ..MessageMetadata::default()
        };
        let mut piece = Vec::new();
        put_entry(&Payload { metadata: metadata.clone(), data: "{}".into() }, &mut piece);
        let mut sample = Bytes::from(Sample::named("backup-topic.bin").check_bytes(piece));
        let entry = take_entry(&mut sample).unwrap();
        assert_eq!((&entry.metadata, &entry.data[..], sample.len()), (&metadata, &b"{}"[..], 0));
        assert_eq!(fingerprint(&entry), 0x14d7_fe52);
    }
}
