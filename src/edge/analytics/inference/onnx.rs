//! Runs ONNX models with tract. Only the selected output is computed, and no external files are read.

use tract_onnx::prelude::*;
use tract_onnx::tract_hir::infer::Factoid;

use super::engine::{Engine, GapRule, ModelShape};
use super::error::EngineError;
use super::{ml_operators, model_file, trees};

/// Maximum width of an input that is tried out, which limits the memory for its row.
const COLUMNS_MAX: usize = 1 << 20;

type RunnableOnnx = TypedRunnableModel<TypedModel>;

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
    model_file::check(bytes)?;
    let mut parsed = parse(bytes)?;
    let output = select_output(&mut parsed, shape.output.as_deref())?;
    let declared = parsed.input_fact(0)?.shape.dims().map(|dim| dim.concretize()).collect::<Vec<_>>();
    let fixed = fixed_rows(&declared, shape.columns)?;
    let batched = if fixed { None } else { prepare(parsed.clone(), shape, true).ok() };
    let single = batched.is_none();
    let plan = match batched {
        Some(plan) => plan,
        None => prepare(parsed, shape, false)?,
    };
    Ok(Box::new(Onnx { plan, columns: shape.columns, output, column: shape.column, single }))
}

/// Checks that a gateway can load the model in `bytes` and score a row, with at least one of its outputs.
///
/// A model that does not declare its number of columns is only parsed.
pub fn try_out(bytes: &[u8]) -> Result<(), EngineError> {
    let parsed = parse(bytes)?;
    let width = parsed.input_fact(0).ok().and_then(|input| input.shape.dims().last()?.concretize()?.to_i64().ok());
    let Some(columns) = width.and_then(|n| usize::try_from(n).ok()).filter(|n| *n <= COLUMNS_MAX) else {
        return Ok(());
    };
    let score = |output: &OutletId| {
        let shape = ModelShape { columns, output: parsed.outlet_label(*output).map(str::to_owned), column: None };
        open(bytes, &shape)?.run(&vec![0.0; columns], 1).map(drop)
    };
    let (last, earlier) = parsed.outputs.split_last().ok_or(EngineError::NoOutput)?;
    let result = score(last);
    if result.is_err() && earlier.iter().rev().any(|output| score(output).is_ok()) {
        return Ok(());
    }
    result
}

/// Returns how the tree ensembles of the ONNX model in `bytes` handle missing values.
pub fn gap_rule(bytes: &[u8]) -> GapRule {
    let graph = tract_onnx::onnx().proto_model_for_read(&mut &*bytes).ok().and_then(|model| model.graph);
    graph.as_ref().map_or(GapRule::Unknown, trees::gap_rule)
}

fn parse(bytes: &[u8]) -> TractResult<InferenceModel> {
    // Loading from memory gives tract no base path, so it cannot read external weight files.
    let onnx = tract_onnx::onnx();
    let mut model = onnx.proto_model_for_read(&mut &*bytes)?;
    if let Some(graph) = &mut model.graph {
        ml_operators::rewrite(graph);
    }
    onnx.model_for_proto_model(&model)
}

/// Reduces the model to the output `name`, or to its last output. Returns the name of that output.
fn select_output(model: &mut InferenceModel, name: Option<&str>) -> Result<String, EngineError> {
    let last = model.outputs.last().copied().ok_or(EngineError::NoOutput)?;
    let Some(name) = name else {
        model.set_output_outlets(&[last])?;
        return Ok(model.outlet_label(last).unwrap_or_default().to_owned());
    };
    if model.set_output_names([name]).is_err() {
        let known = model.outputs.iter().filter_map(|output| model.outlet_label(*output)).map(str::to_owned).collect();
        return Err(EngineError::UnknownOutput { name: name.to_owned(), known });
    }
    Ok(name.to_owned())
}

/// Checks the declared input shape against `columns`, and returns whether the model is limited to one row per run.
fn fixed_rows(declared: &[Option<TDim>], columns: usize) -> Result<bool, EngineError> {
    let known: Vec<Option<i64>> = declared.iter().map(|dim| dim.as_ref().and_then(|dim| dim.to_i64().ok())).collect();
    let (rows, width) = match known[..] {
        [] => return Ok(false),
        [rows, width] => (rows, width),
        _ => return Err(EngineError::InputDimensions(known.len())),
    };
    if let Some(width) = width
        && usize::try_from(width) != Ok(columns)
    {
        return Err(EngineError::InputColumns { declared: width, given: columns });
    }
    match rows {
        None => Ok(false),
        Some(1) => Ok(true),
        Some(rows) => Err(EngineError::FixedBatch(rows)),
    }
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
            keep(output.as_slice::<f32>()?, width, &mut kept)?;
        }
        Ok(kept)
    }
}

impl From<TractError> for EngineError {
    /// Formats the error and its causes as one line of limited length.
    fn from(error: TractError) -> Self {
        const CHARACTERS_MAX: usize = 400;
        Self::Runtime(format!("{error:#}").replace('\n', " ").chars().take(CHARACTERS_MAX).collect())
    }
}
