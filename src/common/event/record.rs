//! Binary encoding of an event on disk. `[pure]`
//!
//! ```text
//! length u32 · crc32 u32 · version u8 · flags u8 · time i64 (ns) ·
//! id · source · type · subject · datacontenttype · dataschema   (u16 length + bytes; 0xFFFF: absent) ·
//! extensions (u16 total length + name, value pairs) · data (the rest)
//! ```
//! All numbers are little-endian. `length` and `crc32` (IEEE) each cover the bytes that follow them.

use bytes::Bytes;

use super::{Event, Timestamp};
use crate::sys::fields::FieldReader;

/// Version of the record format. [`decode`] rejects every other version.
pub const VERSION: u8 = 1;

const ABSENT: u16 = u16::MAX;
const HEADER_BYTES: usize = 8;
const FLAGS_OFFSET: usize = HEADER_BYTES + 1;
const FLAG_ID_IS_OURS: u8 = 1;
const FLAG_TIME_IS_OURS: u8 = 2;
const FLAG_TIME_IS_SETTLED: u8 = 4;

/// Where the time of a stored event comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeOrigin {
    Sender,
    Gateway,
    /// The event is an import or a former dead letter, so it already has every correction that it will get.
    Settled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("the event record is truncated")]
    Short,
    #[error("the event record has a wrong checksum: it was corrupted after it was written")]
    Checksum,
    #[error("the event record has format version {0}, but this Tidegate only reads version {VERSION}")]
    Version(u8),
    /// The checksum matches but the fields cannot be parsed, which indicates a bug in the writer.
    #[error("the event record is malformed")]
    Malformed,
}

/// A zero-copy view of an encoded event. See [`Event`] for the meaning of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventRef<'a> {
    pub id: &'a str,
    pub id_is_ours: bool,
    pub source: &'a str,
    pub ty: &'a str,
    pub subject: Option<&'a str>,
    pub time: Timestamp,
    pub datacontenttype: Option<&'a str>,
    pub dataschema: Option<&'a str>,
    extensions: &'a [u8],
    pub data: &'a [u8],
}

impl<'a> EventRef<'a> {
    /// Returns the ordering key: the subject, or the source if there is no subject.
    pub fn key(&self) -> &'a str {
        self.subject.unwrap_or(self.source)
    }

    pub fn extensions(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        let mut rest = FieldReader(self.extensions);
        std::iter::from_fn(move || Some((text(&mut rest)??, text(&mut rest)??)))
    }

    pub fn to_event(&self) -> Event {
        Event {
            id: self.id.to_owned(),
            id_is_ours: self.id_is_ours,
            source: self.source.to_owned(),
            ty: self.ty.to_owned(),
            subject: self.subject.map(str::to_owned),
            time: self.time,
            time_is_ours: false,
            datacontenttype: self.datacontenttype.map(str::to_owned),
            dataschema: self.dataschema.map(str::to_owned),
            extensions: self.extensions().map(|(n, v)| (n.to_owned(), v.to_owned())).collect(),
            data: Bytes::copy_from_slice(self.data),
        }
    }
}

/// Returns the number of bytes that [`encode`] appends for `event`.
pub fn encoded_len(event: &Event) -> usize {
    let optional = |t: &Option<String>| 2 + t.as_ref().map_or(0, String::len);
    HEADER_BYTES
        + 1
        + 1
        + 8
        + (2 + event.id.len())
        + (2 + event.source.len())
        + (2 + event.ty.len())
        + optional(&event.subject)
        + optional(&event.datacontenttype)
        + optional(&event.dataschema)
        + 2
        + event.extensions.iter().map(|(n, v)| 4 + n.len() + v.len()).sum::<usize>()
        + event.data.len()
}

/// Appends the encoded `event` to `out`. The event must have passed [`Event::check`].
pub fn encode(event: &Event, out: &mut Vec<u8>) {
    let start = out.len();
    out.reserve(encoded_len(event));
    out.extend_from_slice(&[0; HEADER_BYTES]);
    out.push(VERSION);
    let id_flag = if event.id_is_ours { FLAG_ID_IS_OURS } else { 0 };
    let time_flag = if event.time_is_ours { FLAG_TIME_IS_OURS } else { 0 };
    out.push(id_flag | time_flag);
    out.extend_from_slice(&event.time.unix_ns().to_le_bytes());
    for required in [&event.id, &event.source, &event.ty] {
        put(out, Some(required));
    }
    for optional in [&event.subject, &event.datacontenttype, &event.dataschema] {
        put(out, optional.as_deref());
    }
    let extensions: usize = event.extensions.iter().map(|(n, v)| 4 + n.len() + v.len()).sum();
    // check() bounds extensions to 35 × (64 + 1024 + 4) bytes.
    out.extend_from_slice(&u16::try_from(extensions).unwrap_or(u16::MAX).to_le_bytes());
    for (name, value) in &event.extensions {
        put(out, Some(name));
        put(out, Some(value));
    }
    out.extend_from_slice(&event.data);
    let length = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
    let crc = crc32fast::hash(&out[start + HEADER_BYTES..]);
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    out[start + 4..start + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Returns the total length of the record at the start of `bytes`, or `None` if the length field is incomplete.
pub fn peek_len(bytes: &[u8]) -> Option<usize> {
    let length = bytes.get(..4)?;
    // Saturate, because on 32-bit targets the sum could wrap around to a small length.
    Some((u32::from_le_bytes([length[0], length[1], length[2], length[3]]) as usize).saturating_add(4))
}

/// Returns the time of `record` and its origin, without verifying the checksum.
pub fn peek_time(record: &[u8]) -> Option<(Timestamp, TimeOrigin)> {
    let (flags, fields) = record.get(FLAGS_OFFSET..)?.split_first()?;
    let origin = if flags & FLAG_TIME_IS_SETTLED != 0 {
        TimeOrigin::Settled
    } else if flags & FLAG_TIME_IS_OURS != 0 {
        TimeOrigin::Gateway
    } else {
        TimeOrigin::Sender
    };
    Some((Timestamp::from_unix_ns(i64::from_le_bytes(*fields.first_chunk()?)), origin))
}

/// Gives `record` the origin [`TimeOrigin::Settled`]. A damaged record stays as it is.
pub fn settle_time(record: &mut [u8]) {
    let Ok((_, total)) = decode(record) else { return };
    record[FLAGS_OFFSET] |= FLAG_TIME_IS_SETTLED;
    let crc = crc32fast::hash(&record[HEADER_BYTES..total]);
    record[4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Decodes the record at the start of `bytes` and returns the event and the record's length.
pub fn decode(bytes: &[u8]) -> Result<(EventRef<'_>, usize), RecordError> {
    let total = peek_len(bytes).ok_or(RecordError::Short)?;
    if total < HEADER_BYTES + 2 {
        return Err(RecordError::Malformed);
    }
    let record = bytes.get(4..total).ok_or(RecordError::Short)?;
    let (crc, body) = record.split_first_chunk().ok_or(RecordError::Malformed)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return Err(RecordError::Checksum);
    }
    let [version, flags, fields @ ..] = body else { return Err(RecordError::Malformed) };
    if *version != VERSION {
        return Err(RecordError::Version(*version));
    }
    let event = read(*flags, FieldReader(fields)).ok_or(RecordError::Malformed)?;
    Ok((event, total))
}

fn read(flags: u8, mut from: FieldReader<'_>) -> Option<EventRef<'_>> {
    let time = Timestamp::from_unix_ns(from.u64()?.cast_signed());
    let id = text(&mut from)??;
    let source = text(&mut from)??;
    let ty = text(&mut from)??;
    let subject = text(&mut from)?;
    let datacontenttype = text(&mut from)?;
    let dataschema = text(&mut from)?;
    let extensions_len = from.u16()?;
    let extensions = from.take(extensions_len.into())?;
    let id_is_ours = flags & FLAG_ID_IS_OURS != 0;
    Some(EventRef { id, id_is_ours, source, ty, subject, time, datacontenttype, dataschema, extensions, data: from.0 })
}

/// Reads a length-prefixed string. Returns `Some(None)` for an absent attribute and `None` for malformed input.
fn text<'a>(from: &mut FieldReader<'a>) -> Option<Option<&'a str>> {
    match from.u16()? {
        ABSENT => Some(None),
        length => std::str::from_utf8(from.take(length.into())?).ok().map(Some),
    }
}

fn put(out: &mut Vec<u8>, text: Option<&str>) {
    match text {
        None => out.extend_from_slice(&ABSENT.to_le_bytes()),
        Some(t) => {
            // check() bounds attributes to ATTRIBUTE_BYTES_MAX, far below 0xFFFF.
            let length = u16::try_from(t.len()).unwrap_or(ABSENT - 1).min(ABSENT - 1);
            out.extend_from_slice(&length.to_le_bytes());
            out.extend_from_slice(&t.as_bytes()[..usize::from(length)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::testing::sample;
    use crate::formats::Sample;
    use proptest::prelude::*;

    #[test]
    fn event_record_round_trips() {
        let mut out = b"before".to_vec();
        encode(&sample("1"), &mut out);
        assert_eq!(out.len() - 6, encoded_len(&sample("1")));
        out.extend_from_slice(b"after");
        let (event, used) = decode(&out[6..]).unwrap();
        assert_eq!(event.to_event(), sample("1"));
        assert_eq!(used, out.len() - 11);
    }

    #[test]
    fn event_record_detects_every_bit_flip_and_truncation() {
        let mut record = Vec::new();
        encode(&sample("1"), &mut record);
        for i in 0..record.len() {
            assert!(decode(&record[..i]).is_err(), "cut at {i}");
            for bit in 0..8 {
                let mut bad = record.clone();
                bad[i] ^= 1 << bit;
                assert!(decode(&bad).is_err(), "bit {bit} of byte {i}");
            }
        }
    }

    #[test]
    fn event_record_that_claims_four_gigabytes_is_reported_as_truncated() {
        assert!(peek_len(&[0xff; 4]).unwrap() >= u32::MAX as usize);
        assert_eq!(decode(&[0xff; 64]), Err(RecordError::Short));
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn arbitrary_event_record_round_trips(
            id in "\\PC{1,40}", subject in proptest::option::of("\\PC{1,40}"), ours in any::<bool>(),
            ns in any::<i64>(), names in proptest::collection::btree_map("[a-z0-9]{1,9}", "\\PC{0,20}", 0..5),
            data in proptest::collection::vec(any::<u8>(), 0..2000),
        ) {
            let event = Event {
                id, subject, id_is_ours: ours, time: Timestamp::from_unix_ns(ns),
                extensions: names.into_iter().collect(), data: data.into(), ..sample("x")
            };
            let mut out = Vec::new();
            encode(&event, &mut out);
            prop_assert_eq!(decode(&out).unwrap().0.to_event(), event);
        }

        #[test]
        fn event_record_decoder_never_panics_on_random_bytes(noise in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&noise);
        }
    }

    #[test]
    fn event_record_keeps_its_format() {
        let full = Event { id_is_ours: true, dataschema: Some("urn:schema".to_owned()), ..sample("1") };
        let bare = Event {
            id_is_ours: false,
            time_is_ours: true,
            subject: None,
            datacontenttype: None,
            dataschema: None,
            extensions: Vec::new(),
            ..full.clone()
        };
        let mut records = [&full, &bare, &bare].map(|event| {
            let mut record = Vec::new();
            encode(event, &mut record);
            record
        });
        settle_time(&mut records[2]);
        Sample::named("event-record.hex").check_records(&records);
        assert_eq!(decode(&records[0]).unwrap().0.to_event(), full);
        let origins = records.map(|record| peek_time(&record).unwrap().1);
        assert_eq!(origins, [TimeOrigin::Sender, TimeOrigin::Gateway, TimeOrigin::Settled]);
    }
}
