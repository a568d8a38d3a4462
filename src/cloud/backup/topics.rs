//! Copies the topics that hold the fleet's state, and writes them to another broker. Every function blocks.
//!
//! A piece is a series of entries. Each is its metadata and its data, and both have their length before them as a
//! varint. The restored entries get new positions, which nothing that is signed or logged contains.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{decode_varint, encode_varint};
use pulsar::message::proto::MessageMetadata;
use tokio::runtime::Handle;

use super::BackupError;
use super::pieces::{PIECE_BYTES, PieceWriter};
use super::snapshot::TopicCopy;
use tidegate_cloud_config::Pulsar;
use tidegate_pulsar::admin::encode;
use tidegate_pulsar::names::{self, Shard};
use tidegate_pulsar::wire::Payload;
use tidegate_store::checkpoint::fingerprint;
use tidegate_topics::{Cluster, MirrorWriter, Start, TopicRange, replicate_to};

/// Each round with a change adds a piece. Beyond this many small ones, the topic is copied anew.
const SMALL_PIECES_MAX: usize = 200;

const PRODUCER: &str = "tidegate-restore";

/// Returns the copies of all topics, given those of the last round.
pub fn copy_all(
    pulsar: &Pulsar,
    runtime: &Handle,
    before: &BTreeMap<String, TopicCopy>,
    writer: &mut PieceWriter<'_>,
) -> Result<BTreeMap<String, TopicCopy>, BackupError> {
    let cluster = Cluster::of(pulsar)?;
    let admin = pulsar.admin_client()?;
    let tenant = &pulsar.tenant;
    let mut copies = BTreeMap::new();
    // A topic comes before those that it refers to, so that those have all that it needs.
    for topic in names::fleet_topics(tenant) {
        let copy = copy(&cluster, runtime, &topic, before.get(&topic), writer)?;
        copies.insert(topic, copy);
    }

    // A pack is complete before the catalog lists it, and then never changes.
    let catalog = names::catalog_topic(tenant);
    let has_new_catalog = copies.get(&catalog) != before.get(&catalog);
    let path = format!("persistent/{}/{}", encode(tenant), names::MODELS);
    let listed: BTreeSet<String> = admin.get(&path)?.unwrap_or_default();
    for topic in listed.into_iter().filter(|topic| names::is_pack_topic(topic)) {
        let known = before.get(&topic);
        let copy = match known {
            Some(known) if !has_new_catalog => known.clone(),
            _ => copy(&cluster, runtime, &topic, known, writer)?,
        };
        copies.insert(topic, copy);
    }
    Ok(copies)
}

pub fn last_shard(pulsar: &Pulsar) -> Result<Shard, BackupError> {
    let namespaces: Option<Vec<String>> =
        pulsar.admin_client()?.get(&format!("namespaces/{}", encode(&pulsar.tenant)))?;
    Ok(Shard::last_in(&namespaces.unwrap_or_default()))
}

/// Continues the copy `before` if the topic still has its last entry.
fn copy(
    cluster: &Cluster,
    runtime: &Handle,
    topic: &str,
    before: Option<&TopicCopy>,
    writer: &mut PieceWriter<'_>,
) -> Result<TopicCopy, BackupError> {
    let is_compact = |copy: &&TopicCopy| copy.pieces.len() <= SMALL_PIECES_MAX + copy.bytes as usize / PIECE_BYTES;
    let mut copy = before.filter(is_compact).cloned().unwrap_or_default();
    let mut range = runtime.block_on(TopicRange::open(cluster, topic, copy.last.map(|(at, _)| at).into()))?;
    if copy.last.is_some() {
        let first = runtime.block_on(range.next())?;
        if first.and_then(|(at, entry)| Some((at, fingerprint(&entry.ok()?)))) != copy.last {
            copy = TopicCopy::default();
            range = runtime.block_on(TopicRange::open(cluster, topic, Start::First))?;
        }
    }
    let mut piece = Vec::new();
    loop {
        let next = runtime.block_on(range.next())?;
        if let Some((position, Ok(entry))) = &next {
            copy.last = Some((*position, fingerprint(entry)));
            put_entry(entry, &mut piece);
        }
        if piece.len() >= PIECE_BYTES || (next.is_none() && !piece.is_empty()) {
            copy.pieces.push(writer.write(&piece)?);
            copy.bytes += piece.len() as u64;
            piece.clear();
        }
        if next.is_none() {
            return Ok(copy);
        }
    }
}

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

fn put_entry(entry: &Payload, piece: &mut Vec<u8>) {
    for part in [&entry.metadata.encode_to_vec()[..], &entry.data] {
        encode_varint(part.len() as u64, piece);
        piece.extend_from_slice(part);
    }
}

fn take_entry(piece: &mut Bytes) -> Option<Payload> {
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
