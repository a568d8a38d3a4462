//! Tests scoring with the real models in `tests/data/models`, which the script in that directory generates.

use serde_json::Value;

use super::switch::under_load;
use super::*;
use crate::inference::engine::{self, BUILT_IN};
use crate::inference::model_file::OPERATORS;

fn file(name: &str) -> Vec<u8> {
    fs::read(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/data/models")).join(name)).unwrap()
}

fn shape(columns: usize) -> ModelShape {
    ModelShape { columns, output: None, column: None }
}

fn open(name: &str, shape: &ModelShape) -> Result<Box<dyn Engine>, EngineError> {
    BUILT_IN(&file(name), shape)
}

fn refused(name: &str, shape: &ModelShape) -> String {
    match open(name, shape).and_then(|mut engine| engine.run(&vec![0.0; shape.columns], 1)) {
        Ok(scores) => panic!("{name} gives {scores:?}"),
        Err(error) => error.to_string(),
    }
}

#[test]
fn onnx_model_scores_match_singly_and_in_batches() {
    for name in ["sum.onnx", "one-row.onnx"] {
        let mut model = open(name, &shape(2)).unwrap();
        for count in [1, 2, 3, 64, 1] {
            let rows: Vec<f32> = (0..count * 2).map(|i| i as f32).collect();
            let expected: Vec<f32> = rows.chunks(2).map(|row| row[0] + row[1]).collect();
            assert_eq!(engine::run(model.as_mut(), &rows, count), Ok(expected), "{name}");
        }
    }
}

#[test]
fn onnx_scores_match_scikit_learn() {
    let expected: Value = serde_json::from_slice(&file("expected.json")).unwrap();
    let numbers = |value: &Value| -> Vec<f32> {
        value.as_array().unwrap().iter().map(|number| number.as_f64().unwrap() as f32).collect()
    };
    let rows: Vec<f32> = expected["rows"].as_array().unwrap().iter().flat_map(numbers).collect();
    for name in ["forest", "network"] {
        let shape = ModelShape { columns: 2, output: Some("probabilities".to_owned()), column: Some(1) };
        let mut model = open(&format!("{name}.onnx"), &shape).unwrap();
        let scores = engine::run(model.as_mut(), &rows, rows.len() / 2).unwrap();
        for (score, expected) in scores.iter().zip(numbers(&expected[name])) {
            assert!((score - expected).abs() < 1e-5, "{name}: {score} instead of {expected}");
        }
    }
}

#[test]
fn default_exports_of_scikit_learn_pipelines_agree_with_onnx_runtime() {
    for name in ["logistic", "logistic-double", "logistic-words", "regressor", "isolation"] {
        let model = file(&format!("{name}.onnx"));
        let test = serde_json::from_slice(&file(&format!("{name}.json"))).unwrap();
        engine::check_loadable(&model).expect(name);
        crate::inference::self_test::run(&test, None, &model, BUILT_IN).expect(name);
    }
}

#[test]
fn exponentials_and_64_bit_models_give_their_reference_answers() {
    for name in ["activations-12", "activations-13", "activations-18", "mixture", "clusters-double", "network-double"] {
        let test = serde_json::from_slice(&file(&format!("{name}.json"))).unwrap();
        crate::inference::self_test::run(&test, None, &file(&format!("{name}.onnx")), BUILT_IN).expect(name);
    }
}

#[test]
fn tract_has_every_standard_operator_of_the_list() {
    let registered = tract_onnx::onnx().op_register.0;
    let lines = OPERATORS.lines().filter(|line| line.starts_with(char::is_uppercase));
    let names: Vec<&str> = lines.filter_map(|line| line.split(' ').next()).collect();
    assert!(names.contains(&"Gemm"));
    for name in names {
        assert!(registered.contains_key(name), "{name}");
    }
}

#[test]
fn linear_classifier_in_a_form_that_is_not_rewritten_is_refused() {
    let error = refused("one-margin.onnx", &shape(2));
    assert!(error.contains("LinearClassifier in this form"), "{error}");
}

#[test]
fn value_within_the_graph_is_no_output() {
    let inner = ModelShape { output: Some("sum".to_owned()), ..shape(2) };
    assert!(matches!(open("log.onnx", &inner), Err(EngineError::UnknownOutput { .. })));
}

#[test]
fn model_that_no_gateway_can_load_is_refused_with_its_reason() {
    for (name, reason) in [
        ("outside.onnx", "second file"),
        ("svm.onnx", "SVMRegressor"),
        ("random.onnx", "Bernoulli"),
        ("spectrum.onnx", "dft_length"),
        ("make.py", "not an ONNX"),
    ] {
        let error = engine::check_loadable(&file(name)).unwrap_err().to_string();
        assert!(error.contains(reason), "{name}: {error}");
    }
}

#[test]
fn onnx_model_that_mismatches_configuration_is_rejected_with_reason() {
    assert!(refused("sum.onnx", &shape(3)).contains("2 columns"), "{}", refused("sum.onnx", &shape(3)));
    let output = |name: &str| ModelShape { output: Some(name.to_owned()), ..shape(2) };
    assert!(!refused("sum.onnx", &output("nothing")).is_empty());
    let column = ModelShape { column: Some(1), ..shape(2) };
    assert!(refused("sum.onnx", &column).contains("column"), "{}", refused("sum.onnx", &column));
}

#[test]
fn onnx_loader_survives_damaged_model_files() {
    let good = file("forest.onnx");
    assert!(BUILT_IN(b"", &shape(2)).is_err());
    for cut in (0..good.len()).step_by(97) {
        // Some truncated files are still valid models; the test only requires that the call returns.
        let _ = BUILT_IN(&good[..cut], &shape(2)).map(|mut model| model.run(&[0.0, 0.0], 1));
    }
}

#[tokio::test]
async fn event_gets_no_score_when_model_returns_nan_or_negative_infinity() {
    let site = Site::with(BUILT_IN, vec![anomaly()]);
    site.switch("current", 1, &file("log.onnx"));
    site.set().await;
    for (a, scored) in [(2.0, true), (-3.0, false), (0.0, false)] {
        assert_eq!(attribute(&site.score_one(a, 0.0).await, SCORE).is_some(), scored, "log {a}");
    }
    assert_eq!(site.unscored("active", "not-finite"), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn onnx_models_are_switched_under_load() {
    let config = anomaly();
    let site = Site::with(BUILT_IN, vec![config]);
    let of = |n| file(if n % 2 == 0 { "network.onnx" } else { "forest.onnx" });
    let report = under_load(&site, &of, 2.0, 1000.0).await;
    assert_eq!(report.unscored, 0);
    assert!(report.versions.len() >= 2, "{:?}", report.versions);
}
