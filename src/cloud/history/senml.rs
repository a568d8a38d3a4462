//! Resolves the records of a SenML pack (RFC 8428 §4.6). A base field applies until a later record replaces it. [pure]

use serde::Deserialize;
use serde_json::value::RawValue;

use super::series::Members;
use crate::store::stored::{Text, text};
use tidegate_common::event::Timestamp;
use tidegate_common::event::data::essence;

const CONTENT_TYPES: [&str; 2] = ["application/senml+json", "application/sensml+json"];
const LABELS: [&str; 15] = ["bn", "bt", "bu", "bv", "bs", "bver", "n", "u", "v", "vs", "vb", "vd", "s", "t", "ut"];

/// The version of RFC 8428. A reader must not use a pack of a later one (§4.4).
const VERSION: u64 = 10;

/// A time below 2^28 seconds is relative to the present (§4.5.3).
const ABSOLUTE_S_MIN: f64 = 268_435_456.0;

/// A value with its base fields applied.
pub struct Measurement {
    pub name: String,
    pub unit: Option<String>,
    pub time: Timestamp,
    pub json: String,
}

#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'j"))]
struct Record<'j> {
    bn: Option<Text<'j>>,
    bt: Option<f64>,
    bu: Option<Text<'j>>,
    bv: Option<f64>,
    bs: Option<f64>,
    bver: Option<u64>,
    n: Option<Text<'j>>,
    u: Option<Text<'j>>,
    v: Option<&'j RawValue>,
    vs: Option<&'j RawValue>,
    vb: Option<&'j RawValue>,
    s: Option<&'j RawValue>,
    t: Option<f64>,
}

#[derive(Default)]
struct Base<'j> {
    name: Option<Text<'j>>,
    unit: Option<Text<'j>>,
    time_s: f64,
    value: f64,
    sum: f64,
}

/// Returns whether `records` are a pack. MQTT 3 has no content type, so the labels count too.
pub fn is_pack(content_type: &str, records: &[Members<'_>]) -> bool {
    let labels = || records.iter().flat_map(Members::keys).map(|label| &*label.0);
    CONTENT_TYPES.iter().any(|known| essence(content_type).eq_ignore_ascii_case(known))
        || labels().any(|label| label == "bn")
        || labels().any(|label| label == "n") && labels().all(|label| LABELS.contains(&label))
}

/// Passes each value of a pack to `take`. `now` is the event's time.
///
/// A record that cannot be understood ends the pack, because it may change what the later ones mean.
pub fn resolve(records: &[&RawValue], now: Timestamp, mut take: impl FnMut(Measurement)) {
    let mut base = Base::default();
    for json in records {
        let Some(record) = parse(json.get()) else { return };
        base = Base {
            name: record.bn.or(base.name),
            unit: record.bu.or(base.unit),
            time_s: record.bt.unwrap_or(base.time_s),
            value: record.bv.unwrap_or(base.value),
            sum: record.bs.unwrap_or(base.sum),
        };
        let name = [text(&base.name), text(&record.n)].concat();
        let time = resolve_time(base.time_s + record.t.unwrap_or(0.0), now).unwrap_or(now);
        if let Some(sum) = record.s.and_then(|sum| add(base.sum, sum)) {
            // A sum is the integral over time, so the record's unit is not its own.
            take(Measurement { name: format!("{name}.sum"), unit: None, time, json: sum });
        }
        let state = record.vb.or(record.vs).map(|state| state.get().to_owned());
        if let Some(json) = record.v.and_then(|value| add(base.value, value)).or(state) {
            let unit = record.u.as_ref().or(base.unit.as_ref()).map(|unit| unit.0.to_string());
            take(Measurement { name, unit, time, json });
        }
    }
}

fn parse(json: &str) -> Option<Record<'_>> {
    // A reader must understand a label that ends with an underscore (§4.4).
    if serde_json::from_str::<Members<'_>>(json).ok()?.keys().any(|label| label.0.ends_with('_')) {
        return None;
    }
    serde_json::from_str::<Record<'_>>(json).ok().filter(|record| record.bver.is_none_or(|version| version <= VERSION))
}

/// Without a base, the value stays as it was sent, digit for digit.
fn add(base: f64, value: &RawValue) -> Option<String> {
    if base == 0.0 {
        return Some(value.get().to_owned());
    }
    Some((base + value.get().parse::<f64>().ok()?).to_string())
}

/// Returns `None` for a time that no event can have.
fn resolve_time(time_s: f64, now: Timestamp) -> Option<Timestamp> {
    let time_us = (time_s * 1e6).round() as i64;
    if time_s >= ABSOLUTE_S_MIN {
        return Timestamp::event_time(time_us, 1000);
    }
    Timestamp::event_time(now.unix_ns().checked_add(time_us.checked_mul(1000)?)?, 1)
}
