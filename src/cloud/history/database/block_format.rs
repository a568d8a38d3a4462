//! Packs consecutive buckets of a series into a *block*, which is one value in the database. `[pure]`
//!
//! A *bucket* summarizes one step of time, and its *slot* is the number of that step.
//!
//! A block is a sequence of buckets. Each has its position in the block, its length, and then these fields. The length
//! lets a change copy the other buckets without decoding them. Every integer is a varint (LEB128).
//!
//! | field | present |
//! |---|---|
//! | flags, samples, and the first time since the slot's start | always |
//! | the last time since the first | with several samples |
//! | the samples that are not numbers × 3 + the kind of falls, and the first number | with numbers |
//! | the times before the first number and after the last one | with numbers, and other samples |
//! | the time in which no number held, and the integral | with numbers, and several samples |
//! | minimum, maximum and last number | with several numbers |
//! | the length of the one fall, or else the sum before resets | with falls |
//! | the time, length + 1 and text of each change of state | until the end |
//!
//! Devices send short decimals, so 21.5 is written as the digits 215 with one decimal place, in a single integer:
//! `zigzag(digits) × 8 + places`. That usually takes two or three bytes. Any other number is written as the integer
//! [`RAW_DOUBLE`] and the eight bytes of the double.

use std::ops::Range;

use prost::encoding::{decode_varint, encode_varint};

use crate::level::Level;
use tidegate_common::sys::fields::FieldReader;
use tidegate_readings::steps::{Falls, Numbers, StateChange, Summary};

const USUAL_BUCKET_BYTES: usize = 40;

const HAS_NUMBERS: u64 = 1;
const IS_HOLDING: u64 = 2;
const HAS_UNCERTAIN_TIME: u64 = 4;
const IS_APPROXIMATE: u64 = 8;
const HAS_OUTDATED_MARKERS: u64 = 16;
/// The bits above the flags hold the length of a gateway's windows, in seconds.
const FLAG_BITS: u32 = 5;

const NO_FALL: i64 = 0;
const ONE_FALL: i64 = 1;
const OTHER_FALLS: i64 = 2;
const FALL_KINDS: i64 = 3;

/// The factor that turns a number with 0 to 6 decimal places into an integer.
const SCALES: [f64; 7] = [1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6];
/// The lowest bits of a number's code hold its decimal places.
const PLACES_BITS: u32 = 3;
const PLACES_MASK: u64 = (1 << PLACES_BITS) - 1;
/// Stands in for the decimal places of a number that is not a short decimal.
const RAW_DOUBLE: u64 = 7;
/// A double holds every integer below this exactly.
const DIGITS_MAX: u64 = 1_000_000_000_000_000;

/// The relative errors with which a number may be written.
const EXACT: f64 = 0.0;
/// Adding doubles rounds. A sum such as 0.1 + 0.2 is therefore written as the short decimal next to it.
const SUM_TOLERANCE: f64 = 1e-14;

/// An encoded block. If it is damaged, only the buckets before the damage count.
pub struct Block<'b> {
    pub level: Level,
    pub number: i64,
    pub bytes: &'b [u8],
}

impl Block<'_> {
    /// Returns the buckets in `slots`.
    pub fn decode(&self, slots: &Range<i64>) -> impl Iterator<Item = (i64, Summary)> {
        let wanted = self.encoded_buckets().filter(|(slot, _)| slots.contains(slot));
        wanted.filter_map(|(slot, bytes)| Some((slot, read_bucket(bytes, slot * self.level.step_ms)?)))
    }

    /// Returns the block with new `buckets`, which are in order. If a slot has an old bucket, `combine` gets the slot, that
    /// bucket and the new one.
    pub fn update(
        &self,
        buckets: &[(i64, Summary)],
        combine: &mut impl FnMut(i64, Summary, &Summary) -> Summary,
    ) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.bytes.len() + buckets.len() * USUAL_BUCKET_BYTES);
        let mut encoded = Vec::with_capacity(USUAL_BUCKET_BYTES);
        let mut old_buckets = self.encoded_buckets().peekable();
        for (slot, bucket) in buckets {
            while let Some((old_slot, bytes)) = old_buckets.next_if(|(old_slot, _)| old_slot < slot) {
                self.append(old_slot, bytes, &mut out);
            }
            let start_ms = slot * self.level.step_ms;
            let old = old_buckets.next_if(|(old_slot, _)| old_slot == slot);
            encoded.clear();
            match old.and_then(|(_, bytes)| read_bucket(bytes, start_ms)) {
                Some(old) => write_bucket(&combine(*slot, old, bucket), start_ms, &mut encoded),
                None => write_bucket(bucket, start_ms, &mut encoded),
            }
            self.append(*slot, &encoded, &mut out);
        }
        for (slot, bytes) in old_buckets {
            self.append(slot, bytes, &mut out);
        }
        out
    }

    /// Returns the slot and the fields of each bucket.
    fn encoded_buckets(&self) -> impl Iterator<Item = (i64, &[u8])> {
        let mut reader = FieldReader(self.bytes);
        let next = move || {
            let position = read_integer(&mut reader)?.rem_euclid(self.level.slots_per_block);
            let length = usize::try_from(read_integer(&mut reader)?).ok()?;
            Some((self.first_slot() + position, reader.take(length)?))
        };
        std::iter::from_fn(next).fuse()
    }

    fn first_slot(&self) -> i64 {
        self.number * self.level.slots_per_block
    }

    fn append(&self, slot: i64, fields: &[u8], out: &mut Vec<u8>) {
        write_integer(slot - self.first_slot(), out);
        encode_varint(fields.len() as u64, out);
        out.extend_from_slice(fields);
    }
}

/// `start_ms` is the start of the bucket's slot.
fn write_bucket(bucket: &Summary, start_ms: i64, out: &mut Vec<u8>) {
    let flags = (HAS_NUMBERS * u64::from(bucket.numbers.is_some()))
        | (IS_HOLDING * u64::from(bucket.held_number().is_some()))
        | (HAS_UNCERTAIN_TIME * u64::from(bucket.has_uncertain_time))
        | (IS_APPROXIMATE * u64::from(bucket.is_approximate))
        | (HAS_OUTDATED_MARKERS * u64::from(bucket.has_outdated_markers));
    let window_s = (bucket.window_ms / 1000).cast_unsigned();
    encode_varint((window_s << FLAG_BITS) | flags, out);
    write_integer(bucket.samples, out);
    write_integer(bucket.first_ms - start_ms, out);
    let span_ms = bucket.last_ms - bucket.first_ms;
    if bucket.samples > 1 {
        write_integer(span_ms, out);
    }
    if let Some(numbers) = &bucket.numbers {
        write_numbers(numbers, bucket.samples, span_ms, out);
    }
    for change in &bucket.changes {
        write_integer(change.at_ms - start_ms, out);
        encode_varint(change.state.as_ref().map_or(0, |text| text.len() as u64 + 1), out);
        out.extend_from_slice(change.state.as_deref().unwrap_or_default().as_bytes());
    }
}

fn write_numbers(numbers: &Numbers, samples: i64, span_ms: i64, out: &mut Vec<u8>) {
    let fall_kind = match numbers.falls {
        Falls::None => NO_FALL,
        Falls::One { .. } => ONE_FALL,
        Falls::Other { .. } => OTHER_FALLS,
    };
    write_integer((samples - numbers.count) * FALL_KINDS + fall_kind, out);
    write_number(numbers.first, EXACT, out);
    if samples > numbers.count {
        for margin_ms in numbers.margins_ms {
            write_integer(margin_ms.into(), out);
        }
    }
    if samples > 1 {
        write_integer(span_ms - numbers.held_ms, out);
        write_number(numbers.integral, SUM_TOLERANCE, out);
    }
    if numbers.count > 1 {
        write_number(numbers.min, EXACT, out);
        write_number(numbers.max, EXACT, out);
        write_number(numbers.last, EXACT, out);
    }
    match numbers.falls {
        Falls::None => {}
        Falls::One { length_ms } => write_integer(length_ms, out),
        Falls::Other { before_resets } => write_number(before_resets, SUM_TOLERANCE, out),
    }
}

fn read_bucket(fields: &[u8], start_ms: i64) -> Option<Summary> {
    let reader = &mut FieldReader(fields);
    let flags = read_varint(reader)?;
    let samples = read_integer(reader)?;
    let first_ms = start_ms.checked_add(read_integer(reader)?)?;
    let span_ms = if samples > 1 { read_integer(reader)? } else { 0 };
    let mut numbers = None;
    if flags & HAS_NUMBERS != 0 {
        numbers = Some(Numbers { is_holding: flags & IS_HOLDING != 0, ..read_numbers(reader, samples, span_ms)? });
    }
    let mut changes = Vec::new();
    while !reader.0.is_empty() {
        changes.push(read_change(reader, start_ms)?);
    }
    Some(Summary {
        first_ms,
        last_ms: first_ms.checked_add(span_ms)?,
        samples,
        numbers,
        changes,
        has_uncertain_time: flags & HAS_UNCERTAIN_TIME != 0,
        is_approximate: flags & IS_APPROXIMATE != 0,
        window_ms: i64::from(u16::try_from(flags >> FLAG_BITS).ok()?) * 1000,
        has_outdated_markers: flags & HAS_OUTDATED_MARKERS != 0,
    })
}

fn read_numbers(reader: &mut FieldReader<'_>, samples: i64, span_ms: i64) -> Option<Numbers> {
    let code = read_integer(reader)?;
    let count = samples - code / FALL_KINDS;
    let mut numbers = Numbers { count, ..Numbers::of(read_number(reader)?) };
    if samples > count {
        for margin_ms in &mut numbers.margins_ms {
            *margin_ms = u32::try_from(read_varint(reader)?).ok()?;
        }
    }
    if samples > 1 {
        numbers.held_ms = span_ms - read_integer(reader)?;
        numbers.integral = read_number(reader)?;
    }
    if count > 1 {
        numbers.min = read_number(reader)?;
        numbers.max = read_number(reader)?;
        numbers.last = read_number(reader)?;
    }
    numbers.falls = match code % FALL_KINDS {
        NO_FALL => Falls::None,
        ONE_FALL => Falls::One { length_ms: read_integer(reader)? },
        _ => Falls::Other { before_resets: read_number(reader)? },
    };
    Some(numbers)
}

fn read_change(reader: &mut FieldReader<'_>, start_ms: i64) -> Option<StateChange> {
    let at_ms = start_ms.checked_add(read_integer(reader)?)?;
    let Some(length) = read_varint(reader)?.checked_sub(1) else { return Some(StateChange { at_ms, state: None }) };
    let text = std::str::from_utf8(reader.take(usize::try_from(length).ok()?)?).ok()?;
    Some(StateChange { at_ms, state: Some(text.into()) })
}

/// `integer` must not be negative.
fn write_integer(integer: i64, out: &mut Vec<u8>) {
    encode_varint(integer.cast_unsigned(), out);
}

fn read_integer(reader: &mut FieldReader<'_>) -> Option<i64> {
    i64::try_from(read_varint(reader)?).ok()
}

/// Writes `number` with the fewest decimal places that keep its relative error within `tolerance`.
fn write_number(number: f64, tolerance: f64, out: &mut Vec<u8>) {
    for (places, scale) in SCALES.into_iter().enumerate() {
        // `f64::round` would be a slow call on x86-64.
        let digits = (number * scale + 0.5_f64.copysign(number)) as i64;
        let error = (digits as f64 / scale - number).abs();
        if digits.unsigned_abs() < DIGITS_MAX && error <= tolerance * number.abs() {
            encode_varint((zigzag(digits) << PLACES_BITS) | places as u64, out);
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
    use crate::level::Buckets;
    use tidegate_common::formats;
    use tidegate_readings::steps::{Sample, summarize};

    fn double_or_short_decimal() -> impl Strategy<Value = f64> {
        let short_decimal = (-99_999..99_999).prop_map(|hundredths| f64::from(hundredths) / 100.0);
        prop_oneof![prop::num::f64::NORMAL, short_decimal]
    }

    fn encode(bytes: &[u8], buckets: &Buckets) -> Vec<u8> {
        Block { level: Level { slots_per_block: 32, ..Level::MINUTES }, number: 2, bytes }
            .update(buckets, &mut |_, _, bucket| bucket.clone())
    }

    fn decode(bytes: &[u8]) -> Buckets {
        Block { level: Level { slots_per_block: 32, ..Level::MINUTES }, number: 2, bytes }
            .decode(&(0..i64::MAX))
            .collect()
    }

    /// Returns the bucket of `slot`, in which each value holds for a millisecond.
    fn bucket(slot: i64, values: impl IntoIterator<Item = (Option<f64>, Option<String>)>) -> (i64, Summary) {
        let sample = |(at_ms, (number, state)): (i64, (Option<f64>, Option<String>))| Sample {
            at_ms,
            number,
            state: state.map(Into::into),
            has_uncertain_time: number.is_none(),
        };
        let samples: Vec<Sample> = (slot * Level::MINUTES.step_ms + 5..).zip(values).map(sample).collect();
        summarize(&samples, |_| slot).remove(0)
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn any_bucket_keeps_all_but_its_sums_exactly(
            values in prop::collection::vec((prop::option::of(double_or_short_decimal()), prop::option::of(".*")), 1..5),
        ) {
            let mut several = bucket(70, values);
            if let Some(numbers) = &mut several.1.numbers {
                numbers.integral = if numbers.held_ms > 0 { 0.5 } else { 0.0 };
                if let Falls::Other { before_resets } = &mut numbers.falls {
                    *before_resets = 7.0;
                }
            }
            let [before, after] = [64, 95].map(|slot| bucket(slot, [(Some(1.5), None)]));
            let block = encode(&[], &vec![before.clone(), after.clone()]);
            prop_assert_eq!(decode(&encode(&block, &vec![several.clone()])), [before, several, after]);
        }
    }

    #[test]
    fn sum_of_short_decimals_is_short() {
        let bytes = encode(&[], &vec![bucket(64, [0.1, 0.2, 0.2].map(|number| (Some(number), None)))]);
        assert_eq!(bytes.len(), 13);
        assert_eq!(decode(&bytes)[0].1.numbers.unwrap().integral, 0.3);
    }

    #[test]
    fn block_matches_its_sample() {
        let start_ms = 70 * Level::MINUTES.step_ms;
        let numbers = Numbers {
            count: 3,
            min: -1.5,
            max: std::f64::consts::PI,
            first: 2.0,
            last: 0.25,
            is_holding: true,
            held_ms: 900,
            integral: 12.5,
            margins_ms: [3, 4],
            falls: Falls::Other { before_resets: 7.0 },
        };
        let change =
            |after_ms, state: Option<&str>| StateChange { at_ms: start_ms + after_ms, state: state.map(Into::into) };
        let full = Summary {
            first_ms: start_ms + 5,
            last_ms: start_ms + 2000,
            samples: 5,
            numbers: Some(numbers),
            changes: vec![change(5, Some("open")), change(1000, None)],
            has_uncertain_time: true,
            is_approximate: true,
            window_ms: 300_000,
            has_outdated_markers: true,
        };
        // Each of the others has one flag, so that no two flags can be swapped.
        let single = |slot| bucket(slot, [(Some(21.5), None)]).1;
        let buckets = vec![
            (70, full),
            (71, Summary { has_uncertain_time: true, ..single(71) }),
            (72, Summary { is_approximate: true, ..single(72) }),
            (73, Summary { has_outdated_markers: true, ..single(73) }),
            bucket(74, [(Some(2.0), None), (Some(1.0), None)]),
        ];
        let sample = formats::Sample::named("history-block.bin").check_bytes(encode(&[], &buckets));
        assert_eq!(decode(&sample), buckets);
    }
}
