//! Groups a device's values into reads, and turns the registers into values. [pure]

use serde_json::Value as Json;

use tidegate_config::modbus::{ByteOrder, DataType, Modbus, Span, Value};

/// The values that one request reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub span: Span,
    /// Indexes into `modbus.values`, in the order of their addresses.
    pub values: Vec<usize>,
}

/// Returns the fewest reads for `values`. No value is split, because it could change between two reads.
pub fn plan(device: &Modbus, values: impl Iterator<Item = usize>) -> Vec<Block> {
    let span_of = |value: &Value| Span { table: value.table(), address: value.address, count: value.width() };
    let mut spans: Vec<_> = values.map(|index| (span_of(&device.values[index]), index)).collect();
    spans.sort_unstable_by_key(|(span, index)| (span.table, span.address, *index));
    let mut blocks: Vec<Block> = Vec::new();
    for (span, index) in spans {
        let joined_count = |last: Span| span.end().max(last.end()) - u32::from(last.address);
        let fits = |last: Span| {
            last.table == span.table
                && u32::from(span.address) <= last.end() + u32::from(device.max_gap)
                && joined_count(last) <= span.count_max(device.max_registers).into()
        };
        match blocks.last_mut().filter(|last| fits(last.span)) {
            Some(last) => {
                last.span.count = joined_count(last.span) as u16;
                last.values.push(index);
            }
            None => blocks.push(Block { span, values: vec![index] }),
        }
    }
    blocks
}

/// Converts the `registers` of `value`. A coil is a register with 0 or 1. A float that is not finite becomes null.
pub fn decode(value: &Value, registers: &[u16]) -> Json {
    let order = value.order.unwrap_or_default();
    let swaps_bytes = matches!(order, ByteOrder::Badc | ByteOrder::Dcba);
    let words = registers.iter().map(|word| if swaps_bytes { word.swap_bytes() } else { *word });
    let join = |bits: u64, word: u16| (bits << 16) | u64::from(word);
    let is_reversed = matches!(order, ByteOrder::Cdab | ByteOrder::Dcba);
    let bits = if is_reversed { words.clone().rfold(0, join) } else { words.clone().fold(0, join) };
    let number = match value.data_type() {
        DataType::Bool => return value.bit.map_or(bits != 0, |bit| (bits >> bit) & 1 == 1).into(),
        DataType::String => {
            let bytes: Vec<u8> = words.flat_map(u16::to_be_bytes).take_while(|byte| *byte != 0).collect();
            return String::from_utf8_lossy(&bytes).trim_end_matches(' ').into();
        }
        DataType::U16 | DataType::U32 | DataType::U64 => Json::from(bits),
        DataType::I16 => (bits as i16).into(),
        DataType::I32 => (bits as i32).into(),
        DataType::I64 => (bits as i64).into(),
        // The shortest decimal, so that 21.7 does not become 21.700000762939453.
        DataType::F32 => f32::from_bits(bits as u32).to_string().parse::<f64>().ok().into(),
        DataType::F64 => f64::from_bits(bits).into(),
    };
    match number.as_f64().filter(|_| value.scale.or(value.offset).is_some()) {
        Some(raw) => scaled(raw * value.scale.unwrap_or(1.0), value.offset.unwrap_or(0.0)).into(),
        None => number,
    }
}

/// Says what [`decode`] had to replace in a value.
pub fn flaw(decoded: &Json) -> Option<&'static str> {
    match decoded {
        Json::Null => Some("NaN or infinity became null"),
        Json::String(text) if text.contains('\u{fffd}') => Some("bytes that are not UTF-8 became U+FFFD"),
        _ => None,
    }
}

/// Adds the offset, and rounds to the 15 digits that both summands have. 217 × 0.1 is then 21.7.
fn scaled(product: f64, offset: f64) -> f64 {
    let decimals = 14.0 - product.abs().max(offset.abs()).log10().floor();
    let sum = product + offset;
    // Powers of ten are exact up to the 22nd.
    let factor = (0.0..=22.0).contains(&decimals).then(|| 10_f64.powi(decimals as i32));
    factor.map_or(sum, |factor| (sum * factor).round() / factor + 0.0)
}

/// Returns whether a value differs enough from the stored one. `None` is a value that was not read.
pub fn has_changed(value: &Value, stored: Option<&Json>, now: Option<&Json>) -> bool {
    match (value.deadband, stored.and_then(Json::as_f64), now.and_then(Json::as_f64)) {
        (Some(deadband), Some(stored), Some(now)) if deadband > 0.0 => scaled(now, -stored).abs() > deadband,
        _ => stored != now,
    }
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
        ] {
            assert_eq!(decode(&value(keys.clone()), registers), expected, "{keys}");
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
        let (value, stored) = (value(json!({"deadband": 0.2})), json!(21.7));
        let changes = [Some(json!(21.9)), Some(json!(21.4)), Some(Json::Null), None];
        assert_eq!(changes.map(|now| has_changed(&value, Some(&stored), now.as_ref())), [false, true, true, true]);
    }
}
