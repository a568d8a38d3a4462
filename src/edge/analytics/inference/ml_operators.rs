//! Rewrites the `ai.onnx.ml` operators of scikit-learn's exports to standard ones. tract 0.23 has only some of them.
//! `[pure]`
//!
//! The rewrites follow ONNX Runtime, and use only operators that mean the same in every opset from 9 on. A node that
//! cannot be rewritten stays, and fails the load if the selected output needs it.

use tract_onnx::pb::tensor_proto::DataType;
use tract_onnx::pb::type_proto::Value;
use tract_onnx::pb::{GraphProto, NodeProto};

use super::graph::{GraphBuilder, attribute, class_labels, floats, text};
use super::{leaf_folding, trees};

pub fn rewrite(graph: &mut GraphProto, builder: &mut GraphBuilder) {
    widen_input(graph, builder);
    for node in leaf_folding::fold(graph, builder) {
        match replacement(&node, graph, builder) {
            Some(values) => builder.name_values(&values, &node.output),
            None => builder.nodes.push(node),
        }
    }
    graph.node = std::mem::take(&mut builder.nodes);
    graph.initializer.append(&mut builder.constants);
    // tract infers the types itself. The declared ones may be text, or the maps of a `ZipMap`.
    graph.output.iter_mut().for_each(|output| output.r#type = None);
    graph.value_info.clear();
}

/// Lets a graph with a 64-bit input, such as an export from a NumPy array, take the gateway's 32-bit rows.
///
/// The graph still computes with 64 bits. KMeans needs them, because it subtracts large squares from each other.
fn widen_input(graph: &mut GraphProto, builder: &mut GraphBuilder) {
    for input in &mut graph.input {
        let Some(Value::TensorType(tensor)) = input.r#type.as_mut().and_then(|ty| ty.value.as_mut()) else { continue };
        let is_constant = || graph.initializer.iter().any(|constant| constant.name == input.name);
        if tensor.elem_type == DataType::Double as i32 && !is_constant() {
            tensor.elem_type = DataType::Float as i32;
            let name = std::mem::replace(&mut input.name, builder.new_name());
            let wide = builder.cast(&input.name, DataType::Double);
            builder.name_values(&[wide], &[name]);
        }
    }
}

/// Adds the nodes that do the work of `node`, and returns the names of their outputs.
fn replacement(node: &NodeProto, graph: &GraphProto, builder: &mut GraphBuilder) -> Option<Vec<String>> {
    let input = node.input.first().filter(|_| node.domain == "ai.onnx.ml")?;
    // These operators take any numbers, and compute with 32-bit floats.
    let mut numbers = || builder.cast(input, DataType::Float);
    let output = match node.op_type.as_str() {
        "TreeEnsembleClassifier" => return trees::classifier(node, numbers(), builder),
        "LinearClassifier" => return linear_classifier(node, &numbers(), builder),
        "TreeEnsembleRegressor" => trees::regressor(node, numbers(), builder)?,
        "LinearRegressor" => {
            let targets = attribute(node, "targets").map_or(1, |targets| targets.i);
            let sums = linear(node, &numbers(), usize::try_from(targets).ok()?, builder)?;
            builder.post_transform(node, sums)?
        }
        "Scaler" => {
            let numbers = numbers();
            let centered = builder.with_floats("Sub", &numbers, floats(node, "offset"));
            builder.with_floats("Mul", &centered, floats(node, "scale"))
        }
        "Binarizer" => {
            let numbers = numbers();
            let threshold = attribute(node, "threshold").map_or(0.0, |threshold| threshold.f);
            let is_above = builder.with_floats("Greater", &numbers, &[threshold]);
            builder.node("CastLike", &[&is_above, input])
        }
        "Normalizer" => normalizer(node, &numbers(), builder)?,
        "Imputer" => {
            let filled = imputer(node, &numbers(), builder)?;
            builder.node("CastLike", &[&filled, input])
        }
        "ArrayFeatureExtractor" => feature_extractor(node, graph, builder)?,
        // It only pairs each column with its class.
        "ZipMap" => input.clone(),
        _ => return None,
    };
    Some(vec![output])
}

/// Multiplies the rows with one row of coefficients per output, and adds the intercepts.
fn linear(node: &NodeProto, rows: &str, outputs: usize, builder: &mut GraphBuilder) -> Option<String> {
    let coefficients = floats(node, "coefficients");
    let columns = coefficients.len().checked_div(outputs).filter(|columns| columns * outputs == coefficients.len())?;
    let transposed = (0..coefficients.len()).map(|at| coefficients[at % outputs * columns + at / outputs]);
    let weights = builder.floats(transposed.collect(), &[columns, outputs]);
    let products = builder.node("MatMul", &[rows, &weights]);
    Some(match floats(node, "intercepts") {
        [] => products,
        intercepts => builder.with_floats("Add", &products, intercepts),
    })
}

fn linear_classifier(node: &NodeProto, rows: &str, builder: &mut GraphBuilder) -> Option<Vec<String>> {
    // skl2onnx writes both classes of a binary model. The short form with one row has other rules.
    let classes = Some(class_labels(node)).filter(|classes| classes.len() == floats(node, "intercepts").len())?;
    let margins = linear(node, rows, classes.len(), builder)?;
    Some(vec![builder.winner(&margins, classes), builder.post_transform(node, margins)?])
}

fn normalizer(node: &NodeProto, rows: &str, builder: &mut GraphBuilder) -> Option<String> {
    let is_euclidean = text(node, "norm").filter(|norm| ["L1", "L2"].contains(norm))? == "L2";
    let parts = if is_euclidean { builder.node("Mul", &[rows, rows]) } else { builder.node("Abs", &[rows]) };
    // `ReduceSum` takes its axes differently in each opset, so the sum is a product with ones.
    let shape = builder.node("Shape", &[rows]);
    let second = builder.ints(vec![1], &[1]);
    let width = builder.node("Gather", &[&shape, &second]);
    let column_shape = builder.node_with("Concat", &[&width, &second], &[("axis", 0)]);
    let one = builder.floats(vec![1.0], &[1, 1]);
    let ones = builder.node("Expand", &[&one, &column_shape]);
    let sums = builder.node("MatMul", &[&parts, &ones]);
    let norms = if is_euclidean { builder.node("Sqrt", &[&sums]) } else { sums };
    // A row of zeros stays as it is.
    let norms = builder.with_floats("Max", &norms, &[f32::MIN_POSITIVE]);
    Some(builder.node("Div", &[rows, &norms]))
}

fn imputer(node: &NodeProto, rows: &str, builder: &mut GraphBuilder) -> Option<String> {
    let values = Some(floats(node, "imputed_value_floats")).filter(|values| !values.is_empty())?;
    let is_gap = match attribute(node, "replaced_value_float").map_or(0.0, |gap| gap.f) {
        gap if gap.is_nan() => builder.node("IsNaN", &[rows]),
        gap => builder.with_floats("Equal", rows, &[gap]),
    };
    let values = builder.floats(values.to_vec(), &[1, values.len()]);
    Some(builder.node("Where", &[&is_gap, &values, rows]))
}

/// Selects columns by constant indexes, or a label for each row from a constant list.
fn feature_extractor(node: &NodeProto, graph: &GraphProto, builder: &mut GraphBuilder) -> Option<String> {
    let [data, indexes] = &node.input[..] else { return None };
    let flat = builder.ints(vec![-1], &[1]);
    let indexes = builder.node("Reshape", &[indexes, &flat]);
    let Some(list) = graph.initializer.iter().find(|constant| constant.name == *data && constant.dims.len() == 1)
    else {
        return Some(builder.node_with("Gather", &[data, &indexes], &[("axis", -1)]));
    };
    let labels = if list.string_data.is_empty() { builder.node("Gather", &[data, &indexes]) } else { indexes };
    let one_row = builder.ints(vec![1, -1], &[2]);
    Some(builder.node("Reshape", &[&labels, &one_row]))
}
