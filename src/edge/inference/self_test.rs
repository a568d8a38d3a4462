//! Runs the self-test of a model's manifest, and warns about what no self-test covers. [pure]
//!
//! The command line and the gateway run the same test. A gateway adds what only it knows: the order of its fields, and
//! the value that it uses for a gap.

use super::engine::{self, Engine, EngineFactory, GapRule, ModelShape, catch_panic};
use tidegate_config::edge::Inference;
use tidegate_config::inference::Missing;
use tidegate_fleet::self_test::{Answer, Mismatch, SelfTest};

/// Prefix of all error messages from a model's self-test.
const FAILED: &str = "the self-test failed";

/// Returns whether a model was refused because of its self-test, given the error from loading it.
pub fn is_failure(error: &str) -> bool {
    error.starts_with(FAILED)
}

/// Runs a self-test on a model file without a gateway's configuration.
pub fn run(test: &SelfTest, bytes: &[u8], open: EngineFactory) -> Result<(), String> {
    let gap = test.missing.unwrap_or(f32::NAN);
    test.outputs.iter().try_for_each(|output| load_and_compare(test, output, gap, bytes, open))
}

/// Runs a model's self-test with the input settings from `config`. `serving` is the engine that will score events.
pub fn run_as_configured(
    test: &SelfTest,
    config: &Inference,
    serving: &mut dyn Engine,
    bytes: &[u8],
    open: EngineFactory,
) -> Result<(), String> {
    let (width, fields) = (test.width(), config.fields.len());
    if width != fields {
        return Err(format!(
            "{FAILED}: its rows have {width} values, but inference.fields lists {fields}; list the fields of training"
        ));
    }
    if let Some((field, column, trained)) = test.misplaced_field(&config.fields) {
        return Err(format!(
            "{FAILED}: {field:?} is column {column} of inference.fields, but was column {trained} in training; list \
             the fields in the order of training"
        ));
    }
    let gap = config.missing.map(Missing::value).or(test.missing).unwrap_or(f32::NAN);
    test.outputs.iter().try_for_each(|output| match serving.output_name() == Some(output.0.as_str()) {
        true => compare(test, output, gap, serving),
        false => load_and_compare(test, output, gap, bytes, open),
    })
}

/// Returns warnings about cases that a model's self-test does not cover, such as missing input values.
pub fn warnings_for_author(test: Option<&SelfTest>, gap_rule: GapRule) -> Vec<String> {
    let mut warnings = weaknesses(test);
    if gap_rule != GapRule::Unknown && !test.is_some_and(SelfTest::has_gap) {
        warnings.push(untested_gaps(gap_rule));
    }
    warnings
}

/// Returns warnings about what a model's self-test leaves untested with this gateway's configuration.
///
/// `serving` is the engine loaded from `bytes`.
pub fn warnings_for_gateway(
    test: Option<&SelfTest>,
    config: &Inference,
    serving: &dyn Engine,
    bytes: &[u8],
) -> Vec<String> {
    let mut warnings = weaknesses(test);
    if let (Some(test), Some(output)) = (test, serving.output_name())
        && !test.outputs.contains_key(output)
    {
        warnings.push(format!(
            "the self-test has no answers for the output {output:?}, which holds the score; add them to the next version"
        ));
    }
    if config.missing.is_some() && !test.is_some_and(SelfTest::has_gap) {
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
            "the model's trees have no rule for missing values (skl2onnx drops it from scikit-learn's forests)"
        }
        GapRule::TreesWithRule => {
            "the model's trees have a rule for missing values that applies only with inference.missing = \"nan\""
        }
        GapRule::Unknown => "inference.missing may differ from what training used for missing values",
    };
    format!(
        "{risk}, and no self-test row has a gap; add such a row, or leave inference.missing unset so that events with \
         gaps are not scored"
    )
}

/// The name of a model output and its expected values.
type Output<'t> = (&'t String, &'t Vec<Answer>);

fn load_and_compare(
    test: &SelfTest,
    output: Output<'_>,
    gap: f32,
    bytes: &[u8],
    open: EngineFactory,
) -> Result<(), String> {
    let shape = ModelShape { columns: test.width(), output: Some(output.0.clone()), column: None };
    let mut engine = catch_panic(|| open(bytes, &shape)).map_err(|why| cannot_compute(output.0, &why))?;
    compare(test, output, gap, engine.as_mut())
}

/// Checks that the model produces the self-test's expected outputs.
///
/// Runs the rows individually and as a batch, because a gateway does both.
fn compare(test: &SelfTest, (name, answers): Output<'_>, gap: f32, engine: &mut dyn Engine) -> Result<(), String> {
    let (rows, count, width) = (test.rows(gap), test.inputs.len(), test.width().max(1));
    let columns = answers.first().map_or(0, |answer| answer.columns().len());
    for batch in [1, count.max(1)] {
        let mut actual = Vec::new();
        for rows in rows.chunks(batch * width) {
            let values = catch_panic(|| engine.run_all_columns(rows, batch));
            actual.extend(values.map_err(|why| cannot_compute(name, &why))?);
        }
        if actual.len() != count * columns {
            return Err(format!(
                "{FAILED}: output {name:?} has {} values per row, but the self-test has {columns}; give all columns \
                 of the output",
                actual.len() / count.max(1)
            ));
        }
        let mismatches = test.mismatches(answers, &actual);
        // A row without a gap goes first, so that gaps are blamed only if nothing else differs.
        let Some(&Mismatch { row, column, expected, actual, has_gap }) = mismatches.iter().min_by_key(|m| m.has_gap)
        else {
            continue;
        };
        let remedy = match (batch > 1, has_gap) {
            (true, _) => "each row alone is right, so export a model that scores the rows of a batch separately".into(),
            (false, true) => format!(
                "only rows with a gap differ, and the model received {gap} for each gap (see \"Missing values\" in \
                 docs/reference/inference.md)"
            ),
            (false, false) => "check the export (see \"Known exports\" in docs/reference/inference.md)".to_owned(),
        };
        return Err(format!(
            "{FAILED} for {} of {count} rows: row {row}, output {name:?}, column {column}: expected {expected}, got \
             {actual}; {remedy}",
            mismatches.len()
        ));
    }
    Ok(())
}

fn cannot_compute(output: &str, why: &str) -> String {
    format!("{FAILED}: cannot compute the output {output:?}: {why}")
}
