//! The `[[inference]]` tables, which configure models that score events on the gateway.

use std::time::Duration;

use toml::de::DeValue;

use super::models::MODEL_NAME;
use crate::syntax::names::TypePattern;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::value_error::ValueError;
use crate::syntax::value_types::{Count, Float, List, Optional, Text, Time, ValueType, quoted};
use tidegate_common::event::ATTRIBUTE_BYTES_MAX;

/// Maximum number of ML models that score events on one gateway. Each needs one thread, plus another while a second
/// version is evaluated in shadow mode.
pub const INFERENCES_MAX: usize = 8;

/// Maximum number of input fields per model, which bounds the row that is copied for each event.
const FIELDS_MAX: usize = 256;

/// Maximum depth of a JSON pointer, well below the JSON parser's own nesting limit of 128.
const POINTER_LEVELS_MAX: usize = 16;

section! {
    /// `[[inference]]`: a model from `<data_dir>/models` that scores events before they are stored, available in builds
    /// with the "inference" feature. Scored events get the attributes `tgmodel` and `tgscore`, plus `tgshadowmodel` and
    /// `tgshadowscore` while a shadow version runs. An event that cannot be scored in time is stored without a score.
    /// The first table that matches an event's type is used.
    "inference" => Inference {
        /// Name of the model, which must be in ONNX format.
        model: String = "model".into(), key(MODEL_NAME).required().example("\"anomaly\"");
        /// Event types that the model scores. `*` matches any sequence of characters.
        types: Vec<String> = Vec::new(), key(List(TypePattern, 256)).required().example("[\"*.telemetry\"]");
        /// The model's inputs, as JSON pointers (RFC 6901) into the event's data, in the order of the model's columns.
        /// Values must be numbers or booleans, which count as 1 and 0.
        fields: Vec<String> = Vec::new(),
            key(List(Pointer, FIELDS_MAX)).required().example("[\"/temperature\", \"/vibration/rms\"]");
        /// Value to use for a field that is missing or null. If not set, such events are not scored. Write "nan" for a
        /// model that has its own rule for missing values.
        missing: Option<Missing> = None, key(Optional(FloatOrNan)).example("0.0");
        /// Name of the model output that contains the score. If not set, the last output is used.
        output: Option<String> = None, key(Optional(Text(256))).example("\"probabilities\"");
        /// Column of the model output that contains the score, starting at 0. If not set, the last column is used.
        column: Option<usize> = None, key(Optional(Count(0, 65_535))).example("1");
        /// Alarm threshold. A higher score creates an additional alarm event with the same subject. If not set, no
        /// alarms are created.
        alarm_above: Option<f64> = None, key(Optional(Float)).example("0.8");
        /// Event type of the alarms, which also determines their lane.
        alarm_type: String = "tidegate.inference.alarm".into(), key(Text(ATTRIBUTE_BYTES_MAX));
        /// Maximum time that an event waits for its score before it is stored without one.
        latency_max: Duration = Duration::from_millis(100),
            key(Time(Duration::from_millis(1), Duration::from_secs(10)));
        /// Percentage of events that are also scored by the shadow version, a model version that runs only for
        /// comparison with the active one. Events are selected by their source and ID.
        shadow_share: u8 = 100, key(Count(0_u8, 100));
    }
}

impl Inference {
    /// Returns the table's line for `tidegate doctor config`.
    pub(super) fn describe(&self) -> String {
        format!("inference {}: scores {}", self.model, self.types.join(", "))
    }
}

/// The value that a model receives for a missing field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Missing {
    Number(f64),
    /// Not a number. It has its own variant because `f64::NAN` is not equal to itself, which would look like a
    /// configuration change.
    Nan,
}

impl Missing {
    pub fn value(self) -> f32 {
        match self {
            // The number is within the range of `f32`, so the cast only rounds.
            Self::Number(number) => number as f32,
            Self::Nan => f32::NAN,
        }
    }
}

/// Value type for [`Missing`]. NaN is written as a string, because policies receive the configuration as JSON.
struct FloatOrNan;

impl ValueType for FloatOrNan {
    type Value = Missing;

    fn expected(&self) -> String {
        "a number such as 0.0, or \"nan\" in quotes".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Missing, ValueError> {
        if text.eq_ignore_ascii_case("nan") { Ok(Missing::Nan) } else { Float.parse_text(text).map(Missing::Number) }
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Missing, Vec<ValueError>> {
        match value {
            DeValue::String(text) if text.eq_ignore_ascii_case("nan") => Ok(Missing::Nan),
            other => match Float.parse_toml(other) {
                Ok(number) => Ok(Missing::Number(number)),
                Err(_) => Err(vec![ValueError::new("is not a number in the range of a 32-bit float", self.remedy())]),
            },
        }
    }

    fn render(&self, value: &Missing) -> Option<String> {
        match value {
            Missing::Number(number) => Float.render(number),
            Missing::Nan => Some(quoted("nan")),
        }
    }
}

/// Value type for a JSON pointer (RFC 6901).
pub(crate) struct Pointer;

impl ValueType for Pointer {
    type Value = String;

    fn expected(&self) -> String {
        "a JSON pointer such as \"/motor/temperature\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let levels = text.matches('/').count();
        // A `~` may occur only in the escapes `~0` and `~1`.
        let has_valid_escapes = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        let is_short_line = text.len() <= ATTRIBUTE_BYTES_MAX && !text.chars().any(char::is_control);
        if !text.starts_with('/') || !has_valid_escapes || !is_short_line {
            return Err(self.invalid(text, "is not a valid JSON pointer"));
        }
        if levels > POINTER_LEVELS_MAX {
            let remedy = format!("at most {POINTER_LEVELS_MAX} are supported");
            return Err(ValueError::quoting(text, &format!("has {levels} levels"), remedy));
        }
        Ok(text.to_owned())
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

pub(crate) fn check(all: &[Inference], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Inference>() || all.is_empty() {
        return;
    }
    // A configuration for another machine may run on another build, so the feature matters only for this machine.
    if cfg!(not(feature = "inference")) && reader.checks_files() {
        let text = "this build of tidegate has no inference; remove the section, or use a build with the feature \
                    \"inference\" (cargo build --release --features inference)";
        reader.error(KeyPath::in_table::<Inference>(0, "model"), text);
        return;
    }
    if all.len() > INFERENCES_MAX {
        let text = format!("occurs {} times; write at most {INFERENCES_MAX}", all.len());
        reader.error(KeyPath::in_table::<Inference>(INFERENCES_MAX, "model"), text);
    }
    for (index, inference) in all.iter().enumerate() {
        if all[..index].iter().any(|earlier| earlier.model == inference.model) {
            let text = format!("{:?} is the model of an earlier [[inference]]; write it once", inference.model);
            reader.error(KeyPath::in_table::<Inference>(index, "model"), text);
        }
        for (key, list) in [("types", &inference.types), ("fields", &inference.fields)] {
            if list.is_empty() {
                reader.error(
                    KeyPath::in_table::<Inference>(index, key),
                    "is empty: nothing could be scored; write at least one",
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_or_overlong_json_pointer_in_inference_config_is_rejected() {
        for good in ["/a", "/", "/a/0/b~1c~0d", "/ä b"] {
            assert_eq!(Pointer.parse_text(good).as_deref(), Ok(good));
        }
        for bad in ["", "a", "a/b", "/a~2", "/a~", "/a\nb", &"/a".repeat(17), &format!("/{}", "x".repeat(1024))] {
            assert!(Pointer.parse_text(bad).is_err(), "{bad}");
        }
    }
}
