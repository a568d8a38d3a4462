//! Finds what keeps a gateway from computing an ONNX file as it is written, without running it. Builds without tract
//! have it too. `[pure]`
//!
//! Each error says how to export the model instead. The messages at the end are the parts of `onnx.proto` that this
//! needs.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use super::engine::ModelShape;
use super::error::EngineError;

/// One line per supported operator, with its attributes.
pub(super) const OPERATORS: &str = include_str!("operators.txt");

/// Maximum number of characters that an error repeats of an attribute's value.
const SHOWN_CHARACTERS_MAX: usize = 60;

/// The `data_location` of a tensor whose values are in another file.
const EXTERNAL: i32 = 1;

/// The `elem_type` of 32-bit and of 64-bit floats.
const FLOAT_TYPES: [i32; 2] = [1, 11];

/// An ONNX model that contains its weights, and has one input with rows of floats.
pub struct ModelFile {
    /// The width of the input, if the file declares it.
    pub columns: Option<usize>,
    /// Whether the model must get its rows one at a time.
    pub takes_one_row: bool,
    graph: Graph,
}

impl ModelFile {
    pub fn parse(bytes: &[u8]) -> Result<Self, EngineError> {
        let graph = Model::decode(bytes).ok().and_then(|model| model.graph).ok_or(EngineError::NotOnnx)?;
        if graph.constants.iter().any(|constant| constant.data_location == EXTERNAL) {
            return Err(EngineError::ExternalWeights);
        }
        let constants: BTreeSet<&str> = graph.constants.iter().map(|constant| constant.name.as_str()).collect();
        let inputs: Vec<_> = graph.inputs.iter().filter(|input| !constants.contains(input.name.as_str())).collect();
        let [input] = inputs[..] else { return Err(EngineError::InputCount(inputs.len())) };
        if !input.tensor().is_some_and(|tensor| FLOAT_TYPES.contains(&tensor.element_type)) {
            return Err(EngineError::InputType);
        }
        let (rows, columns) = match input.axes() {
            [] => (None, None),
            [rows, columns] => (rows.fixed_length(), columns.fixed_length()),
            axes => return Err(EngineError::InputAxes(axes.len())),
        };
        if let Some(rows @ 2..) = rows {
            return Err(EngineError::FixedBatch(rows));
        }
        let takes_one_row = rows.is_some() || graph.nodes.iter().any(Node::lacks_initial_state);
        Ok(Self { columns, takes_one_row, graph })
    }

    pub fn outputs(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.graph.outputs.iter().map(|output| output.name.as_str())
    }

    /// Checks that the model takes the columns of `shape`, and that its output can be computed. Returns the name of
    /// that output.
    pub fn check(&self, shape: &ModelShape) -> Result<&str, EngineError> {
        if let Some(declared) = self.columns.filter(|declared| *declared != shape.columns) {
            return Err(EngineError::InputColumns { declared, given: shape.columns });
        }
        let name = shape.output.as_deref().or_else(|| self.outputs().next_back()).ok_or(EngineError::NoOutput)?;
        self.check_output(name)
    }

    /// Checks that the output `name` can be computed. Operators that it does not need may be unknown.
    pub fn check_output(&self, name: &str) -> Result<&str, EngineError> {
        let Some(output) = self.graph.outputs.iter().find(|output| output.name == name) else {
            let known = self.outputs().map(str::to_owned).collect();
            return Err(EngineError::UnknownOutput { name: name.to_owned(), known });
        };
        if output.axes().len() > 2 {
            return Err(EngineError::OutputAxes { name: name.to_owned(), axes: output.axes().len() });
        }
        let lists = self.graph.constants.iter().filter(|constant| constant.lengths.iter().any(|length| *length > 1));
        let mut walk = Walk {
            operators: OPERATORS.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))).collect(),
            lists: lists.map(|constant| constant.name.as_str()).collect(),
            needed: BTreeSet::from([output.name.as_str()]),
        };
        // Nodes come after those that they read from.
        for node in self.graph.nodes.iter().rev() {
            if node.outputs.iter().any(|output| walk.needed.contains(output.as_str())) {
                walk.visit(node)?;
            }
        }
        Ok(&output.name)
    }
}

/// A walk from an output back to the input.
struct Walk<'g> {
    /// The allowed attributes of each operator.
    operators: BTreeMap<&'static str, &'static str>,
    /// The constants with more than one value.
    lists: BTreeSet<&'g str>,
    /// The values that the output depends on.
    needed: BTreeSet<&'g str>,
}

impl<'g> Walk<'g> {
    fn visit(&mut self, node: &'g Node) -> Result<(), EngineError> {
        let operator = || node.operator.clone();
        let name = if node.is_standard() { operator() } else { format!("{}.{}", node.domain, node.operator) };
        let allowed = self.operators.get(name.as_str()).ok_or_else(|| EngineError::UnknownOperator(operator()))?;
        if let Some(attribute) = node.attributes.iter().find(|attribute| !attribute.is_among(allowed)) {
            return Err(EngineError::IgnoredAttribute { operator: operator(), attribute: attribute.describe() });
        }
        // Before 0.23, tract applied the first scale to all channels. No test has compared its answers since.
        let is_quantizer = ["QuantizeLinear", "DequantizeLinear"].contains(&name.as_str());
        if is_quantizer && node.inputs.get(1).is_some_and(|scale| self.lists.contains(scale.as_str())) {
            return Err(EngineError::ScalePerChannel);
        }
        // tract 0.23 neither pads nor cuts the signal to this length.
        if name == "DFT" && node.inputs.get(1).is_some_and(|length| !length.is_empty()) {
            return Err(EngineError::IgnoredAttribute { operator: operator(), attribute: "dft_length".to_owned() });
        }
        // An empty name is an input that is left out.
        self.needed.extend(node.inputs.iter().map(String::as_str).filter(|input| !input.is_empty()));
        // prost limits the depth of nested graphs.
        for inner in node.attributes.iter().flat_map(|attribute| &attribute.graph).flat_map(|graph| &graph.nodes) {
            // `ml_operators` rewrites only the outermost graph.
            if !inner.is_standard() {
                return Err(EngineError::UnknownOperator(format!("{} within {}", inner.operator, node.operator)));
            }
            self.visit(inner)?;
        }
        Ok(())
    }
}

impl Node {
    /// tract 0.23 can create the state of a recurrent layer only for a fixed number of rows.
    fn lacks_initial_state(&self) -> bool {
        let mut states = match self.operator.as_str() {
            "GRU" | "RNN" => 5..6,
            "LSTM" => 5..7,
            _ => return false,
        };
        states.any(|input| self.inputs.get(input).is_none_or(String::is_empty))
    }

    fn is_standard(&self) -> bool {
        ["", "ai.onnx"].contains(&self.domain.as_str())
    }
}

impl Attribute {
    /// Returns whether `allowed`, the rest of a line of [`OPERATORS`], has this attribute with its value.
    fn is_among(&self, allowed: &str) -> bool {
        allowed.split(' ').any(|entry| match entry.split_once('=') {
            None => entry == self.name,
            Some((name, choices)) => name == self.name && choices.split('|').any(|choice| self.repeats(choice)),
        })
    }

    fn repeats(&self, choice: &str) -> bool {
        self.values().zip(choice.split(',').cycle()).all(|(value, allowed)| value == allowed)
    }

    /// Returns the whole numbers or texts of the attribute.
    fn values(&self) -> impl Iterator<Item = String> {
        let numbers = self.int.iter().chain(&self.ints).map(i64::to_string);
        numbers.chain(self.text.iter().chain(&self.texts).map(|text| String::from_utf8_lossy(text).into_owned()))
    }

    fn describe(&self) -> String {
        let values = self.values().take(SHOWN_CHARACTERS_MAX).collect::<Vec<_>>().join(",");
        if values.is_empty() || values.len() > SHOWN_CHARACTERS_MAX {
            return self.name.clone();
        }
        format!("{}={values}", self.name)
    }
}

impl ValueInfo {
    fn tensor(&self) -> Option<&TensorType> {
        self.ty.as_ref()?.tensor.as_ref()
    }

    /// Returns no axes if the file does not declare them.
    fn axes(&self) -> &[Axis] {
        self.tensor().and_then(|tensor| tensor.shape.as_ref()).map_or(&[], |shape| &shape.axes)
    }
}

impl Axis {
    /// Some exporters write 0 or -1 for an axis of any length.
    fn fixed_length(&self) -> Option<usize> {
        usize::try_from(self.length).ok().filter(|length| *length > 0)
    }
}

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
    #[prost(message, repeated, tag = "5")]
    attributes: Vec<Attribute>,
    #[prost(string, tag = "7")]
    domain: String,
}

#[derive(Message)]
struct Attribute {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int64, optional, tag = "3")]
    int: Option<i64>,
    #[prost(bytes = "vec", optional, tag = "4")]
    text: Option<Vec<u8>>,
    #[prost(message, optional, tag = "6")]
    graph: Option<Graph>,
    #[prost(int64, repeated, tag = "8")]
    ints: Vec<i64>,
    #[prost(bytes = "vec", repeated, tag = "9")]
    texts: Vec<Vec<u8>>,
}

#[derive(Message)]
struct Tensor {
    #[prost(int64, repeated, tag = "1")]
    lengths: Vec<i64>,
    #[prost(string, tag = "8")]
    name: String,
    #[prost(int32, tag = "14")]
    data_location: i32,
}

#[derive(Message)]
struct ValueInfo {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    ty: Option<Type>,
}

#[derive(Message)]
struct Type {
    #[prost(message, optional, tag = "1")]
    tensor: Option<TensorType>,
}

#[derive(Message)]
struct TensorType {
    #[prost(int32, tag = "1")]
    element_type: i32,
    #[prost(message, optional, tag = "2")]
    shape: Option<Shape>,
}

#[derive(Message)]
struct Shape {
    #[prost(message, repeated, tag = "1")]
    axes: Vec<Axis>,
}

#[derive(Message)]
struct Axis {
    #[prost(int64, tag = "1")]
    length: i64,
}
