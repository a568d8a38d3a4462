//! Runs ONNX models with tract. Only the selected output is computed, and no external files are read.

use tract_onnx::prelude::*;
use tract_onnx::tract_hir::infer::Factoid;

use super::engine::{Engine, ModelShape};

type RunnableOnnx = TypedRunnableModel<TypedModel>;

/// A loaded ONNX model. It scores rows in batches if the model allows it, otherwise one at a time.
struct Onnx {
    plan: RunnableOnnx,
    columns: usize,
    column: Option<usize>,
    /// Whether rows must be scored one at a time, because the first dimension is fixed or tract cannot make it
    /// symbolic.
    single: bool,
}

/// Loads an ONNX model from `bytes`. The model must have exactly one input, with `shape.columns` columns.
pub fn open(bytes: &[u8], shape: &ModelShape) -> Result<Box<dyn Engine>, String> {
    // Loading from memory gives tract no base path, so it cannot read external weight files.
    let parsed = tract_onnx::onnx().model_for_read(&mut &*bytes).map_err(|e| error_text(&e))?;
    let (inputs, outputs) = (parsed.inputs.len(), parsed.outputs.len());
    if inputs != 1 {
        return Err(format!(
            "the model has {inputs} inputs; export it with a single input that takes all fields as columns"
        ));
    }
    if outputs == 0 {
        return Err("the model has no output".to_owned());
    }
    let declared =
        parsed.input_fact(0).map_err(|e| error_text(&e))?.shape.dims().map(|dim| dim.concretize()).collect::<Vec<_>>();
    let fixed = fixed_rows(&declared, shape.columns)?;
    let batched = if fixed { None } else { prepare(parsed.clone(), shape, true).ok() };
    let single = batched.is_none();
    let plan = match batched {
        Some(plan) => plan,
        None => prepare(parsed, shape, false)?,
    };
    Ok(Box::new(Onnx { plan, columns: shape.columns, column: shape.column, single }))
}

/// Checks the declared input shape against `columns`, and returns whether the model is limited to one row per run.
fn fixed_rows(declared: &[Option<TDim>], columns: usize) -> Result<bool, String> {
    let known: Vec<Option<i64>> = declared.iter().map(|dim| dim.as_ref().and_then(|dim| dim.to_i64().ok())).collect();
    match known[..] {
        [] => Ok(false),
        [rows, width] => {
            if let Some(width) = width.filter(|width| usize::try_from(*width) != Ok(columns)) {
                return Err(format!("the model's input has {width} columns, but inference.fields lists {columns}"));
            }
            match rows {
                None => Ok(false),
                Some(1) => Ok(true),
                Some(rows) => Err(format!(
                    "the model has a fixed batch size of {rows} rows; export it with a batch size of 1 or a dynamic \
                     one"
                )),
            }
        }
        _ => Err(format!("the model's input has {} dimensions; export it with two, rows and columns", known.len())),
    }
}

fn prepare(mut model: InferenceModel, shape: &ModelShape, batched: bool) -> Result<RunnableOnnx, String> {
    match &shape.output {
        Some(name) => model.set_output_names([name]).map_err(|e| error_text(&e))?,
        None => {
            let last = model.outputs.last().copied().ok_or("the model has no output")?;
            model.set_output_outlets(&[last]).map_err(|e| error_text(&e))?;
        }
    }
    let rows = if batched { model.symbols.sym("N").to_dim() } else { 1.to_dim() };
    let input = InferenceFact::dt_shape(f32::datum_type(), [rows, shape.columns.to_dim()]);
    model
        .with_input_fact(0, input)
        .and_then(|m| m.into_optimized())
        .and_then(|m| m.into_runnable())
        .map_err(|e| error_text(&e))
}

impl Engine for Onnx {
    fn run(&mut self, rows: &[f32], count: usize) -> Result<Vec<f32>, String> {
        if rows.len() != count * self.columns {
            return Err("the row width does not match the model's input".to_owned());
        }
        if !self.single {
            return self.run_batch(rows, count);
        }
        let mut scores = Vec::with_capacity(count);
        for row in rows.chunks(self.columns) {
            scores.extend(self.run_batch(row, 1)?);
        }
        Ok(scores)
    }
}

impl Onnx {
    fn run_batch(&self, rows: &[f32], count: usize) -> Result<Vec<f32>, String> {
        let input = Tensor::from_shape(&[count, self.columns], rows).map_err(|e| error_text(&e))?;
        let output = self.plan.run(tvec!(input.into_tvalue())).map_err(|e| error_text(&e))?;
        let output = output.first().ok_or("the model returned no output")?;
        let output = output.cast_to::<f32>().map_err(|e| error_text(&e))?;
        let numbers = output.as_slice::<f32>().map_err(|e| error_text(&e))?;
        let width = match output.shape() {
            [rows] if *rows == count => 1,
            [rows, width] if *rows == count && *width > 0 => *width,
            shape => return Err(format!("the model's output has the unexpected shape {shape:?} for {count} rows")),
        };
        let column = self.column.unwrap_or(width - 1);
        if column >= width {
            return Err(format!("the model's output has {width} columns, but inference.column is {column}"));
        }
        Ok(numbers.iter().skip(column).step_by(width).copied().collect())
    }
}

/// Formats a tract error and its causes as one line of limited length.
fn error_text(e: &TractError) -> String {
    const CHARACTERS_MAX: usize = 400;
    format!("{e:#}").replace('\n', " ").chars().take(CHARACTERS_MAX).collect()
}
