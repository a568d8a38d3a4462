//! Runs ONNX models with tract. Only the selected output is computed, and no external files are read.

use tract_onnx::prelude::*;

use super::engine::{Engine, GapRule, ModelShape};
use super::error::EngineError;
use super::graph::GraphBuilder;
use super::model_file::ModelFile;
use super::{ml_operators, standard_operators, trees};

type RunnableOnnx = Arc<TypedRunnableModel>;

/// A loaded ONNX model. It scores rows in batches if the model allows it, otherwise one at a time.
struct Onnx {
    plan: RunnableOnnx,
    columns: usize,
    output: String,
    column: Option<usize>,
    /// Whether rows must be scored one at a time, because the first dimension is fixed or tract cannot make it
    /// symbolic.
    single: bool,
}

/// Loads an ONNX model from `bytes`. The model must have exactly one input, with `shape.columns` columns.
pub fn open(bytes: &[u8], shape: &ModelShape) -> Result<Box<dyn Engine>, EngineError> {
    let file = ModelFile::parse(bytes)?;
    let output = file.check(shape)?.to_owned();
    let takes_one_row = file.takes_one_row;
    drop(file);
    let mut parsed = parse(bytes)?;
    parsed.select_outputs_by_name([&output])?;
    check_implemented(&parsed)?;
    let batched = if takes_one_row { None } else { prepare(parsed.clone(), shape, true).ok() };
    let single = batched.is_none();
    let plan = match batched {
        Some(plan) => plan,
        None => prepare(parsed, shape, false)?,
    };
    Ok(Box::new(Onnx { plan, columns: shape.columns, output, column: shape.column, single }))
}

/// Returns how the tree ensembles of the ONNX model in `bytes` handle missing values.
pub fn gap_rule(bytes: &[u8]) -> GapRule {
    let graph = tract_onnx::onnx().proto_model_for_read(&mut &*bytes).ok().and_then(|model| model.graph);
    graph.as_ref().map_or(GapRule::Unknown, trees::gap_rule)
}

fn parse(bytes: &[u8]) -> TractResult<InferenceModel> {
    // Loading from memory gives tract no base path, so it cannot read external weight files.
    let mut onnx = tract_onnx::onnx();
    // The forms that `ml_operators` does not rewrite must fail the load. tract's own differ from ONNX Runtime's.
    for operator in ["LinearClassifier", "LinearRegressor", "Normalizer"] {
        onnx.op_register.0.remove(operator);
    }
    let mut model = onnx.proto_model_for_read(&mut &*bytes)?;
    if let Some(graph) = &mut model.graph {
        let mut builder = GraphBuilder::default();
        standard_operators::rewrite(graph, &mut builder);
        ml_operators::rewrite(graph, &mut builder);
    }
    onnx.model_for_proto_model(&model)
}

/// Names an operator that the output needs, but that `ml_operators` could not rewrite in this form.
fn check_implemented(model: &InferenceModel) -> Result<(), EngineError> {
    for step in model.eval_order()? {
        if let Some(operator) = model.nodes[step].op.name().strip_prefix("Unimplemented(") {
            return Err(EngineError::UnknownOperator(format!("{} in this form", operator.trim_end_matches(')'))));
        }
    }
    Ok(())
}

fn prepare(model: InferenceModel, shape: &ModelShape, batched: bool) -> Result<RunnableOnnx, EngineError> {
    let rows = if batched { model.symbols.sym("N").to_dim() } else { 1.to_dim() };
    let input = InferenceFact::dt_shape(f32::datum_type(), [rows, shape.columns.to_dim()]);
    Ok(model.with_input_fact(0, input)?.into_optimized()?.into_runnable()?)
}

impl Engine for Onnx {
    fn run(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, EngineError> {
        self.run_rows(rows, count, |numbers, width, scores| {
            let column = self.column.unwrap_or(width - 1);
            if column >= width {
                return Err(EngineError::OutputColumn { width, column });
            }
            scores.extend(numbers.iter().skip(column).step_by(width));
            Ok(())
        })
    }

    fn run_all_columns(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, EngineError> {
        self.run_rows(rows, count, |numbers, _, all| {
            all.extend_from_slice(numbers);
            Ok(())
        })
    }

    fn output_name(&self) -> Option<&str> {
        Some(&self.output)
    }
}

impl Onnx {
    /// Runs the model on `count` input rows and collects the results.
    ///
    /// After each run, `keep` is called with the output and its column count, and appends the values to return.
    fn run_rows(
        &self,
        rows: &[f32],
        count: usize,
        keep: impl Fn(&[f32], usize, &mut Vec<f32>) -> Result<(), EngineError>,
    ) -> Result<Vec<f32>, EngineError> {
        if rows.len() != count * self.columns {
            return Err(EngineError::RowWidth);
        }
        let mut kept = Vec::with_capacity(count);
        let batch = if self.single { 1 } else { count };
        for rows in rows.chunks((batch * self.columns).max(1)) {
            let input = Tensor::from_shape(&[batch, self.columns], rows)?;
            let output = self.plan.run(tvec!(input.into_tvalue()))?;
            let output = output.first().ok_or(EngineError::NoResult)?;
            let output = output.cast_to::<f32>()?;
            let width = match output.shape() {
                [rows] if *rows == batch => 1,
                [rows, width] if *rows == batch && *width > 0 => *width,
                shape => return Err(EngineError::OutputShape { shape: shape.to_vec(), rows: batch }),
            };
            keep(output.try_as_plain_ram()?.as_slice::<f32>()?, width, &mut kept)?;
        }
        Ok(kept)
    }
}

impl From<TractError> for EngineError {
    /// Keeps only the last cause. The others name tract's passes and rules, which help nobody who exports a model.
    fn from(error: TractError) -> Self {
        const CHARACTERS_MAX: usize = 120;
        let cause: String = error.root_cause().to_string().replace('\n', " ").chars().take(CHARACTERS_MAX).collect();
        Self::Runtime(format!(
            "its operators do not work on these rows; check the number of inputs, and export it with 32-bit floats, \
             a dynamic batch size and opset 18 (the runtime says: {cause})"
        ))
    }
}
