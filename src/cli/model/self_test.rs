//! Reads the file of `--self-test`, and tests an ONNX model before it is signed or published.

use std::path::Path;

use regex_lite::{Captures, Regex};

use crate::shared::error::CliError;
use crate::shared::files::read;
use tidegate_edge::inference::engine::{self, BUILT_IN, FILE_BYTES_MAX, GapRule};
use tidegate_edge::inference::self_test;
use tidegate_fleet::manifest::{Format, Manifest};
use tidegate_fleet::self_test::SelfTest;

/// Maximum size of a self-test file in bytes. Indentation and long numbers make it larger than it is in the manifest.
const SELF_TEST_BYTES_MAX: usize = 1 << 20;

pub(super) fn read_file(path: &Path) -> Result<SelfTest, CliError> {
    let invalid = |why: String| {
        CliError::usage(format!(
            "{}: the self-test {why}; docs/reference/model-reference.md describes the format",
            path.display()
        ))
    };
    let text = nan_to_null(&String::from_utf8_lossy(&read(path, SELF_TEST_BYTES_MAX)?));
    let test: SelfTest = serde_json::from_str(&text).map_err(|e| invalid(format!("cannot be parsed: {e}")))?;
    test.check().map_err(invalid)?;
    Ok(test)
}

/// Replaces `NaN` outside of strings with `null`. Python's `json` module writes missing values as `NaN`, which is not
/// valid JSON.
fn nan_to_null(text: &str) -> String {
    let Ok(string_or_nan) = Regex::new(r#""(?:[^"\\]|\\.)*"|NaN"#) else { return text.to_owned() };
    let replace = |found: &Captures<'_>| if &found[0] == "NaN" { "null".to_owned() } else { found[0].to_owned() };
    string_or_nan.replace_all(text, replace).into_owned()
}

/// Runs the manifest's self-test on the model file, and prints the result and any warnings to stderr.
pub(super) fn run(manifest: &Manifest, file: &Path) -> Result<(), CliError> {
    if manifest.format != Format::Onnx {
        return Ok(());
    }
    let test = manifest.self_test.as_ref();
    if manifest.size > FILE_BYTES_MAX {
        eprintln!(
            "warning: the model was not tested, because built-in inference runs files of at most {FILE_BYTES_MAX} bytes"
        );
        return Ok(());
    }
    let mut gap_rule = GapRule::Unknown;
    if cfg!(feature = "inference") {
        let bytes = engine::read(file).map_err(CliError::usage)?;
        gap_rule = engine::gap_rule(&bytes);
        if let Some(test) = test {
            self_test::run(test, &bytes, BUILT_IN).map_err(|e| CliError::usage(format!("{}: {e}", file.display())))?;
            eprintln!("the self-test passed: {} rows have the answers from training", test.inputs.len());
        }
    } else if test.is_some() {
        eprintln!(
            "warning: the self-test was not run, because this build of tidegate has no inference; gateways run it when \
             they load the model"
        );
    }
    for warning in self_test::warnings_for_author(test, gap_rule) {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_self_test_input_converts_nan_to_null_outside_json_strings() {
        assert_eq!(nan_to_null(r#"{"a\"NaN":[NaN,1],"NaN":NaN}"#), r#"{"a\"NaN":[null,1],"NaN":null}"#);
    }
}
