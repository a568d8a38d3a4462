//! The `[[series]]` tables, which say what a payload does not. They change readings, never the stored events. `[pure]`

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::{Reading, Value};
use tidegate_common::event::pattern::matches;

/// The time without a reading after which a device counts as silent, unless a table says otherwise. Many battery
/// devices report only changes, and once a day.
pub const SILENT_AFTER_MS_DEFAULT: i64 = 25 * 3_600_000;
/// The shortest such time. A value therefore always holds within the longest summary that history keeps.
pub const SILENT_AFTER_MS_MIN: i64 = 3_600_000;
/// The longest such time.
const SILENT_AFTER_MS_MAX: i64 = 3650 * 86_400_000;
/// Maximum number of tables. Each series is compared with all of them.
pub const TABLES_MAX: usize = 1000;
/// Maximum number of markers in one table. Each reading is compared with all of them.
pub const MARKERS_MAX: usize = 16;
/// Maximum length of a pattern, a label, a unit or a marker.
const TEXT_BYTES_MAX: usize = 256;
/// The significant digits that a sum of two doubles keeps.
const SUM_DIGITS: i32 = 14;
/// The largest power of ten that a double holds exactly.
const EXACT_POWERS_MAX: i32 = 22;

/// All tables, in order. For each key, the last table that matches a series and sets the key counts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct SeriesTables(pub Vec<SeriesTable>);

/// One `[[series]]` table. In `gateway`, `device` and `series`, `*` matches any characters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SeriesTable {
    pub gateway: String,
    pub device: String,
    pub series: String,
    /// The name that people see.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The unit after scaling. It replaces the one that the device states.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
    /// The factor by which each number is multiplied. It is finite, and not 0.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "exact_number")]
    pub scale: Option<f64>,
    /// The finite number that is added after `scale`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "exact_number")]
    pub offset: Option<f64>,
    /// The values, before scaling, with which the device says that it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_value: Option<Vec<Marker>>,
    /// Whether the series counts up and is reset now and then, so that its steps have an increase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counter: Option<bool>,
    /// The value ends when its device has sent no reading for this many milliseconds, which is at least an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_after_ms: Option<i64>,
    /// Whether lists and charts leave the series out while no alert of it fires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hidden: Option<bool>,
}

/// A value that means "no value", such as -127 or "unavailable".
#[derive(Clone, Debug, PartialEq, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum Marker {
    Number(f64),
    Text(String),
}

/// An invalid value in a table. The message follows the name of its [key](Self::key).
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum TableError {
    #[error("is not one line of at most {TEXT_BYTES_MAX} bytes; shorten it")]
    Text { key: &'static str },
    #[error("is {0}; write a finite number other than 0, such as 0.1")]
    Scale(f64),
    #[error("is {0}; write a finite number, such as -2.5")]
    Offset(f64),
    #[error("has {0} values; write at most {MARKERS_MAX}")]
    MarkerCount(usize),
    #[error("has the number {0}; write a finite number, or the text that the device sends in quotes")]
    MarkerNumber(f64),
    #[error("is out of range; write a duration from 1h to 3650d")]
    SilentAfter,
}

/// The names that identify a series.
#[derive(Clone, Copy, Debug)]
pub struct SeriesKey<'n> {
    pub gateway: &'n str,
    pub device: &'n str,
    pub series: &'n str,
}

/// Everything that the tables say about one series. The fields are those of [`SeriesTable`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Definition<'t> {
    pub label: Option<&'t str>,
    pub unit: Option<&'t str>,
    pub scale: f64,
    pub offset: f64,
    pub no_value: &'t [Marker],
    pub is_counter: bool,
    pub silent_after_ms: i64,
    /// Whether a table sets `silent_after`, which turns the series' pace off.
    pub has_silent_after: bool,
    pub is_hidden: bool,
}

impl SeriesTables {
    pub fn definition(&self, key: SeriesKey<'_>) -> Definition<'_> {
        let mut definition = Definition::default();
        for table in self.0.iter().filter(|table| table.matches(key)) {
            definition = Definition {
                // An empty label undoes that of an earlier table.
                label: table.label.as_deref().or(definition.label).filter(|label| !label.is_empty()),
                unit: table.unit.as_deref().or(definition.unit),
                scale: table.scale.unwrap_or(definition.scale),
                offset: table.offset.unwrap_or(definition.offset),
                no_value: table.no_value.as_deref().unwrap_or(definition.no_value),
                is_counter: table.counter.unwrap_or(definition.is_counter),
                silent_after_ms: table.silent_after_ms.unwrap_or(definition.silent_after_ms).max(SILENT_AFTER_MS_MIN),
                has_silent_after: table.silent_after_ms.is_some() || definition.has_silent_after,
                is_hidden: table.hidden.unwrap_or(definition.is_hidden),
            };
        }
        definition
    }
}

impl SeriesTable {
    pub fn matches(&self, key: SeriesKey<'_>) -> bool {
        matches(&self.series, key.series) && matches(&self.device, key.device) && matches(&self.gateway, key.gateway)
    }

    pub fn has_same_patterns(&self, other: &Self) -> bool {
        self.gateway == other.gateway && self.device == other.device && self.series == other.series
    }

    pub fn check(&self) -> Result<(), TableError> {
        check_text("gateway", &self.gateway)?;
        check_text("device", &self.device)?;
        check_text("series", &self.series)?;
        check_text("label", self.label.as_deref().unwrap_or_default())?;
        check_text("unit", self.unit.as_deref().unwrap_or_default())?;
        if let Some(scale) = self.scale.filter(|scale| !scale.is_normal()) {
            return Err(TableError::Scale(scale));
        }
        if let Some(offset) = self.offset.filter(|offset| !offset.is_finite()) {
            return Err(TableError::Offset(offset));
        }
        if self.silent_after_ms.is_some_and(|ms| !(SILENT_AFTER_MS_MIN..=SILENT_AFTER_MS_MAX).contains(&ms)) {
            return Err(TableError::SilentAfter);
        }
        let markers = self.no_value.as_deref().unwrap_or_default();
        if markers.len() > MARKERS_MAX {
            return Err(TableError::MarkerCount(markers.len()));
        }
        for marker in markers {
            match marker {
                Marker::Number(number) if !number.is_finite() => return Err(TableError::MarkerNumber(*number)),
                Marker::Number(_) => {}
                Marker::Text(text) => check_text("no_value", text)?,
            }
        }
        Ok(())
    }
}

impl TableError {
    /// Returns the key as a TOML file spells it.
    pub fn key(&self) -> &'static str {
        match self {
            Self::Text { key } => key,
            Self::Scale(_) => "scale",
            Self::Offset(_) => "offset",
            Self::MarkerCount(_) | Self::MarkerNumber(_) => "no_value",
            Self::SilentAfter => "silent_after",
        }
    }
}

/// Reads JSON only. serde_json 1.0 reads some numbers with an error in the last bit, and such a marker would match no
/// reading.
impl<'de> Deserialize<'de> for Marker {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        let raw = Box::<RawValue>::deserialize(json)?;
        if let Ok(number) = raw.get().parse() {
            return Ok(Self::Number(number));
        }
        serde_json::from_str(raw.get()).map(Self::Text).map_err(|_| D::Error::custom("expected a number or a text"))
    }
}

/// Reads the number as exactly as a [`Marker`], so that the same file applied twice changes nothing.
pub(crate) fn exact_number<'de, D: Deserializer<'de>>(json: D) -> Result<Option<f64>, D::Error> {
    match Option::deserialize(json)? {
        Some(Marker::Number(number)) => Ok(Some(number)),
        Some(Marker::Text(_)) => Err(D::Error::custom("expected a number")),
        None => Ok(None),
    }
}

fn check_text(key: &'static str, text: &str) -> Result<(), TableError> {
    if text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
        return Err(TableError::Text { key });
    }
    Ok(())
}

impl Default for SeriesTable {
    /// Returns a table that matches every series, and says nothing about it.
    fn default() -> Self {
        Self {
            gateway: "*".to_owned(),
            device: "*".to_owned(),
            series: "*".to_owned(),
            label: None,
            unit: None,
            scale: None,
            offset: None,
            no_value: None,
            counter: None,
            silent_after_ms: None,
            hidden: None,
        }
    }
}

impl Default for Definition<'_> {
    fn default() -> Self {
        let silent_after_ms = SILENT_AFTER_MS_DEFAULT;
        Self {
            label: None,
            unit: None,
            scale: 1.0,
            offset: 0.0,
            no_value: &[],
            is_counter: false,
            silent_after_ms,
            has_silent_after: false,
            is_hidden: false,
        }
    }
}

impl<'t> Definition<'t> {
    /// Returns `reading` with the unit, the scale and the markers applied. Its `text` stays as it was sent.
    pub fn apply<'r>(&self, reading: Reading<'r>) -> Reading<'r>
    where
        't: 'r,
    {
        let value = match self.unless_marker(reading.value, reading.text) {
            Value::Number(number) => Value::Number(self.scaled(number)),
            other => other,
        };
        Reading { value, unit: self.unit.or(reading.unit), ..reading }
    }

    /// Returns `value`, or [`Value::Missing`] if it means "no value". `text` is the same value as it was sent.
    pub fn unless_marker(&self, value: Value, text: &str) -> Value {
        let is_marker = self.no_value.iter().any(|marker| match marker {
            Marker::Number(number) => value == Value::Number(*number),
            Marker::Text(marker) => marker == text,
        });
        if is_marker { Value::Missing } else { value }
    }

    /// Returns whether a scale or an offset changes the numbers.
    pub fn converts(&self) -> bool {
        self.scale != 1.0 || self.offset != 0.0
    }

    /// Returns `number` times the scale, plus the offset. The result is finite.
    pub fn scaled(&self, number: f64) -> f64 {
        let product = self.scaled_difference(number);
        if self.offset == 0.0 {
            return product;
        }
        let sum = (product + self.offset).clamp(f64::MIN, f64::MAX);
        // 0.3 - 0.1 is 0.19999999999999998, which is below a limit of 0.2. Only the digits of the larger part are right.
        let places = SUM_DIGITS - product.abs().max(self.offset.abs()).log10().ceil() as i32;
        let factor = 10_f64.powi(places);
        if (0..=EXACT_POWERS_MAX).contains(&places) { (sum * factor).round() / factor } else { sum }
    }

    /// Returns the difference of two numbers times the scale. The result is finite.
    pub fn scaled_difference(&self, number: f64) -> f64 {
        // 3 × 0.1 is 0.30000000000000004, but 3 ÷ 10 is 0.3.
        let divisor = 1.0 / self.scale;
        let scaled = if divisor.fract() == 0.0 { number / divisor } else { number * self.scale };
        scaled.clamp(f64::MIN, f64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: SeriesKey<'_> = SeriesKey { gateway: "store-7", device: "freezer-2", series: "t" };

    #[test]
    fn last_matching_table_counts_for_each_key() {
        let all = SeriesTable { unit: Some("°C".into()), scale: Some(0.1), ..SeriesTable::default() };
        let freezers = SeriesTable { device: "freezer-*".into(), scale: Some(0.01), ..SeriesTable::default() };
        let ovens = SeriesTable { device: "oven-*".into(), unit: Some("°F".into()), ..SeriesTable::default() };
        let tables = SeriesTables(vec![all, freezers, ovens]);
        assert_eq!(tables.definition(KEY), Definition { unit: Some("°C"), scale: 0.01, ..Definition::default() });
    }

    #[test]
    fn marker_is_compared_as_a_number_or_as_text() {
        let no_value = [Marker::Number(85.0), Marker::Text("unavailable".into())];
        let definition = Definition { no_value: &no_value, ..Definition::default() };
        assert_eq!(definition.unless_marker(Value::Number(85.0), "85.00"), Value::Missing);
        assert_eq!(definition.unless_marker(Value::State, "unavailable"), Value::Missing);
        assert_eq!(definition.unless_marker(Value::Number(8.5), "8.5"), Value::Number(8.5));
    }

    #[test]
    fn numbers_of_a_table_are_read_back_from_json_exactly() {
        let no_value = [3.4028235e38, 9.91e37, -3.4028234663852886e38, 1.1754944e-38].map(Marker::Number).to_vec();
        let table = SeriesTable { scale: Some(1.0 / 3.6e6), no_value: Some(no_value), ..SeriesTable::default() };
        let json = serde_json::to_string(&table).unwrap();
        assert_eq!(tidegate_common::json::from_str::<SeriesTable>(&json).unwrap(), table);
    }

    #[test]
    fn scaled_number_is_short_and_finite() {
        let scaled = |scale, number| Definition { scale, ..Definition::default() }.scaled(number);
        assert_eq!([scaled(0.1, 3.0), scaled(1000.0, 1.5), scaled(-1.0, 2.0)], [0.3, 1500.0, -2.0]);
        assert_eq!(scaled(1e10, 1e300), f64::MAX);

        let bar = Definition { scale: 0.625, offset: -2.5, ..Definition::default() };
        assert_eq!([4.0, 4.32, 7.2, 20.0].map(|milliamperes| bar.scaled(milliamperes)), [0.0, 0.2, 2.0, 10.0]);
        assert_eq!(bar.scaled_difference(8.0), 5.0);
    }
}
