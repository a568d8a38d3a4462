//! Encodes the state store's journal records. Replaying them in order restores the store. `[pure]`
//!
//! ```text
//! record  version u8 · kind u8 · fields
//! changes kind 1 · each: app, store, name (length u16 · UTF-8) ·
//!         revision u64, 0: removed; else expires u64, 0: never · length u32 · bytes
//! number  kind 2 · revision u64
//! time    kind 3 · timeline u64 · wall clock i64
//! ```
//! All numbers are little-endian. The journal's frames provide the checksum. A transaction is a single record, which
//! makes it atomic.

use bytes::Bytes;

use super::core::{Key, Value};
use crate::journal::timeline::{SAMPLE_LEN, TimeSample};
use tidegate_common::sys::fields::{FieldReader, FieldWriter};

/// The record format version. Decoding rejects all other versions.
pub const VERSION: u8 = 1;

const CHANGES: u8 = 1;
const REVISION: u8 = 2;
const TIME: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateRecord {
    /// Changes to several keys that are applied atomically.
    Changes(Vec<Change>),
    /// The highest revision assigned so far.
    Revision(u64),
    /// A periodic reading of the store's monotonic clock and the wall clock, so that TTLs keep running across restarts.
    Time(TimeSample),
}

/// A new value for one key, or its deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: Key,
    /// The new value, or `None` if the key is deleted.
    pub set: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record was written by an incompatible version of Tidegate.
    #[error("the state record has version {0}, but this Tidegate reads only version {VERSION}")]
    Version(u8),
    #[error("the state record is malformed")]
    Malformed,
}

impl StateRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = FieldWriter(vec![VERSION]);
        match self {
            Self::Changes(changes) => {
                out.u8(CHANGES);
                changes.iter().for_each(|change| put(&mut out, change));
            }
            Self::Revision(given) => {
                out.u8(REVISION);
                out.u64(*given);
            }
            Self::Time(sample) => {
                out.u8(TIME);
                out.0.extend_from_slice(&sample.encode());
            }
        }
        out.0
    }

    /// Decodes a record. Values are copied, so that one value does not keep the whole buffer alive.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut from = FieldReader(bytes);
        if let Some(version) = from.u8().filter(|version| *version != VERSION) {
            return Err(RecordError::Version(version));
        }
        read(&mut from).filter(|_| from.0.is_empty()).ok_or(RecordError::Malformed)
    }
}

/// Returns the encoded size of a record of `changes`, each given as a key and its value's length (`None` for a
/// deletion).
pub fn changes_len<'k>(changes: impl Iterator<Item = (&'k Key, Option<usize>)>) -> usize {
    let names = |key: &Key| [&key.app, &key.store, &key.name].iter().map(|text| 2 + text.len()).sum::<usize>();
    let change = |(key, value): (&Key, Option<usize>)| names(key) + 8 + value.map_or(0, |bytes| 12 + bytes);
    2 + changes.map(change).sum::<usize>()
}

/// Encodes one change. The length fields cannot overflow: names are far below 64 KiB (`state::NAME_BYTES_MAX`), and
/// a value is at most 16 MiB.
fn put(out: &mut FieldWriter, Change { key, set }: &Change) {
    [&key.app, &key.store, &key.name].into_iter().for_each(|text| out.text(text));
    let Some(Value { revision, expires, bytes }) = set else { return out.u64(0) };
    out.u64(*revision);
    out.u64(expires.unwrap_or(0));
    out.bytes(bytes);
}

fn read(from: &mut FieldReader<'_>) -> Option<StateRecord> {
    match from.u8()? {
        CHANGES => {
            let mut changes = Vec::new();
            while !from.0.is_empty() {
                changes.push(change(from)?);
            }
            Some(StateRecord::Changes(changes))
        }
        REVISION => from.u64().map(StateRecord::Revision),
        TIME => TimeSample::decode(from.take(SAMPLE_LEN)?).map(StateRecord::Time),
        _ => None,
    }
}

fn change(from: &mut FieldReader<'_>) -> Option<Change> {
    let key = Key { app: from.text()?.into(), store: from.text()?.into(), name: from.text()?.into() };
    let revision = from.u64()?;
    if revision == 0 {
        return Some(Change { key, set: None });
    }
    let expires = Some(from.u64()?).filter(|at| *at > 0);
    let bytes = Bytes::copy_from_slice(from.bytes()?);
    Some(Change { key, set: Some(Value { revision, expires, bytes }) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidegate_common::formats::Sample;

    fn every() -> Vec<StateRecord> {
        let key = |name: &str| Key { app: "press-7".into(), store: "s".into(), name: name.into() };
        let set = |expires| Some(Value { revision: 7, expires, bytes: Bytes::from_static(b"{}") });
        vec![
            StateRecord::Changes(vec![
                Change { key: key("a"), set: set(None) },
                Change { key: key("ä"), set: set(Some(9)) },
                Change { key: key("b"), set: None },
            ]),
            StateRecord::Revision(7),
            StateRecord::Time(TimeSample { line_ms: 9, wall_ms: -1 }),
        ]
    }

    /// These records were written by version 1, and every later version must read them.
    #[test]
    fn key_value_store_records_keep_their_version_1_byte_format() {
        Sample::named("state-records.hex").check_records(every().iter().map(StateRecord::encode));
        for record in every() {
            let bytes = record.encode();
            assert_eq!(StateRecord::decode(&bytes), Ok(record.clone()));
            if let StateRecord::Changes(changes) = &record {
                let len = |change: &Change| change.set.as_ref().map(|set| set.bytes.len());
                assert_eq!(changes_len(changes.iter().map(|change| (&change.key, len(change)))), bytes.len());
            }
        }
        assert_eq!(StateRecord::decode(&[2, CHANGES]), Err(RecordError::Version(2)));
        assert_eq!(StateRecord::decode(&[VERSION, 99]), Err(RecordError::Malformed), "an unknown kind is skipped");
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn state_record_decoder_never_panics_on_random_bytes(
            noise in proptest::collection::vec(any::<u8>(), 0..80),
            kind in 0..5_u8
        ) {
            let _ = StateRecord::decode(&noise);
            let _ = StateRecord::decode(&[&[VERSION, kind], &noise[..]].concat());
        }
    }
}
