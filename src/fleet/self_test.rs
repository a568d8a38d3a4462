//! A model's self-test: input rows in its manifest, with the answers that the model gave in training. `[pure]`
//!
//! ```json
//! {"inputs":[[20.5,0.1],[null,3.2]],"outputs":{"label":[0,1],"probabilities":[[0.9,0.1],[0.2,0.8]]}}
//! ```
//! The test detects an ONNX export or a runtime that changes the model's answers without reporting an error.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::inputs::ModelInputs;

/// Maximum number of input rows in a model's self-test. A gateway runs each row twice per output whenever it loads the
/// model.
pub const ROWS_MAX: usize = 64;

/// Maximum number of model outputs that a self-test may check. The model is loaded once per output.
pub const OUTPUTS_MAX: usize = 4;

/// Maximum length of a model output's name in bytes. It keeps self-test errors short enough for a status report.
pub const OUTPUT_NAME_BYTES_MAX: usize = 128;

/// Default tolerance for comparing a model's outputs with the expected values.
///
/// It covers the rounding error of a model that was trained with 64-bit floats and runs with 32-bit ones.
pub const TOLERANCE_DEFAULT: f32 = 1e-4;

/// Largest error tolerance that a model's self-test may specify.
///
/// It is enough for quantized models, and still distinguishes the labels 0 and 1.
pub const TOLERANCE_MAX: f32 = 0.1;

/// Sample input rows and their expected outputs, used to verify that a model runs correctly on a gateway.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SelfTest {
    /// The model's input rows, all of equal length. `None` is a missing value.
    pub inputs: Vec<Vec<Option<Number>>>,
    /// The expected values for each input row, keyed by the name of the model output.
    pub outputs: BTreeMap<String, Vec<Answer>>,
    /// Names of the input columns, in order. Empty if unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// Largest allowed difference between an actual and an expected output. It is absolute for expected values within
    /// ±1, and relative otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<f32>,
}

// JSON has no NaN, so every number equals itself.
impl Eq for SelfTest {}

/// A value in a self-test. Booleans count as 1 and 0, as they do in events.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number, true, false or null")]
pub enum Number {
    Float(f32),
    Flag(bool),
}

/// The expected values of one model output for one input row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a number or a list of numbers as the answer for a row")]
pub enum Answer {
    One(Number),
    Columns(Vec<Number>),
}

/// A model output that differs from the value that the self-test expects. Rows and columns count from 0.
#[derive(Clone, Copy, Debug)]
pub struct Mismatch {
    pub row: usize,
    pub column: usize,
    pub expected: f32,
    pub actual: f32,
    pub has_gap: bool,
}

/// The reason why a self-test is invalid, as a sentence fragment that follows "the self-test".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SelfTestError {
    #[error("has {rows} rows, expected 1 to {ROWS_MAX}")]
    RowCount { rows: usize },
    #[error("has input rows that are empty or differ in length")]
    RowLengths,
    #[error("names {fields} fields for rows of {width} values")]
    FieldCount { fields: usize, width: usize },
    #[error("has rows of {width} values, although there are {columns} inputs")]
    Width { width: usize, columns: usize },
    #[error("has {field:?} as column {trained}, although it is column {column} of the inputs")]
    FieldOrder { field: String, trained: usize, column: usize },
    #[error("has {outputs} outputs, expected 1 to {OUTPUTS_MAX}")]
    OutputCount { outputs: usize },
    #[error("has an output name over {OUTPUT_NAME_BYTES_MAX} bytes")]
    OutputNameTooLong,
    #[error("has {answers} answers in output {name:?} for {rows} rows")]
    AnswerCount { answers: usize, name: String, rows: usize },
    #[error("has answers in output {name:?} that are empty or differ in length")]
    AnswerLengths { name: String },
    #[error("has a number outside the range of a 32-bit float")]
    NotFinite,
    #[error("has the tolerance {tolerance}, expected 0 to {TOLERANCE_MAX}")]
    Tolerance { tolerance: f32 },
}

impl Number {
    fn value(self) -> f32 {
        match self {
            Self::Float(number) => number,
            Self::Flag(flag) => f32::from(u8::from(flag)),
        }
    }
}

impl Answer {
    pub fn columns(&self) -> &[Number] {
        match self {
            Self::One(number) => std::slice::from_ref(number),
            Self::Columns(numbers) => numbers,
        }
    }
}

impl SelfTest {
    /// Validates the shape and the limits.
    pub fn check(&self) -> Result<(), SelfTestError> {
        let (rows, width) = (self.inputs.len(), self.width());
        if !(1..=ROWS_MAX).contains(&rows) {
            return Err(SelfTestError::RowCount { rows });
        }
        if width == 0 || self.inputs.iter().any(|row| row.len() != width) {
            return Err(SelfTestError::RowLengths);
        }
        if !self.fields.is_empty() && self.fields.len() != width {
            return Err(SelfTestError::FieldCount { fields: self.fields.len(), width });
        }
        if !(1..=OUTPUTS_MAX).contains(&self.outputs.len()) {
            return Err(SelfTestError::OutputCount { outputs: self.outputs.len() });
        }
        for (name, answers) in &self.outputs {
            if name.len() > OUTPUT_NAME_BYTES_MAX {
                return Err(SelfTestError::OutputNameTooLong);
            }
            if answers.len() != rows {
                return Err(SelfTestError::AnswerCount { answers: answers.len(), name: name.clone(), rows });
            }
            let columns = answers.first().map_or(0, |answer| answer.columns().len());
            if columns == 0 || answers.iter().any(|answer| answer.columns().len() != columns) {
                return Err(SelfTestError::AnswerLengths { name: name.clone() });
            }
        }
        let answers = self.outputs.values().flatten().flat_map(Answer::columns);
        let mut numbers = self.inputs.iter().flatten().flatten().chain(answers).map(|number| number.value());
        if !numbers.all(f32::is_finite) {
            return Err(SelfTestError::NotFinite);
        }
        match self.tolerance.filter(|tolerance| !(0.0..=TOLERANCE_MAX).contains(tolerance)) {
            Some(tolerance) => Err(SelfTestError::Tolerance { tolerance }),
            None => Ok(()),
        }
    }

    /// Returns the number of values in an input row.
    pub fn width(&self) -> usize {
        self.inputs.first().map_or(0, Vec::len)
    }

    pub fn has_gap(&self) -> bool {
        self.inputs.iter().any(|row| row.contains(&None))
    }

    /// Flattens the input rows into one vector, substituting `gap` for each missing value.
    pub fn rows(&self, gap: f32) -> Vec<f32> {
        self.inputs.iter().flatten().map(|number| number.map_or(gap, Number::value)).collect()
    }

    /// Compares a model's actual outputs with the expected ones in `answers`. Returns the first mismatch of each row.
    pub fn mismatches(&self, answers: &[Answer], actual: &[f32]) -> Vec<Mismatch> {
        let tolerance = self.tolerance.unwrap_or(TOLERANCE_DEFAULT);
        let first_of_row = |(row, (inputs, answer)): (usize, (&Vec<Option<Number>>, &Answer))| {
            answer.columns().iter().enumerate().find_map(|(column, expected)| {
                let expected = expected.value();
                let actual = actual.get(row * answer.columns().len() + column).copied().unwrap_or(f32::NAN);
                let is_close = (actual - expected).abs() <= tolerance * expected.abs().max(1.0);
                (!is_close).then(|| Mismatch { row, column, expected, actual, has_gap: inputs.contains(&None) })
            })
        };
        self.inputs.iter().zip(answers).enumerate().filter_map(first_of_row).collect()
    }

    /// Checks that the rows fit `inputs`. A name that only one of the two has is ignored.
    pub fn check_columns(&self, inputs: &ModelInputs) -> Result<(), SelfTestError> {
        if self.width() != inputs.columns.len() {
            return Err(SelfTestError::Width { width: self.width(), columns: inputs.columns.len() });
        }
        for (column, field) in inputs.columns.iter().map(ToString::to_string).enumerate() {
            if let Some(trained) =
                self.fields.iter().position(|name| *name == field).filter(|trained| *trained != column)
            {
                return Err(SelfTestError::FieldOrder { field, trained, column });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn with(key: &str, value: Value) -> SelfTest {
        let mut test = json!({"inputs": [[1, true], [null, 2.5]], "outputs": {"y": [[0, 1000], [false, 1]]}});
        test[key] = value;
        serde_json::from_value(test).unwrap()
    }

    #[test]
    fn model_self_test_with_invalid_dimensions_is_rejected_with_the_reason() {
        assert_eq!(with("tolerance", json!(0)).check(), Ok(()));
        let long = "y".repeat(OUTPUT_NAME_BYTES_MAX + 1);
        for (key, value, words) in [
            ("inputs", json!([]), "0 rows"),
            ("inputs", json!(vec![[1]; ROWS_MAX + 1]), "65 rows, expected 1 to 64"),
            ("inputs", json!([[], []]), "empty"),
            ("inputs", json!([[1], [1, 2]]), "differ in length"),
            ("inputs", json!([[1], [1e39]]), "32-bit float"),
            ("outputs", json!({}), "0 outputs"),
            ("outputs", json!({"a": [], "b": [], "c": [], "d": [], "e": []}), "5 outputs"),
            ("outputs", json!({long: [1, 2]}), "name over 128 bytes"),
            ("outputs", json!({"y": [1]}), "1 answers in output \"y\" for 2 rows"),
            ("outputs", json!({"y": [1, [1, 2]]}), "differ in length"),
            ("outputs", json!({"y": [[], []]}), "empty"),
            ("fields", json!(["a"]), "1 fields for rows of 2"),
            ("tolerance", json!(1), "tolerance 1,"),
            ("tolerance", json!(-0.5), "tolerance -0.5,"),
        ] {
            let why = with(key, value).check().unwrap_err().to_string();
            assert!(why.contains(words), "{why}");
        }
    }

    #[test]
    fn model_self_test_flags_nan_and_outputs_beyond_relative_tolerance() {
        let differing = |test: &SelfTest, actual: [f32; 4]| -> Vec<(usize, usize, bool)> {
            test.mismatches(&test.outputs["y"], &actual).iter().map(|m| (m.row, m.column, m.has_gap)).collect()
        };
        let test = with("tolerance", Value::Null);
        assert_eq!(test.rows(-1.0), [1.0, 1.0, -1.0, 2.5]);
        assert_eq!(differing(&test, [0.00005, 1000.05, 0.0, 1.0]), []);
        assert_eq!(differing(&test, [0.0, 1000.2, 0.0002, 7.0]), [(0, 1, false), (1, 0, true)]);
        assert_eq!(differing(&test, [0.0, 1000.0, 0.0, f32::NAN]), [(1, 1, true)]);
        assert_eq!(differing(&with("tolerance", json!(0.01)), [0.0, 1000.2, 0.0002, 1.0]), []);
    }

    #[test]
    fn model_self_test_detects_input_fields_configured_in_wrong_order() {
        let test = with("fields", json!(["load", "rpm"]));
        let check = |columns: &[&str]| test.check_columns(&ModelInputs::of(columns));
        assert_eq!([check(&["load", "rpm"]), check(&["last", "drehzahl"])], [Ok(()), Ok(())]);
        assert_eq!(
            check(&["rpm", "load"]),
            Err(SelfTestError::FieldOrder { field: "rpm".into(), trained: 1, column: 0 })
        );
        assert_eq!(check(&["load"]), Err(SelfTestError::Width { width: 2, columns: 1 }));
    }
}
