//! Groups a device's values into reads, and turns the registers into values. `[pure]`
//!
//! A *span* is a range of addresses in one table. A *scale factor* is a register with the power of ten by which a value
//! is multiplied. A value's *raw* form is its bits in the right order, before they are read as a number.

use serde_json::{Number, Value as Json};

use tidegate_config::modbus::{Byte, ByteOrder, DataType, Modbus, Span, Value};

/// The range of a scale factor, and its code for "no value" (SunSpec Device Information Model 1.1, `sunssf`).
const EXPONENT_MAX: u16 = 10;
const NO_EXPONENT: i16 = i16::MIN;
/// The number of decimal digits that a double always keeps.
const SIGNIFICANT_DIGITS: f64 = 15.0;
/// The highest power of ten that a double holds exactly.
const EXACT_POWER_MAX: f64 = 22.0;

/// The values that one request reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub span: Span,
    /// Indexes into `modbus.values`, in the order of their spans.
    pub values: Vec<usize>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Decoded {
    /// Null if the device has no value, or if the value is no number.
    pub json: Json,
    pub flaw: Option<Flaw>,
}

/// A replacement that [`decode`] had to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("NaN or infinity became null")]
    NotFinite,
    #[error("bytes that are not UTF-8 became U+FFFD")]
    NotUtf8,
    #[error("a BCD digit above 9 became null; check type, or list the content in no_value")]
    NotBcd,
    #[error("the scale factor is {0}, and the range is -10 to 10; check scale_register")]
    Exponent(i16),
}

/// Returns the fewest reads for the `values` with these indexes.
///
/// No value is split or parted from its scale factor, because either could change between two reads.
pub fn plan(device: &Modbus, values: impl Iterator<Item = usize>) -> Vec<Block> {
    let mut spans: Vec<_> = values.map(|index| (device.values[index].span(), index)).collect();
    spans.sort_unstable_by_key(|(span, index)| (span.table, span.address, *index));
    let mut blocks: Vec<Block> = Vec::new();
    for (span, index) in spans {
        if let Some(last) = blocks.last_mut()
            && let Some(joined) = join_spans(device, last.span, span)
        {
            last.span = joined;
            last.values.push(index);
        } else {
            blocks.push(Block { span, values: vec![index] });
        }
    }
    blocks
}

/// Returns the span that covers both, if `device` allows it in one read. `next` must not start before `first`.
fn join_spans(device: &Modbus, first: Span, next: Span) -> Option<Span> {
    if first.table != next.table || u32::from(next.address) > first.end() + u32::from(device.max_gap) {
        return None;
    }
    let count = next.end().max(first.end()) - u32::from(first.address);
    if count > u32::from(next.count_max(device.max_registers)) {
        return None;
    }
    Some(Span { count: count as u16, ..first })
}

/// Converts `value`. The `registers` start at the address `first`, and cover its span.
///
/// A coil is a register with 0 or 1.
pub fn decode(value: &Value, first: u16, registers: &[u16]) -> Decoded {
    // The letters are the bytes as they arrive, and A is the most significant.
    let order = value.order.unwrap_or_default();
    let swaps_bytes = matches!(order, ByteOrder::Badc | ByteOrder::Dcba);
    let word_at = |address: u16| {
        let word = registers[usize::from(address - first)];
        if swaps_bytes { word.swap_bytes() } else { word }
    };
    let words = (0..value.width()).map(|index| word_at(value.address + index));
    if value.data_type() == DataType::String {
        return text(words);
    }
    let join = |bits: u64, word: u16| (bits << 16) | u64::from(word);
    let is_reversed = matches!(order, ByteOrder::Cdab | ByteOrder::Dcba);
    let whole = if is_reversed { words.rfold(0, join) } else { words.fold(0, join) };
    if value.data_type() == DataType::Bool {
        let is_set = match value.bit {
            Some(bit) => (whole >> bit) & 1 == 1,
            None => whole != 0,
        };
        return Decoded { json: is_set.into(), flaw: None };
    }
    let raw = match value.byte {
        Some(Byte::High) => whole >> 8,
        Some(Byte::Low) => whole & 0xff,
        None => whole,
    };
    let exponent = value.scale_register.map_or(0, |address| word_at(address) as i16);
    if exponent == NO_EXPONENT || is_no_value(value, raw) {
        return Decoded { json: Json::Null, flaw: None };
    }
    match number(value, raw, exponent) {
        Ok(json) => Decoded { json, flaw: None },
        Err(flaw) => Decoded { json: Json::Null, flaw: Some(flaw) },
    }
}

fn text(words: impl Iterator<Item = u16>) -> Decoded {
    let bytes: Vec<u8> = words.flat_map(u16::to_be_bytes).take_while(|byte| *byte != 0).collect();
    let flaw = std::str::from_utf8(&bytes).err().map(|_| Flaw::NotUtf8);
    Decoded { json: String::from_utf8_lossy(&bytes).trim_end_matches(' ').into(), flaw }
}

/// Returns whether `raw` is a code for "no value".
fn is_no_value(value: &Value, raw: u64) -> bool {
    if let Some(codes) = &value.no_value {
        return codes.iter().any(|code| is_number(value, raw, *code) || is_bits(value, raw, *code));
    }
    if value.scale_register.is_none() {
        return false;
    }
    // A value with a scale factor has SunSpec's codes: the lowest number of a signed type, and otherwise all ones.
    match value.data_type() {
        DataType::I8 | DataType::I16 | DataType::I32 | DataType::I64 => raw == sign_bit(value),
        _ => raw == all_ones(value),
    }
}

fn all_ones(value: &Value) -> u64 {
    u64::MAX >> (64 - value.bits())
}

fn sign_bit(value: &Value) -> u64 {
    1 << (value.bits() - 1)
}

/// Returns whether `raw` decodes to `code`, before any scaling.
fn is_number(value: &Value, raw: u64, code: i64) -> bool {
    match value.data_type() {
        DataType::F32 => f32::from_bits(raw as u32) == code as f32,
        DataType::F64 => f64::from_bits(raw) == code as f64,
        _ => integer(value, raw) == Ok(code.into()),
    }
}

/// Returns whether `code` has the same bits as `raw`. A negative code is taken in two's complement.
fn is_bits(value: &Value, raw: u64, code: i64) -> bool {
    let is_sign_and_magnitude = matches!(value.data_type(), DataType::Sm16 | DataType::Sm32 | DataType::Sm64);
    // For such a type, -9999 means only that number. Its two's complement is a valid reading, -22769.
    // -1 is the exception, and stands for all ones.
    if is_sign_and_magnitude && code < -1 && code.unsigned_abs() < sign_bit(value) {
        return false;
    }
    (code as u64 & all_ones(value)) == raw
}

fn number(value: &Value, raw: u64, exponent: i16) -> Result<Json, Flaw> {
    let mut number = match float(value, raw) {
        Some(float) => Json::from(float),
        None => times_power_of_ten(integer(value, raw)?, exponent)?,
    };
    let is_scaled = value.scale.is_some() || value.offset.is_some();
    if is_scaled && let Some(unscaled) = number.as_f64() {
        number = rounded_sum(unscaled * value.scale.unwrap_or(1.0), value.offset.unwrap_or(0.0)).into();
    }
    // JSON has turned NaN and infinity into null.
    if number.is_null() { Err(Flaw::NotFinite) } else { Ok(number) }
}

/// Returns `None` unless `value` has a float type.
fn float(value: &Value, raw: u64) -> Option<f64> {
    match value.data_type() {
        // The shortest decimal, so that 21.7 does not become 21.700000762939453.
        DataType::F32 => f32::from_bits(raw as u32).to_string().parse().ok(),
        DataType::F64 => Some(f64::from_bits(raw)),
        _ => None,
    }
}

/// Reads `raw` in two's complement (`I`), as sign and magnitude (`Sm`), as decimal digits (`Bcd`), or as unsigned.
fn integer(value: &Value, raw: u64) -> Result<i128, Flaw> {
    // The weight of the top bit if it is set, and otherwise 0.
    let top_bit = i128::from(raw & sign_bit(value));
    let raw = i128::from(raw);
    let lower_bits = raw - top_bit;
    match value.data_type() {
        // In two's complement, the top bit has a negative weight.
        DataType::I8 | DataType::I16 | DataType::I32 | DataType::I64 => Ok(lower_bits - top_bit),
        DataType::Sm16 | DataType::Sm32 | DataType::Sm64 if top_bit != 0 => Ok(-lower_bits),
        // Each hexadecimal digit is a decimal one, so 0x1234 means 1234.
        DataType::Bcd16 | DataType::Bcd32 | DataType::Bcd64 => format!("{raw:x}").parse().map_err(|_| Flaw::NotBcd),
        _ => Ok(raw),
    }
}

/// Multiplies by ten to the `exponent`. A whole result is a JSON integer, so that 2500 is the same with every exponent.
fn times_power_of_ten(integer: i128, exponent: i16) -> Result<Json, Flaw> {
    if exponent.unsigned_abs() > EXPONENT_MAX {
        return Err(Flaw::Exponent(exponent));
    }
    let power = 10_i128.pow(exponent.unsigned_abs().into());
    let whole = if exponent >= 0 {
        Some(integer * power)
    } else if integer % power == 0 {
        Some(integer / power)
    } else {
        None
    };
    match whole.and_then(Number::from_i128) {
        Some(whole) => Ok(whole.into()),
        // Parsing rounds once, and so gives the nearest float.
        None => Ok(format!("{integer}e{exponent}").parse::<f64>().ok().into()),
    }
}

/// Adds two numbers, and rounds to 15 significant digits of the larger one. 217 × 0.1 is then 21.7.
fn rounded_sum(first: f64, second: f64) -> f64 {
    let sum = first + second;
    // This is 3 for 217, 0 for 0.5, and -1 for 0.05.
    let whole_digits = first.abs().max(second.abs()).log10().floor() + 1.0;
    let decimals = SIGNIFICANT_DIGITS - whole_digits;
    if !(0.0..=EXACT_POWER_MAX).contains(&decimals) {
        return sum;
    }
    let factor = 10_f64.powi(decimals as i32);
    // Adding zero turns -0 into 0.
    (sum * factor).round() / factor + 0.0
}

/// Returns whether a value differs enough from the stored one. `None` is a value that was not read.
pub fn has_changed(value: &Value, stored: Option<&Json>, now: Option<&Json>) -> bool {
    if let Some(deadband) = value.deadband
        && deadband > 0.0
        && let Some(stored) = stored.and_then(Json::as_f64)
        && let Some(now) = now.and_then(Json::as_f64)
    {
        return rounded_sum(now, -stored).abs() > deadband;
    }
    stored != now
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn value(mut keys: Json) -> Value {
        keys["name"] = "v".into();
        keys["address"] = keys["address"].as_u64().unwrap_or(0).into();
        serde_json::from_value(keys).unwrap()
    }

    #[test]
    fn registers_are_decoded_by_type_order_and_scale() {
        for (keys, registers, expected) in [
            (json!({"type": "f32"}), &[0x41ad, 0x999a][..], json!(21.7)),
            (json!({"type": "f32", "order": "badc"}), &[0xad41, 0x9a99], json!(21.7)),
            (json!({"type": "f32", "order": "dcba"}), &[0x9a99, 0xad41], json!(21.7)),
            (json!({"type": "f32", "order": "cdab"}), &[0x999a, 0x41ad], json!(21.7)),
            (json!({"type": "f32", "scale": 2}), &[0x7fc0, 0], Json::Null),
            (json!({"type": "f64", "order": "cdab"}), &[0, 0, 0, 0xbff8], json!(-1.5)),
            (json!({"type": "u64"}), &[0xffff, 0xffff, 0xffff, 0xfffe], json!(u64::MAX - 1)),
            (json!({"type": "i32", "order": "cdab"}), &[0xfffe, 0xffff], json!(-2)),
            (json!({"type": "i16", "scale": 0.1}), &[0xff27], json!(-21.7)),
            (json!({"scale": 0.01, "offset": -273.15}), &[27_316], json!(0.01)),
            (json!({"scale": 0.1}), &[0], json!(0.0)),
            (json!({"bit": 8}), &[0x0100], json!(true)),
            (json!({"bit": 0}), &[0x0100], json!(false)),
            (json!({"type": "string", "length": 3, "order": "dcba"}), &[0x4241, 0x2043, 0x5800], json!("ABC")),
            (json!({"type": "bcd32"}), &[0x0012, 0x3456], json!(123_456)),
            (json!({"type": "sm32"}), &[0x8000, 0x0064], json!(-100)),
            (json!({"type": "sm16"}), &[0x0064], json!(100)),
            (json!({"type": "i8", "byte": "high"}), &[0xfe01], json!(-2)),
            (json!({"type": "u8", "byte": "low"}), &[0x01fe], json!(254)),
        ] {
            assert_eq!(decode(&value(keys.clone()), 0, registers).json, expected, "{keys}");
        }
    }

    #[test]
    fn modbus_codes_for_no_value_give_null_and_no_flaw() {
        for (keys, registers) in [
            (json!({"type": "i16", "no_value": [-32_768]}), &[0x8000][..]),
            (json!({"type": "i32", "order": "cdab", "no_value": [0x8000_0000_u32], "offset": 1}), &[0, 0x8000]),
            (json!({"type": "u64", "no_value": [0, -1]}), &[0xffff; 4]),
            (json!({"type": "f32", "no_value": [0x7fc0_0000]}), &[0x7fc0, 0]),
            (json!({"type": "f32", "no_value": [-9999]}), &[0xc61c, 0x3c00]),
            (json!({"type": "i16", "scale_register": 1}), &[0x8000, 0]),
            (json!({"scale_register": 1}), &[0xffff, 0]),
            (json!({"scale_register": 1}), &[5, 0x8000]),
        ] {
            assert_eq!(decode(&value(keys.clone()), 0, registers), Decoded { json: Json::Null, flaw: None }, "{keys}");
        }
        let flaw = |keys, registers: &[u16]| decode(&value(keys), 0, registers).flaw;
        assert_eq!(flaw(json!({"type": "bcd16"}), &[0x12a4]), Some(Flaw::NotBcd));
        assert_eq!(flaw(json!({"scale_register": 1}), &[5, 11]), Some(Flaw::Exponent(11)));
    }

    #[test]
    fn modbus_value_is_the_same_with_every_scale_factor() {
        let watts = value(json!({"address": 6, "scale_register": 5, "no_value": []}));
        let of = |exponent: i16, raw: u16| decode(&watts, 5, &[exponent as u16, raw]).json;
        assert_eq!([of(0, 2500), of(-1, 25_000), of(2, 25)], [json!(2500), json!(2500), json!(2500)]);
        assert_eq!(of(-3, 65_535), json!(65.535));
    }

    proptest::proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn every_modbus_read_has_the_scale_factors_of_its_values(
            pairs in proptest::collection::vec((0..300_u16, 0..100_u16), 1..30),
            max_registers in 102..=125_u16,
            max_gap in 0..5_u16,
        ) {
            let keys = |(address, at): &(u16, u16)| {
                json!({"address": address + 50, "type": "u32", "scale_register": address + at})
            };
            let values = pairs.iter().map(keys).map(value).collect();
            let device = Modbus { values, max_registers, max_gap, ..Modbus::default() };
            for block in plan(&device, 0..pairs.len()) {
                assert!(block.span.count <= max_registers);
                let read = u32::from(block.span.address)..block.span.end();
                for value in block.values.iter().map(|index| &device.values[*index]) {
                    let needed = [value.address, value.address + 1, value.scale_register.unwrap()];
                    assert!(needed.iter().all(|address| read.contains(&u32::from(*address))));
                }
            }
        }
    }

    #[test]
    fn modbus_reads_are_split_at_gaps_and_125_registers_but_not_within_a_value() {
        let floats = (0..64).map(|n| json!({"address": 2 * n, "type": "f32"}));
        let others = [json!({"address": 65_535}), json!({"address": 129}), json!({"address": 128, "table": "coil"})];
        let mut device = Modbus { values: others.into_iter().chain(floats).map(value).collect(), ..Modbus::default() };
        let reads =
            |device: &Modbus| plan(device, 0..67).iter().map(|block| block.span.to_string()).collect::<Vec<_>>();
        assert_eq!(
            reads(&device),
            ["holding 0 to 123", "holding 124 to 127", "holding 129", "holding 65535", "coil 128"]
        );
        device.max_gap = 1;
        assert_eq!(reads(&device), ["holding 0 to 123", "holding 124 to 129", "holding 65535", "coil 128"]);
    }

    #[test]
    fn deadband_hides_small_changes_but_not_a_missing_value() {
        let value = value(json!({"deadband": 0.2}));
        let stored = json!(21.7);
        let changes = [Some(json!(21.9)), Some(json!(21.4)), Some(Json::Null), None];
        assert_eq!(changes.map(|now| has_changed(&value, Some(&stored), now.as_ref())), [false, true, true, true]);
    }
}
