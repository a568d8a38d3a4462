//! Finds what keeps a gateway from loading an ONNX file, without running it. Builds without tract have it too. `[pure]`
//!
//! The messages are the parts of `onnx.proto` that this needs.

use std::collections::BTreeSet;

use prost::Message;

use super::error::EngineError;

/// The operators of `ai.onnx.ml` that tract has, or that `ml_operators` and `leaf_folding` replace.
const ML_OPERATORS: [&str; 12] = [
    "ArrayFeatureExtractor",
    "Binarizer",
    "CategoryMapper",
    "Imputer",
    "LabelEncoder",
    "LinearClassifier",
    "LinearRegressor",
    "Normalizer",
    "Scaler",
    "TreeEnsembleClassifier",
    "TreeEnsembleRegressor",
    "ZipMap",
];

/// The `data_location` of a tensor whose values are in another file.
const EXTERNAL: i32 = 1;

#[derive(Message)]
struct Model {
    #[prost(message, optional, tag = "7")]
    graph: Option<Graph>,
}

#[derive(Message)]
struct Graph {
    #[prost(message, repeated, tag = "1")]
    nodes: Vec<Node>,
    #[prost(message, repeated, tag = "5")]
    constants: Vec<Tensor>,
    #[prost(message, repeated, tag = "11")]
    inputs: Vec<ValueInfo>,
    #[prost(message, repeated, tag = "12")]
    outputs: Vec<ValueInfo>,
}

#[derive(Message)]
struct Node {
    #[prost(string, repeated, tag = "1")]
    inputs: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    outputs: Vec<String>,
    #[prost(string, tag = "4")]
    operator: String,
    #[prost(string, tag = "7")]
    domain: String,
}

#[derive(Message)]
struct Tensor {
    #[prost(string, tag = "8")]
    name: String,
    #[prost(int32, tag = "14")]
    data_location: i32,
}

#[derive(Message)]
struct ValueInfo {
    #[prost(string, tag = "1")]
    name: String,
}

/// Checks that the file is an ONNX model with its weights and one input, and that the operators of at least one output
/// are known. The error says how to export it instead.
pub fn check(bytes: &[u8]) -> Result<(), EngineError> {
    let graph = Model::decode(bytes).ok().and_then(|model| model.graph).ok_or(EngineError::NotOnnx)?;
    if graph.constants.iter().any(|constant| constant.data_location == EXTERNAL) {
        return Err(EngineError::ExternalWeights);
    }
    let is_constant = |input: &&ValueInfo| graph.constants.iter().any(|constant| constant.name == input.name);
    let inputs = graph.inputs.iter().filter(|input| !is_constant(input)).count();
    if inputs != 1 {
        return Err(EngineError::InputCount(inputs));
    }
    let Some(unknown) = graph.nodes.iter().find(|node| !has_known_operator(node)) else { return Ok(()) };
    // Nodes come after those that they read from.
    let mut incomputable = BTreeSet::new();
    for node in &graph.nodes {
        if !has_known_operator(node) || node.inputs.iter().any(|input| incomputable.contains(input)) {
            incomputable.extend(&node.outputs);
        }
    }
    if graph.outputs.iter().all(|output| incomputable.contains(&output.name)) {
        return Err(EngineError::UnknownOperator(unknown.operator.clone()));
    }
    Ok(())
}

fn has_known_operator(node: &Node) -> bool {
    match node.domain.as_str() {
        "" | "ai.onnx" => true,
        "ai.onnx.ml" => ML_OPERATORS.contains(&node.operator.as_str()),
        _ => false,
    }
}
