//! Interface to the inference runtime, which computes one score for each row of numbers.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use tidegate_common::sys::files;
use tidegate_common::sys::tasks::panic_message;

/// Maximum size of a model file in bytes. Loading needs several times as much memory, and two versions are loaded
/// during a switch.
pub const FILE_BYTES_MAX: u64 = 32 << 20;

/// A loaded model, ready to run. It stays on the thread that loaded it.
pub trait Engine {
    /// Scores `count` rows, stored consecutively in `rows`. The result is not validated.
    fn run(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, String>;

    /// Like [`Engine::run`], but returns all columns of the output that holds the score, row by row.
    fn run_all_columns(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, String> {
        self.run(rows, count)
    }

    /// Returns the name of the output that holds the score.
    fn output_name(&self) -> Option<&str> {
        None
    }
}

/// How the tree ensembles in a model file handle missing values (NaN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapRule {
    /// NaN handling is unknown, because the model contains no decision trees or this build cannot parse it.
    Unknown,
    /// The model contains decision trees in which each node specifies the branch to take for a missing value (NaN).
    TreesWithRule,
    /// The model contains decision trees that take the same branch at every node for a missing value (NaN).
    TreesWithoutRule,
}

/// The number of input features of an ONNX model, and the output tensor and column that hold its score.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelShape {
    pub columns: usize,
    /// Name of the output that contains the score, or `None` for the last output.
    pub output: Option<String>,
    /// Index of the score column in that output, or `None` for the last column.
    pub column: Option<usize>,
}

/// Function that loads an [`Engine`] from the contents of a model file.
pub type EngineFactory = fn(&[u8], &ModelShape) -> Result<Box<dyn Engine>, String>;

/// Default engine factory, which runs ONNX models with the tract library.
#[cfg(feature = "inference")]
pub const BUILT_IN: EngineFactory = super::onnx::open;

/// Stub for builds without the `inference` feature. It always returns an error.
#[cfg(not(feature = "inference"))]
pub const BUILT_IN: EngineFactory = |_, _| Err("this build of tidegate does not support inference".to_owned());

#[cfg(feature = "inference")]
pub use super::onnx::gap_rule;

/// Returns [`GapRule::Unknown`], because this build cannot read ONNX files.
#[cfg(not(feature = "inference"))]
pub fn gap_rule(_: &[u8]) -> GapRule {
    GapRule::Unknown
}

/// Checks that a gateway can load the ONNX model in `bytes`. A build without inference sees only the file's structure.
pub fn check_loadable(bytes: &[u8]) -> Result<(), String> {
    super::model_file::check(bytes)?;
    #[cfg(feature = "inference")]
    catch_panic(|| super::onnx::try_out(bytes))?;
    Ok(())
}

pub fn read(path: &Path) -> Result<Vec<u8>, String> {
    files::read_at_most(path, FILE_BYTES_MAX)
        .map_err(|e| format!("cannot read model file {}: {e}", path.display()))?
        .ok_or_else(|| format!("model file {} exceeds the limit of {FILE_BYTES_MAX} bytes", path.display()))
}

/// Runs the engine and checks that it returns exactly one score per row. Scores may be NaN or infinite.
pub fn run(engine: &mut dyn Engine, rows: &[f32], count: usize) -> Result<Vec<f32>, String> {
    let scores = engine.run(rows, count)?;
    match scores.len() {
        given if given == count => Ok(scores),
        given => Err(format!("the model returned {given} scores for {count} rows")),
    }
}

pub(super) fn catch_panic<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|panic| Err(format!("the model panicked: {}", panic_message(panic.as_ref()))))
}
