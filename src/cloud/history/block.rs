//! Packs consecutive buckets of a series into one value of the database. [pure]
//!
//! ```text
//! bucket = offset · count × 2 + has_state · [min · [max · sum]] · [state's time · length · text]
//! figure = zigzag(digits) × 8 + decimals  |  7 · 8 bytes of a double
//! ```
//! Numbers are LEB128. Devices send short decimals, so most figures take two or three bytes.

use std::collections::BTreeMap;

use prost::encoding::{decode_varint, encode_varint};

use super::batch::Bucket;
use tidegate_common::sys::fields::FieldReader;

/// Number of steps that a block spans.
pub const SLOTS: i64 = 32;

const SCALES: [f64; 7] = [1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6];
const RAW: u64 = 7;
const DIGITS_MAX: f64 = 1e15;
/// The relative error that adding doubles causes. A sum within it of a short decimal is that decimal.
const SUM_ERROR: f64 = 1e-14;

/// Encodes the buckets of one block, whose keys are slots.
pub fn encode(buckets: &BTreeMap<i64, Bucket>) -> Vec<u8> {
    let mut out = Vec::new();
    for (slot, bucket) in buckets {
        encode_varint(slot.rem_euclid(SLOTS).cast_unsigned(), &mut out);
        encode_varint(bucket.count.cast_unsigned() << 1 | u64::from(bucket.state.is_some()), &mut out);
        let figures = [(bucket.min, 0.0), (bucket.max, 0.0), (bucket.sum, SUM_ERROR)];
        figures[..figures_of(bucket.count)].iter().for_each(|(figure, error)| write_figure(*figure, *error, &mut out));
        if let Some((at_ms, text)) = &bucket.state {
            [at_ms.cast_unsigned(), text.len() as u64].into_iter().for_each(|number| encode_varint(number, &mut out));
            out.extend_from_slice(text.as_bytes());
        }
    }
    out
}

/// Returns the slots and buckets of the block `number`, up to any damage.
pub fn decode(number: i64, bytes: &[u8]) -> impl Iterator<Item = (i64, Bucket)> {
    let mut fields = FieldReader(bytes);
    std::iter::from_fn(move || {
        let (offset, head) = (decode_varint(&mut fields.0).ok()?, decode_varint(&mut fields.0).ok()?);
        let (count, mut figures) = ((head >> 1).cast_signed(), [0.0; 3]);
        for figure in &mut figures[..figures_of(count)] {
            *figure = read_figure(&mut fields)?;
        }
        let [min, max, sum] = if count == 1 { [figures[0]; 3] } else { figures };
        let mut read_state = || {
            let (at_ms, length) = (decode_varint(&mut fields.0).ok()?, decode_varint(&mut fields.0).ok()?);
            Some((at_ms.cast_signed(), std::str::from_utf8(fields.take(length.try_into().ok()?)?).ok()?.into()))
        };
        let state = if head & 1 == 1 { Some(read_state()?) } else { None };
        Some((number * SLOTS + offset.cast_signed().rem_euclid(SLOTS), Bucket { count, sum, min, max, state }))
    })
}

fn figures_of(count: i64) -> usize {
    match count {
        0 => 0,
        1 => 1,
        _ => 3,
    }
}

fn write_figure(figure: f64, error: f64, out: &mut Vec<u8>) {
    for (decimals, scale) in (0..).zip(SCALES) {
        let digits = (figure * scale).round();
        if digits.abs() < DIGITS_MAX && (digits / scale - figure).abs() <= error * figure.abs() {
            let digits = digits as i64;
            return encode_varint((digits << 1 ^ digits >> 63).cast_unsigned() << 3 | decimals, out);
        }
    }
    encode_varint(RAW, out);
    out.extend_from_slice(&figure.to_le_bytes());
}

fn read_figure(fields: &mut FieldReader<'_>) -> Option<f64> {
    let code = decode_varint(&mut fields.0).ok()?;
    let Some(scale) = SCALES.get((code & RAW) as usize) else { return fields.array().map(f64::from_le_bytes) };
    let zigzag = (code >> 3).cast_signed();
    Some((zigzag >> 1 ^ -(zigzag & 1)) as f64 / scale)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bucket_keeps_its_extremes_exactly(
            min in prop_oneof![prop::num::f64::NORMAL, (-99_999..99_999).prop_map(|n| f64::from(n) / 100.0)],
            state in prop::option::of((0..i64::MAX, ".*")),
        ) {
            let state = state.map(|(at_ms, text)| (at_ms, text.into()));
            let single = Bucket { count: 1, sum: min, min, max: min, state: None };
            let buckets = BTreeMap::from([(64, single), (95, Bucket { count: 9, sum: 0.5, min, max: -min, state })]);
            prop_assert_eq!(decode(2, &encode(&buckets)).collect::<BTreeMap<_, _>>(), buckets);
        }
    }

    #[test]
    fn sum_of_short_decimals_is_short() {
        let bytes =
            encode(&BTreeMap::from([(0, Bucket { count: 2, sum: 0.1 + 0.2, min: 0.1, max: 0.2, state: None })]));
        assert_eq!((bytes.len(), decode(0, &bytes).next().unwrap().1.sum), (5, 0.3));
    }
}
