//! Encodes events as Pulsar batch messages. A single event is sent as a batch of one.
//!
//! The protobuf encoding is written by hand, directly into the output buffer, because a lane encodes up to 500,000
//! events per second.
//!
//! ```text
//! batch payload:  (metadata size u32 · SingleMessageMetadata · data) per event
//! ```
//! Sizes are big-endian. Field numbers are from PulsarApi.proto.

use std::cell::RefCell;

use bytes::BytesMut;
use prost::Message as _;
use prost::encoding::encoded_len_varint;
use pulsar::message::proto::{CommandSend, CompressionType, KeyValue};
use zstd::bulk::Compressor;

use super::ascii;
use tidegate_common::event::{EventRef, trace};
use tidegate_config::edge::Compression;
use tidegate_fleet::join::{BatchContent, SharedSecret, TAG_PROPERTY};
use tidegate_pulsar::names;
use tidegate_pulsar::wire::frame::{Sender, message};

/// zstd compression level. Higher levels are slower and do not make batches of sensor readings smaller
/// (benches/batch_compression.py).
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    /// Reused, because allocating and clearing zstd's workspace takes longer than compressing a small batch.
    static ZSTD: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(ZSTD_LEVEL).unwrap_or_default());
}

/// An event with the delivery metadata needed to encode it for Pulsar.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingEvent<'a> {
    /// Sequence number of the event in its lane.
    pub seq: u64,
    /// Whether the event was delayed in the outbox, for example by an outage, instead of being sent live.
    pub late: bool,
    /// The run in which `seq` is unique, in the form `gateway.run.lane`.
    pub stream: &'a str,
    /// The value of [`names::RUN_START`], for the first event of a run on each connection.
    pub run_start: Option<&'a str>,
    pub event: EventRef<'a>,
}

/// Appends one event to `out` in the format of a batch entry.
pub fn batch_entry(out: &mut Vec<u8>, outgoing: &OutgoingEvent<'_>) {
    let start = out.len();
    out.reserve(outgoing.event.data.len() + 512);
    out.extend_from_slice(&[0; 4]);
    attributes(out, outgoing);
    varint_field(out, PAYLOAD_SIZE, outgoing.event.data.len() as u64);
    varint_field(out, SEQUENCE_ID, outgoing.seq);
    let metadata = (out.len() - start - 4) as u32; // an event's attributes are bounded to some 70 KB
    out[start..start + 4].copy_from_slice(&metadata.to_be_bytes());
    out.extend_from_slice(outgoing.event.data);
}

/// Appends the Pulsar frame for a batch of entries encoded by [`batch_entry`], and returns the message size.
///
/// `lowest` and `highest` are Pulsar's sequence IDs. A broker gives a whole batch to one `Key_Shared` consumer, chosen
/// by `ordering_key`. Without one, Pulsar 4.0.7 uses the sequence ID (`Commands.resolveStickyKey`), which scatters a
/// device's events. Consumers still see each event's own key.
pub fn batch(
    out: &mut BytesMut,
    sender: &Sender<'_>,
    ordering_key: &str,
    (lowest, highest, events): (u64, u64, usize),
    entries: &[u8],
    compression: Compression,
    tag_secret: Option<&SharedSecret>,
) -> usize {
    let count = i32::try_from(events).unwrap_or(i32::MAX); // `batch_events` is far below `i32::MAX`
    let send = CommandSend {
        producer_id: sender.producer_id,
        sequence_id: lowest,
        highest_sequence_id: Some(highest),
        num_messages: Some(count),
        ..CommandSend::default()
    };
    let mut metadata = sender.metadata(lowest);
    metadata.highest_sequence_id = Some(highest);
    metadata.num_messages_in_batch = Some(count);
    metadata.ordering_key = Some(ordering_key.into());
    let compressed = compress(entries, compression);
    if let Some((kind, _)) = &compressed {
        metadata.compression = Some(*kind as i32);
        metadata.uncompressed_size = u32::try_from(entries.len()).ok();
    }
    let payload = compressed.as_ref().map_or(entries, |(_, bytes)| bytes);
    if let Some(secret) = tag_secret {
        let value = secret.tag(&BatchContent {
            payload,
            compression: metadata.compression.unwrap_or(0),
            uncompressed_size: metadata.uncompressed_size.unwrap_or(0),
            num_messages_in_batch: count,
        });
        metadata.properties.push(KeyValue { key: TAG_PROPERTY.to_owned(), value });
    }
    message(out, send, |out| {
        let _ = metadata.encode(out);
        payload
    })
}

/// Compresses a batch payload. Returns `None` if compression is off or would not make it smaller.
fn compress(entries: &[u8], how: Compression) -> Option<(CompressionType, Vec<u8>)> {
    let (kind, bytes) = match how {
        Compression::None => return None,
        // Pulsar expects a raw LZ4 block, with the uncompressed size in the metadata.
        Compression::Lz4 => (CompressionType::Lz4, lz4_flex::block::compress(entries)),
        // This fails only if the buffer is too small, and the library sizes that itself.
        Compression::Zstd => (CompressionType::Zstd, ZSTD.with_borrow_mut(|zstd| zstd.compress(entries)).ok()?),
    };
    (bytes.len() < entries.len()).then_some((kind, bytes))
}

/// Protobuf field numbers of `SingleMessageMetadata`.
const PROPERTIES: u8 = 1;
const KEY: u8 = 2;
const PAYLOAD_SIZE: u8 = 3;
const EVENT_TIME: u8 = 5;
const SEQUENCE_ID: u8 = 8;

fn attributes(out: &mut Vec<u8>, o: &OutgoingEvent<'_>) {
    let e = &o.event;
    let mut put = |key: &str, value: &[u8]| property(out, "", key, value);
    put(names::STREAM, o.stream.as_bytes());
    put(names::SEQ, ascii::decimal(o.seq).as_bytes());
    if let Some(start) = o.run_start {
        put(names::RUN_START, start.as_bytes());
    }
    if o.late {
        put(names::LATE, b"1");
    }
    put(names::SPECVERSION, b"1.0");
    put(names::ID, e.id.as_bytes());
    put(names::SOURCE, e.source.as_bytes());
    put(names::TYPE, e.ty.as_bytes());
    put(names::TIME, ascii::rfc3339(e.time).as_bytes());
    for (key, value) in
        [(names::SUBJECT, e.subject), (names::CONTENT_TYPE, e.datacontenttype), (names::DATASCHEMA, e.dataschema)]
    {
        if let Some(value) = value {
            put(key, value.as_bytes());
        }
    }
    for (name, value) in e.extensions() {
        property(out, names::CE_PREFIX, name, value.as_bytes());
        if trace::is_trace_attribute(name) {
            // Add an unprefixed copy, where OpenTelemetry's Pulsar instrumentations expect it.
            property(out, "", name, value.as_bytes());
        }
    }
    bytes_field(out, KEY, e.key().as_bytes());
    // Pulsar's event time is unsigned and 0 means unset, so times up to 1970 are omitted.
    if let Some(ms) = u64::try_from(e.time.unix_ms()).ok().filter(|ms| *ms > 0) {
        varint_field(out, EVENT_TIME, ms);
    }
}

/// Appends a protobuf `KeyValue { 1: key, 2: value }` as a property, with `prefix` before the key.
fn property(out: &mut Vec<u8>, prefix: &str, key: &str, value: &[u8]) {
    let key_len = prefix.len() + key.len();
    let field_len = |len: usize| 1 + encoded_len_varint(len as u64) + len;
    let size = field_len(key_len) + field_len(value.len());
    out.push(PROPERTIES << 3 | 2);
    varint(out, size as u64);
    out.push(1 << 3 | 2);
    varint(out, key_len as u64);
    out.extend_from_slice(prefix.as_bytes());
    out.extend_from_slice(key.as_bytes());
    bytes_field(out, 2, value);
}

fn bytes_field(out: &mut Vec<u8>, number: u8, value: &[u8]) {
    out.push(number << 3 | 2);
    varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

fn varint_field(out: &mut Vec<u8>, number: u8, value: u64) {
    out.push(number << 3);
    varint(out, value);
}

/// Appends a protobuf varint. prost's encoder copies each byte as a slice, and an event has about thirty varints.
#[inline]
fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests;
