//! Runs the self-test of a model's manifest, and warns about what no self-test covers. `[pure]`
//!
//! The command line and the gateway run the same test.

use super::engine::{self, Engine, EngineFactory, GapRule, ModelShape, catch_panic};
use super::error::EngineError;
use tidegate_fleet::inputs::ModelInputs;
use tidegate_fleet::self_test::{Answer, Mismatch, SelfTest};

/// Prefix of all error messages from a model's self-test.
const FAILED: &str = "the self-test failed";

#[derive(Debug, thiserror::Error)]
pub enum SelfTestError {
    #[error("{FAILED}: cannot compute the output {output:?}: {error}")]
    Engine { output: String, error: EngineError },
    #[error(
        "{FAILED}: output {output:?} has {actual} values per row, but the self-test has {expected}; give all columns \
         of the output"
    )]
    ColumnCount { output: String, actual: usize, expected: usize },
    #[error(
        "{FAILED} for {wrong_rows} of {rows} rows: row {}, output {output:?}, column {}: expected {}, got {}; {cause}",
        .example.row,
        .example.column,
        .example.expected,
        .example.actual
    )]
    WrongAnswers { output: String, wrong_rows: usize, rows: usize, example: Mismatch, cause: LikelyCause },
    #[error(
        "the self-test has no answers for the output {output:?}, which holds the score; add them, or set score_output \
         in the inputs"
    )]
    ScoreUntested { output: String },
}

/// The likely cause of wrong answers, with its remedy.
#[derive(Debug, thiserror::Error)]
pub enum LikelyCause {
    #[error("each row alone is right, so export a model that scores the rows of a batch separately")]
    Batching,
    #[error(
        "only rows with a gap differ, and the model received {0} for each gap (see \"Missing values\" in \
         docs/reference/inference.md)"
    )]
    GapValue(f32),
    #[error("check the export (see \"If the self-test fails\" in docs/reference/inference.md)")]
    Export,
}

/// Runs a self-test on a model file. A gap in its rows becomes what `inputs` say, or else NaN.
pub fn run(
    test: &SelfTest,
    inputs: Option<&ModelInputs>,
    bytes: &[u8],
    open: EngineFactory,
) -> Result<(), SelfTestError> {
    let gap = inputs.and_then(ModelInputs::missing_value).unwrap_or(f32::NAN);
    for (name, answers) in &test.outputs {
        OutputTest { test, name, answers, gap }.load_and_compare(bytes, open)?;
    }
    Ok(())
}

/// Like [`run`], but tests the output with the score on `serving`, the engine that will score events.
pub fn run_on_gateway(
    test: &SelfTest,
    inputs: &ModelInputs,
    serving: &mut dyn Engine,
    bytes: &[u8],
    open: EngineFactory,
) -> Result<(), SelfTestError> {
    let gap = inputs.missing_value().unwrap_or(f32::NAN);
    for (name, answers) in &test.outputs {
        let output = OutputTest { test, name, answers, gap };
        if serving.output_name() == Some(name.as_str()) {
            output.compare(serving)?;
        } else {
            output.load_and_compare(bytes, open)?;
        }
    }
    Ok(())
}

/// Returns warnings about cases that a model's self-test does not cover, such as missing input values.
pub fn warnings_for_author(test: Option<&SelfTest>, gap_rule: GapRule) -> Vec<String> {
    let mut warnings = weaknesses(test);
    if gap_rule != GapRule::Unknown && !test.is_some_and(SelfTest::has_gap) {
        warnings.push(untested_gaps(gap_rule));
    }
    warnings
}

/// Returns warnings about what a model's self-test leaves untested with its `inputs`.
///
/// `serving` is the engine loaded from `bytes`.
pub fn warnings_for_gateway(
    test: Option<&SelfTest>,
    inputs: &ModelInputs,
    serving: &dyn Engine,
    bytes: &[u8],
) -> Vec<String> {
    let mut warnings = weaknesses(test);
    if let (Some(test), Some(output)) = (test, serving.output_name())
        && !test.outputs.contains_key(output)
    {
        warnings.push(format!(
            "the self-test has no answers for the output {output:?}, which holds the score; add them to the next \
             version"
        ));
    }
    if inputs.missing.is_some() && !test.is_some_and(SelfTest::has_gap) {
        warnings.push(untested_gaps(engine::gap_rule(bytes)));
    }
    warnings
}

fn weaknesses(test: Option<&SelfTest>) -> Vec<String> {
    let Some(test) = test else {
        return vec![
            "the model has no self-test, so nothing compares its answers with those from training; publish it with \
             --self-test (docs/reference/inference.md)"
                .to_owned(),
        ];
    };
    let constant = test.outputs.iter().filter(|(_, answers)| answers.iter().all(|a| Some(a) == answers.first()));
    let warning = |(output, _): (&String, _)| {
        format!(
            "every row of the self-test has the same answer in output {output:?}, so a model that ignores its input \
             would pass; add rows with other answers"
        )
    };
    constant.map(warning).collect()
}

fn untested_gaps(gap_rule: GapRule) -> String {
    let risk = match gap_rule {
        GapRule::TreesWithoutRule => {
            "the model's trees have no rule for missing values (skl2onnx 1.19 drops it from scikit-learn's forests)"
        }
        GapRule::TreesWithRule => {
            "the model's trees have a rule for missing values that applies only if its inputs set missing to \"nan\""
        }
        GapRule::Unknown => "the substitute for missing inputs may differ from that of training",
    };
    format!(
        "{risk}, and no self-test row has a gap; add such a row, or leave missing unset in the inputs so that events with \
         gaps are not scored"
    )
}

/// The part of a self-test that concerns one output of the model.
struct OutputTest<'t> {
    test: &'t SelfTest,
    name: &'t str,
    answers: &'t [Answer],
    /// The value that stands for a missing input.
    gap: f32,
}

impl OutputTest<'_> {
    fn load_and_compare(&self, bytes: &[u8], open: EngineFactory) -> Result<(), SelfTestError> {
        let shape = ModelShape { columns: self.test.width(), output: Some(self.name.to_owned()), column: None };
        let mut engine = catch_panic(|| open(bytes, &shape)).map_err(|error| self.cannot_compute(error))?;
        self.compare(engine.as_mut())
    }

    /// Checks that the model gives the expected answers. It gets the rows singly and as a batch, as on a gateway.
    fn compare(&self, engine: &mut dyn Engine) -> Result<(), SelfTestError> {
        let rows = self.test.inputs.len();
        let columns = self.answers.first().map_or(0, |answer| answer.columns().len());
        for batch_rows in [1, rows.max(1)] {
            let actual = self.compute(engine, batch_rows)?;
            let output = self.name.to_owned();
            if actual.len() != rows * columns {
                let actual = actual.len() / rows.max(1);
                return Err(SelfTestError::ColumnCount { output, actual, expected: columns });
            }
            let mismatches = self.test.mismatches(self.answers, &actual);
            let wrong_rows = mismatches.len();
            // A row without a gap goes first, so that gaps are blamed only if nothing else differs.
            let Some(example) = mismatches.into_iter().min_by_key(|mismatch| mismatch.has_gap) else { continue };
            let cause = if batch_rows > 1 {
                LikelyCause::Batching
            } else if example.has_gap {
                LikelyCause::GapValue(self.gap)
            } else {
                LikelyCause::Export
            };
            return Err(SelfTestError::WrongAnswers { output, wrong_rows, rows, example, cause });
        }
        Ok(())
    }

    /// Returns all columns of the output for all rows, which the model gets in batches of `batch_rows`.
    fn compute(&self, engine: &mut dyn Engine, batch_rows: usize) -> Result<Vec<f32>, SelfTestError> {
        let mut values = Vec::new();
        for batch in self.test.rows(self.gap).chunks(batch_rows * self.test.width().max(1)) {
            let result = catch_panic(|| engine.run_all_columns(batch, batch_rows));
            values.extend(result.map_err(|error| self.cannot_compute(error))?);
        }
        Ok(values)
    }

    fn cannot_compute(&self, error: EngineError) -> SelfTestError {
        SelfTestError::Engine { output: self.name.to_owned(), error }
    }
}
