//! Tests the self-test and its warnings with scripted models.

use serde_json::{Value, json};

use super::*;
use crate::inference::engine::GapRule;
use crate::inference::self_test::{self, SelfTestError};
use tidegate_fleet::inputs::Missing;
use tidegate_fleet::self_test::SelfTest;

/// A self-test for a model that adds its two inputs. Training replaced gaps with 10.
fn sums() -> Value {
    json!({"inputs": [[null, 1], [1, 2], [3, 4]], "outputs": {"y": [11, 3, 7]}, "fields": ["a", "b"]})
}

fn run(test: Value, model: &str, missing: Missing) -> Result<(), SelfTestError> {
    let shape = ModelShape { columns: 2, output: None, column: None };
    let test = serde_json::from_value(test).unwrap();
    let mut serving = words(model.as_bytes(), &shape).unwrap();
    let inputs = ModelInputs { missing: Some(missing), ..ModelInputs::of(&["a", "b"]) };
    self_test::run_on_gateway(&test, &inputs, serving.as_mut(), model.as_bytes(), words)
}

#[test]
fn failed_model_self_test_names_row_output_and_both_values() {
    run(sums(), "times 1", Missing::Number(10.0)).unwrap();
    for (model, told) in [
        ("times 2", "for 3 of 3 rows: row 1, output \"y\", column 0: expected 3, got 6; check the export"),
        ("nan", "expected 3, got NaN"),
        ("batch", "expected 3, got 9; each row alone is right"),
        ("few", "has 0 values per row, but the self-test has 1"),
        ("limit 5", "cannot compute the output \"y\": too much"),
        ("panic", "the model panicked"),
    ] {
        let error = run(sums(), model, Missing::Number(10.0)).unwrap_err().to_string();
        assert!(error.starts_with("the self-test failed") && error.contains(told), "{model}: {error}");
    }
}

#[test]
fn model_self_test_fails_when_features_differ_from_training() {
    for (missing, told) in [
        (Missing::Number(0.0), "expected 11, got 1; only rows with a gap differ, and the model received 0 "),
        (Missing::Nan, "the model received NaN"),
    ] {
        let error = run(sums(), "times 1", missing).unwrap_err().to_string();
        assert!(error.starts_with("the self-test failed") && error.contains(told), "{error}");
    }
}

#[test]
fn missing_or_uninformative_model_self_test_causes_a_warning() {
    let warnings = |test: Value, gap_rule| {
        let test: Option<SelfTest> = serde_json::from_value(test).unwrap();
        self_test::warnings_for_author(test.as_ref(), gap_rule).join("\n")
    };
    let without_gap = |answers: [u8; 2]| json!({"inputs": [[1], [2]], "outputs": {"y": answers}});
    assert_eq!(warnings(sums(), GapRule::TreesWithoutRule), "");
    assert_eq!(warnings(without_gap([0, 1]), GapRule::Unknown), "");
    assert!(warnings(Value::Null, GapRule::Unknown).contains("has no self-test"));
    assert!(warnings(without_gap([0, 0]), GapRule::Unknown).contains("the same answer in output \"y\""));
    assert!(warnings(without_gap([0, 1]), GapRule::TreesWithoutRule).contains("skl2onnx 1.19 drops it"));
    assert!(warnings(without_gap([0, 1]), GapRule::TreesWithRule).contains("set missing to \"nan\""));
}
