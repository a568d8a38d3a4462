//! Reads the file of `--self-test`, and tests an ONNX model before it is signed or published.

use std::path::Path;

use crate::terminal::error::CliError;
use crate::terminal::files::read;
use crate::terminal::progress::ProgressGuard;
use tidegate_analytics::inference::engine::{self, BUILT_IN};
use tidegate_analytics::inference::self_test;
use tidegate_common::event::repair::repair;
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
    let json = read(path, SELF_TEST_BYTES_MAX)?;
    // Python's `json` module writes missing values as `NaN`.
    let json = repair(&json).map_or_else(|| json.to_vec(), |(repaired, _)| repaired);
    let test: SelfTest = serde_json::from_slice(&json).map_err(|e| invalid(format!("cannot be parsed: {e}")))?;
    test.check().map_err(|error| invalid(error.to_string()))?;
    Ok(test)
}

/// Loads an ONNX model as a gateway would, runs the manifest's self-test, and prints result and warnings to stderr.
pub(super) fn run(manifest: &Manifest, file: &Path) -> Result<(), CliError> {
    if manifest.format != Format::Onnx {
        return Ok(());
    }
    let _progress = ProgressGuard::start("testing the model");
    let test = manifest.self_test.as_ref();
    let refuse = |reason: &dyn std::fmt::Display| {
        let remedy = "if another program on the gateway runs it, pass --format opaque";
        CliError::usage(format!("{}: a gateway cannot load this model: {reason}\n({remedy})", file.display()))
    };
    let bytes = engine::read(file).map_err(|error| refuse(&error))?;
    engine::check_loadable(&bytes).map_err(|error| refuse(&error))?;
    if !cfg!(feature = "inference") {
        eprintln!(
            "warning: the model was not run, because this build of tidegate has no inference; gateways test it when \
             they load it"
        );
    } else if let Some(inputs) = &manifest.inputs {
        engine::check_inputs(&bytes, inputs).map_err(|error| refuse(&error))?;
    }
    if manifest.inputs.is_none() {
        eprintln!("warning: the model has no inputs, so no gateway scores events with it; pass --inputs");
    }
    if let Some(test) = test.filter(|_| cfg!(feature = "inference")) {
        self_test::run(test, manifest.inputs.as_ref(), &bytes, BUILT_IN)
            .map_err(|e| CliError::usage(format!("{}: {e}", file.display())))?;
        eprintln!("the self-test passed: {} rows have the answers from training", test.inputs.len());
    }
    let scores_gaps = manifest.inputs.as_ref().is_none_or(|inputs| inputs.missing.is_some());
    let gap_rule = if scores_gaps { engine::gap_rule(&bytes) } else { engine::GapRule::Unknown };
    for warning in self_test::warnings_for_author(test, gap_rule) {
        eprintln!("warning: {warning}");
    }
    Ok(())
}
