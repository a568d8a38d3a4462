//! Moves the arithmetic that follows a single decision tree into its leaves. `[pure]`
//!
//! skl2onnx writes each tree of an isolation forest as one that returns its leaf, and 26 nodes that turn the leaf into
//! a path length. With 100 trees, tract would need seconds to load those.

use std::collections::BTreeMap;

use tract_onnx::pb::tensor_proto::DataType;
use tract_onnx::pb::{GraphProto, NodeProto, TensorProto};

use super::graph::{GraphBuilder, attribute, floats, text};

/// A column whose value depends only on the leaf that a row reaches in one tree.
#[derive(Clone)]
struct PerLeaf<'g> {
    tree: &'g NodeProto,
    values: Vec<f32>,
    ty: DataType,
}

#[derive(Default)]
struct Folder<'g> {
    constants: BTreeMap<&'g str, &'g TensorProto>,
    columns: BTreeMap<&'g str, PerLeaf<'g>>,
}

/// Returns the nodes of `graph`, with a tree for each such column that another node or an output needs.
pub fn fold(graph: &GraphProto, builder: &mut GraphBuilder) -> Vec<NodeProto> {
    let constants = graph.initializer.iter().map(|constant| (constant.name.as_str(), constant)).collect();
    let mut folder = Folder { constants, ..Folder::default() };
    let mut nodes = Vec::new();
    for node in &graph.node {
        if let (Some(column), [output]) = (folder.evaluate(node), &node.output[..]) {
            folder.columns.insert(output, column);
            continue;
        }
        nodes.extend(node.input.iter().flat_map(|input| folder.take_nodes(input, builder)).flatten());
        nodes.push(node.clone());
    }
    nodes.extend(graph.output.iter().flat_map(|output| folder.take_nodes(&output.name, builder)).flatten());
    nodes
}

impl<'g> Folder<'g> {
    /// Returns the nodes that compute the column `name`, unless it is none or they were taken before.
    fn take_nodes(&mut self, name: &str, builder: &mut GraphBuilder) -> Option<[NodeProto; 2]> {
        let PerLeaf { tree, values, ty } = self.columns.remove(name)?;
        let mut tree = NodeProto { output: vec![builder.new_name()], ..tree.clone() };
        tree.attribute.iter_mut().find(|weights| weights.name == "target_weights")?.floats = values;
        builder.cast(&tree.output[0], ty);
        Some([tree, NodeProto { output: vec![name.to_owned()], ..builder.nodes.pop()? }])
    }

    fn evaluate(&self, node: &'g NodeProto) -> Option<PerLeaf<'g>> {
        if node.op_type == "TreeEnsembleRegressor" {
            return single_tree(node);
        }
        let column = node.input.iter().find_map(|input| self.columns.get(input.as_str()))?;
        let map = |ty, f: &dyn Fn(f32) -> f32| {
            Some(PerLeaf { values: column.values.iter().copied().map(f).collect(), ty, ..*column })
        };
        let combine = |ty, f: fn(f32, f32) -> f32| {
            let [left, right] = &node.input[..] else { return None };
            let values =
                self.operand(left, column)?.into_iter().zip(self.operand(right, column)?).map(|(a, b)| f(a, b));
            (column.ty == DataType::Float).then(|| PerLeaf { values: values.collect(), ty, ..*column })
        };
        match node.op_type.as_str() {
            "Cast" if attribute(node, "to")?.i == DataType::Float as i64 => map(DataType::Float, &|x| x),
            "Cast" if attribute(node, "to")?.i == DataType::Int64 as i64 => map(DataType::Int64, &f32::trunc),
            "Reshape" if self.numbers(node.input.get(1)?)? == [-1.0, 1.0] => Some(column.clone()),
            "LabelEncoder" => {
                let keys = attribute(node, "keys_int64s")?.ints.iter().copied();
                let table: BTreeMap<_, _> =
                    keys.zip(attribute(node, "values_floats")?.floats.iter().copied()).collect();
                let default = attribute(node, "default_float").map_or(-0.0, |default| default.f);
                map(DataType::Float, &|key| table.get(&(key as i64)).copied().unwrap_or(default))
            }
            "Log" => map(DataType::Float, &f32::ln),
            "Add" => combine(DataType::Float, |a, b| a + b),
            "Mul" => combine(DataType::Float, |a, b| a * b),
            "Div" => combine(DataType::Float, |a, b| a / b),
            "Max" => combine(DataType::Float, f32::max),
            "Equal" => combine(DataType::Bool, |a, b| u8::from(a == b).into()),
            "Greater" => combine(DataType::Bool, |a, b| u8::from(a > b).into()),
            _ => None,
        }
    }

    /// Returns the value of `name` at each leaf of the tree of `like`.
    fn operand(&self, name: &str, like: &PerLeaf<'_>) -> Option<Vec<f32>> {
        if let Some(column) = self.columns.get(name) {
            return std::ptr::eq(column.tree, like.tree).then(|| column.values.clone());
        }
        let [scalar] = self.numbers(name)?[..] else { return None };
        Some(vec![scalar; like.values.len()])
    }

    /// Returns the numbers of a constant with at most two dimensions.
    fn numbers(&self, name: &str) -> Option<Vec<f32>> {
        let constant = self.constants.get(name).filter(|constant| constant.dims.len() <= 2)?;
        let raw = &constant.raw_data;
        match constant.data_type() {
            DataType::Float => {
                let packed = raw.as_chunks().0.iter().copied().map(f32::from_le_bytes);
                Some(packed.chain(constant.float_data.iter().copied()).collect())
            }
            DataType::Int64 => {
                let packed = raw.as_chunks().0.iter().copied().map(i64::from_le_bytes);
                Some(packed.chain(constant.int64_data.iter().copied()).map(|n| n as f32).collect())
            }
            _ => None,
        }
    }
}

/// Returns the output of a regressor that has one tree, and returns the one weight of each leaf as it is.
fn single_tree(tree: &NodeProto) -> Option<PerLeaf<'_>> {
    let leaves = &attribute(tree, "target_nodeids")?.ints;
    let is_plain = attribute(tree, "n_targets")?.i == 1
        && attribute(tree, "nodes_treeids")?.ints.iter().all(|id| *id == 0)
        && leaves.iter().collect::<std::collections::BTreeSet<_>>().len() == leaves.len()
        && text(tree, "post_transform").is_none_or(|transform| transform == "NONE")
        && tree.attribute.iter().all(|attribute| !attribute.name.starts_with("base_values"));
    is_plain.then(|| PerLeaf { tree, values: floats(tree, "target_weights").to_vec(), ty: DataType::Float })
}
