//! Extracts a model's input row from the JSON data of an event. [pure]

use serde_json::Value;

use tidegate_common::event::data::{Data, Readable};
use tidegate_config::edge::Inference;
use tidegate_config::inference::Missing;

/// Maximum size in bytes of event data that is parsed for features. Parsing takes 1 ms per 100 KiB on a small gateway,
/// and typical machine measurements are a few KiB.
pub const DATA_BYTES_MAX: usize = 64 << 10;

/// Error from extracting a model's input row from event data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FeatureError {
    /// The data exceeds [`DATA_BYTES_MAX`].
    TooLarge,
    /// The data is not JSON.
    NotJson,
    /// A field is absent, null or NaN, and `inference.missing` sets no default.
    Missing,
    /// A field is a string, an array or an object.
    WrongType,
    /// A field is outside the range of a 32-bit float.
    OutOfRange,
}

/// Maps JSON pointers in event data to the input columns of a model.
#[derive(Clone, Debug)]
pub struct FeatureExtractor {
    pointers: Vec<String>,
    missing: Option<f32>,
}

impl FeatureExtractor {
    pub fn new(config: &Inference) -> Self {
        Self { pointers: config.fields.clone(), missing: config.missing.map(Missing::value) }
    }

    pub fn columns(&self) -> usize {
        self.pointers.len()
    }

    /// Appends one number per column to `rows`. Only a missing field can become NaN.
    ///
    /// On error, `rows` is left unchanged.
    pub fn append_row(&self, data: &[u8], rows: &mut Vec<f32>) -> Result<(), FeatureError> {
        if data.len() > DATA_BYTES_MAX {
            return Err(FeatureError::TooLarge);
        }
        // The event's content type is ignored, because `[[inference]]` says that events of this type are JSON.
        let readable = Readable::new(Some("application/json"), data);
        let Data::Json(json) = readable.data() else { return Err(FeatureError::NotJson) };
        let data: Value = serde_json::from_str(json).map_err(|_| FeatureError::NotJson)?;
        let before = rows.len();
        for pointer in &self.pointers {
            match self.column(data.pointer(pointer)) {
                Ok(number) => rows.push(number),
                Err(why) => {
                    rows.truncate(before);
                    return Err(why);
                }
            }
        }
        Ok(())
    }

    fn column(&self, value: Option<&Value>) -> Result<f32, FeatureError> {
        match value {
            None | Some(Value::Null) => self.missing.ok_or(FeatureError::Missing),
            Some(Value::Bool(flag)) => Ok(f32::from(u8::from(*flag))),
            Some(Value::Number(number)) => {
                #[allow(clippy::cast_possible_truncation)] // out-of-range values become infinite and are rejected below
                let number = number.as_f64().map(|number| number as f32);
                number.filter(|number| number.is_finite()).ok_or(FeatureError::OutOfRange)
            }
            Some(_) => Err(FeatureError::WrongType),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fields(pointers: &[&str], missing: Option<f64>) -> FeatureExtractor {
        let fields = pointers.iter().map(|p| (*p).to_owned()).collect();
        FeatureExtractor::new(&Inference { fields, missing: missing.map(Missing::Number), ..Inference::default() })
    }

    fn row(pointers: &[&str], missing: Option<f64>, data: &str) -> Result<Vec<f32>, FeatureError> {
        let mut rows = vec![7.0];
        let result = fields(pointers, missing).append_row(data.as_bytes(), &mut rows);
        assert_eq!(rows.remove(0), 7.0, "the rows before are left alone");
        assert!(result.is_ok() || rows.is_empty(), "half a row is left");
        result.map(|()| rows)
    }

    #[test]
    fn event_fields_become_feature_columns_in_configured_order() {
        let data = r#"{"t":20.5,"motor":{"rpm":[1000,-2]},"on":true,"a/b":3,"":4}"#;
        let pointers = ["/motor/rpm/1", "/t", "/on", "/a~1b", "/"];
        assert_eq!(row(&pointers, None, data), Ok(vec![-2.0, 20.5, 1.0, 3.0, 4.0]));
        assert_eq!(row(&["/0"], None, "[5]"), Ok(vec![5.0]));
        assert_eq!(row(&["/t"], None, "{\"t\":5}\0"), Ok(vec![5.0]), "the closing zero byte of a C string");
    }

    #[test]
    fn feature_extraction_errors_name_their_cause() {
        for (data, why) in [
            ("", FeatureError::NotJson),
            ("{\"x\":1", FeatureError::NotJson),
            ("\u{0}\u{1}", FeatureError::NotJson),
            ("{\"x\":NaN}", FeatureError::Missing),
            ("{\"x\":Infinity}", FeatureError::Missing),
            ("{\"x\":\"1\"}", FeatureError::WrongType),
            ("{\"x\":[1]}", FeatureError::WrongType),
            ("{\"x\":1e39}", FeatureError::OutOfRange),
            ("{\"x\":-1e300}", FeatureError::OutOfRange),
            ("{}", FeatureError::Missing),
            ("{\"x\":null}", FeatureError::Missing),
            ("5", FeatureError::Missing),
        ] {
            assert_eq!(row(&["/x"], None, data), Err(why), "{data}");
        }
        // A number beyond `f64` is a parse error or becomes infinite; neither case is scored.
        assert!(row(&["/x"], Some(0.0), "{\"x\":1e999}").is_err());
        assert_eq!(row(&["/x"], Some(-1.0), "{\"x\":null}"), Ok(vec![-1.0]));
        assert_eq!(row(&["/x", "/y"], None, "{\"x\":1}"), Err(FeatureError::Missing));
        assert_eq!(row(&["/x"], Some(0.0), &"[".repeat(1000)), Err(FeatureError::NotJson));
        let large = format!("{{\"x\":1,\"pad\":\"{}\"}}", "x".repeat(DATA_BYTES_MAX));
        assert_eq!(row(&["/x"], Some(0.0), &large), Err(FeatureError::TooLarge));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        /// Any payload yields either a row of finite numbers with the right width or an error.
        #[test]
        fn model_feature_extraction_yields_full_row_of_finite_numbers_or_an_error(data in prop_oneof![
            prop::collection::vec(any::<u8>(), 0..64),
            "[{}\\[\\]\",:a-c0-9eE.+-]{0,64}".prop_map(String::into_bytes),
            (any::<f64>(), any::<i64>()).prop_map(|(a, b)| format!("{{\"a\":{a},\"b\":[{b}]}}").into_bytes()),
        ], missing in prop::option::of(-1e30..1e30)) {
            let mut rows = Vec::new();
            let result = fields(&["/a", "/b/0"], missing).append_row(&data, &mut rows);
            prop_assert_eq!(rows.len(), if result.is_ok() { 2 } else { 0 });
            prop_assert!(rows.iter().all(|number| number.is_finite()));
        }
    }
}
