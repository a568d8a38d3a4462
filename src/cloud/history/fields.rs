//! Splits an event's data into named fields, and keeps each field's last value and history. [pure]

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::RawValue;

use tidegate_common::event::data::Data;
use tidegate_common::sys::text::{escape, truncate};

pub const HISTORY_MS: i64 = 3_600_000;

/// Maximum number of fields per device.
pub const FIELDS_MAX: usize = 24;

/// Maximum number of points per field, which is one for every two pixels of a chart on a phone.
pub const POINTS_MAX: usize = 180;

/// Maximum time between the remaining points after one is dropped. This keeps the old part of a flat line.
const GAP_MS_MAX: i64 = 60_000;

/// Maximum length of a field's name, and of its value as text.
pub const TEXT_BYTES_MAX: usize = 100;

/// Deeper objects and longer arrays are kept as text, so that one waveform does not use up a device's fields.
const DEPTH_MAX: usize = 4;
const ELEMENTS_MAX: usize = 8;

/// The fields of one device, by name.
#[derive(Debug, Default)]
pub struct Fields {
    by_name: BTreeMap<String, Field>,
    /// The last time that a field was left out because of a limit.
    pub left_out_ms: Option<i64>,
}

#[derive(Debug, Default)]
struct Field {
    text: String,
    number: Option<f64>,
    at_ms: i64,
    /// Pairs of time and value, oldest first.
    points: Vec<(i64, f64)>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "FieldReadings"))]
pub struct FieldView {
    name: String,
    /// The last value, with the digits that the device sent.
    text: String,
    number: Option<f64>,
    at_ms: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    points: Option<Vec<(i64, f64)>>,
}

impl Fields {
    /// Adds the values in `data`. Data that is a single value gets the name `ty`.
    pub fn add(&mut self, ty: &str, data: Data<'_>, at_ms: i64) {
        if self.by_name.len() == FIELDS_MAX {
            self.by_name.retain(|_, field| at_ms - field.at_ms < HISTORY_MS);
        }
        match data {
            Data::Json(json) => {
                let json = json.trim_ascii();
                self.add_json(if json.starts_with('{') { "" } else { ty }, json, 0, at_ms);
            }
            // MQTT devices send numbers such as `21.50` without a content type, which makes them text.
            Data::Text(text) => self.set(ty, text, text.trim().parse().ok(), at_ms),
            Data::Empty | Data::Binary(_) => {}
        }
    }

    /// Works on the JSON text, so that a number such as `1e999` spoils only its own field.
    fn add_json(&mut self, name: &str, json: &str, depth: usize, at_ms: i64) {
        let is_nested = |bracket| json.starts_with(bracket) && depth < DEPTH_MAX && name.len() <= TEXT_BYTES_MAX;
        if is_nested('{')
            && let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(json)
        {
            for (key, value) in members {
                let name = if name.is_empty() { key } else { format!("{name}.{key}") };
                self.add_json(&name, value.get(), depth + 1, at_ms);
            }
        } else if is_nested('[')
            && let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(json)
            && elements.len() <= ELEMENTS_MAX
        {
            for (index, value) in elements.iter().enumerate() {
                self.add_json(&format!("{name}[{index}]"), value.get(), depth + 1, at_ms);
            }
        } else if json.starts_with('"')
            && let Ok(text) = serde_json::from_str::<String>(json)
        {
            self.set(name, &text, None, at_ms);
        } else {
            self.set(name, json, json.parse().ok(), at_ms);
        }
    }

    fn set(&mut self, name: &str, text: &str, number: Option<f64>, at_ms: i64) {
        if self.by_name.len() < FIELDS_MAX && name.len() <= TEXT_BYTES_MAX && !self.by_name.contains_key(name) {
            self.by_name.insert(name.to_owned(), Field::default());
        }
        let Some(field) = self.by_name.get_mut(name) else {
            self.left_out_ms = Some(at_ms);
            return;
        };
        truncate(text, TEXT_BYTES_MAX).clone_into(&mut field.text);
        if text.len() > TEXT_BYTES_MAX {
            field.text.push('…');
        }
        field.number = number.filter(|number| number.is_finite());
        field.at_ms = at_ms;
        if let Some(number) = field.number {
            add_point(&mut field.points, (at_ms, number));
        }
    }

    pub fn view(&self, with_points: bool, now_ms: i64) -> Vec<FieldView> {
        let is_recent = |(at_ms, _): &(i64, f64)| now_ms - at_ms <= HISTORY_MS;
        let view = |(name, field): (&String, &Field)| FieldView {
            name: escape(name).into_owned(),
            text: escape(&field.text).into_owned(),
            number: field.number,
            at_ms: field.at_ms,
            points: with_points.then(|| field.points.iter().copied().filter(is_recent).collect()),
        };
        self.by_name.iter().map(view).collect()
    }
}

/// Inserts `point` in time order. If the history is full, first drops the point that forms the smallest triangle with
/// its neighbors (Visvalingam's algorithm). Unlike averaging, that keeps peaks and shows only values that were sent.
fn add_point(points: &mut Vec<(i64, f64)>, point: (i64, f64)) {
    points.drain(..points.partition_point(|(at_ms, _)| point.0 - at_ms > HISTORY_MS));
    if points.len() == POINTS_MAX {
        let area = |three: &[(i64, f64)]| {
            let (a, b, c) = (three[0], three[1], three[2]);
            if c.0 - a.0 > GAP_MS_MAX {
                return f64::INFINITY;
            }
            ((b.0 - a.0) as f64 * (c.1 - a.1) - (c.0 - a.0) as f64 * (b.1 - a.1)).abs()
        };
        let smallest = points.windows(3).map(area).enumerate().min_by(|a, b| a.1.total_cmp(&b.1));
        points.remove(smallest.map_or(0, |(index, _)| index + 1));
    }
    points.insert(points.partition_point(|(at_ms, _)| *at_ms <= point.0), point);
}
