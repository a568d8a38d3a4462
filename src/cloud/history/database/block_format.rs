//! Packs consecutive buckets of a series into a *block*, which is one value in the database. [pure]
//!
//! A *bucket* summarizes one step of time, and its *slot* is the number of that step.
//!
//! A block is a sequence of buckets, each with these fields. Every integer is a varint (LEB128).
//!
//! | field | present |
//! |---|---|
//! | the bucket's position in the block | always |
//! | count × 2, plus 1 if there is a state | always |
//! | minimum | if the count is at least 1 |
//! | maximum and sum | if the count is at least 2 |
//! | the state's time, length and text | if there is a state |
//!
//! Devices send short decimals, so 21.5 is written as the digits 215 with one decimal place, in a single integer:
//! `zigzag(digits) × 8 + places`. That usually takes two or three bytes. Any other number is written as the integer
//! [`RAW_DOUBLE`] and the eight bytes of the double.

use std::collections::BTreeMap;

use prost::encoding::{decode_varint, encode_varint};

use crate::history::bucket::{Bucket, TimedState};
use tidegate_common::sys::fields::FieldReader;

pub const SLOTS_PER_BLOCK: i64 = 32;

/// The factor that turns a number with 0 to 6 decimal places into an integer.
const SCALES: [f64; 7] = [1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6];
/// The lowest bits of a number's code hold its decimal places.
const PLACES_BITS: u32 = 3;
const PLACES_MASK: u64 = (1 << PLACES_BITS) - 1;
/// Stands in for the decimal places of a number that is not a short decimal.
const RAW_DOUBLE: u64 = 7;
/// A double holds every integer below this exactly.
const DIGITS_MAX: f64 = 1e15;

/// The relative errors with which a number may be written.
const EXACT: f64 = 0.0;
/// Adding doubles rounds. A sum such as 0.1 + 0.2 is therefore written as the short decimal next to it.
const SUM_TOLERANCE: f64 = 1e-14;

/// Returns the number of the block that holds `slot`.
pub fn block_of(slot: i64) -> i64 {
    slot.div_euclid(SLOTS_PER_BLOCK)
}

/// Encodes the buckets of one block. The keys are their slots.
pub fn encode(buckets: &BTreeMap<i64, Bucket>) -> Vec<u8> {
    let mut out = Vec::new();
    for (slot, bucket) in buckets {
        encode_varint(slot.rem_euclid(SLOTS_PER_BLOCK).cast_unsigned(), &mut out);
        write_bucket(bucket, &mut out);
    }
    out
}

/// Returns the buckets of a block by their slots. Of a damaged block, it returns those before the damage.
pub fn decode(block_number: i64, bytes: &[u8]) -> BTreeMap<i64, Bucket> {
    let first_slot = block_number * SLOTS_PER_BLOCK;
    let mut reader = FieldReader(bytes);
    let mut buckets = BTreeMap::new();
    while let Some(position) = read_varint(&mut reader) {
        let Some(bucket) = read_bucket(&mut reader) else { break };
        buckets.insert(first_slot + position.cast_signed().rem_euclid(SLOTS_PER_BLOCK), bucket);
    }
    buckets
}

fn write_bucket(bucket: &Bucket, out: &mut Vec<u8>) {
    let has_state = bucket.state.is_some();
    encode_varint((bucket.count.cast_unsigned() << 1) | u64::from(has_state), out);
    if bucket.count >= 1 {
        write_number(bucket.min, EXACT, out);
    }
    if bucket.count >= 2 {
        write_number(bucket.max, EXACT, out);
        write_number(bucket.sum, SUM_TOLERANCE, out);
    }
    if let Some(state) = &bucket.state {
        encode_varint(state.at_ms.cast_unsigned(), out);
        encode_varint(state.text.len() as u64, out);
        out.extend_from_slice(state.text.as_bytes());
    }
}

fn read_bucket(reader: &mut FieldReader<'_>) -> Option<Bucket> {
    let header = read_varint(reader)?;
    let count = (header >> 1).cast_signed();
    let has_state = header & 1 == 1;
    let mut bucket = match count {
        0 => Bucket::default(),
        1 => Bucket::of_number(read_number(reader)?),
        _ => {
            let min = read_number(reader)?;
            let max = read_number(reader)?;
            let sum = read_number(reader)?;
            Bucket { count, sum, min, max, state: None }
        }
    };
    if has_state {
        bucket.state = Some(read_state(reader)?);
    }
    Some(bucket)
}

fn read_state(reader: &mut FieldReader<'_>) -> Option<TimedState> {
    let at_ms = read_varint(reader)?.cast_signed();
    let length = usize::try_from(read_varint(reader)?).ok()?;
    let text = std::str::from_utf8(reader.take(length)?).ok()?;
    Some(TimedState { at_ms, text: text.into() })
}

/// Writes `number` with the fewest decimal places that keep its relative error within `tolerance`.
fn write_number(number: f64, tolerance: f64, out: &mut Vec<u8>) {
    for (places, scale) in SCALES.into_iter().enumerate() {
        let digits = (number * scale).round();
        let error = (digits / scale - number).abs();
        if digits.abs() < DIGITS_MAX && error <= tolerance * number.abs() {
            encode_varint((zigzag(digits as i64) << PLACES_BITS) | places as u64, out);
            return;
        }
    }
    encode_varint(RAW_DOUBLE, out);
    out.extend_from_slice(&number.to_le_bytes());
}

fn read_number(reader: &mut FieldReader<'_>) -> Option<f64> {
    let code = read_varint(reader)?;
    let places = code & PLACES_MASK;
    if places == RAW_DOUBLE {
        return reader.array().map(f64::from_le_bytes);
    }
    let digits = unzigzag(code >> PLACES_BITS);
    Some(digits as f64 / SCALES[places as usize])
}

fn read_varint(reader: &mut FieldReader<'_>) -> Option<u64> {
    decode_varint(&mut reader.0).ok()
}

/// Maps 0, -1, 1, -2, … to 0, 1, 2, 3, …, so that a small negative number is a short varint.
fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn unzigzag(code: u64) -> i64 {
    (code >> 1).cast_signed() ^ -(code & 1).cast_signed()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn double_or_short_decimal() -> impl Strategy<Value = f64> {
        let short_decimal = (-99_999..99_999).prop_map(|hundredths| f64::from(hundredths) / 100.0);
        prop_oneof![prop::num::f64::NORMAL, short_decimal]
    }

    proptest! {
        #[test]
        fn any_bucket_keeps_its_extremes_exactly(
            min in double_or_short_decimal(),
            state in prop::option::of((0..i64::MAX, ".*")),
        ) {
            let state = state.map(|(at_ms, text)| TimedState { at_ms, text: text.into() });
            let several = Bucket { count: 9, sum: 0.5, min, max: -min, state };
            let buckets = BTreeMap::from([(64, Bucket::of_number(min)), (95, several)]);
            prop_assert_eq!(decode(2, &encode(&buckets)), buckets);
        }
    }

    #[test]
    fn sum_of_short_decimals_is_short() {
        let bucket = Bucket { count: 2, sum: 0.1 + 0.2, min: 0.1, max: 0.2, state: None };
        let bytes = encode(&BTreeMap::from([(0, bucket)]));
        assert_eq!(bytes.len(), 5);
        assert_eq!(decode(0, &bytes)[&0].sum, 0.3);
    }
}
