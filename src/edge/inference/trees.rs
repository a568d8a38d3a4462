//! Corrects the tree ensembles of an ONNX graph where the results of tract 0.22 differ from ONNX Runtime's. [pure]
//!
//! All corrections concern the operator `TreeEnsembleClassifier` of `ai.onnx.ml`. `tests/clients/model-exports.sh`
//! compares the results with scikit-learn, LightGBM and XGBoost.

use tract_onnx::pb::attribute_proto::AttributeType;
use tract_onnx::pb::tensor_proto::DataType;
use tract_onnx::pb::{AttributeProto, GraphProto, NodeProto, TensorProto};

use super::engine::GapRule;

const ENSEMBLE: &str = "TreeEnsembleClassifier";

/// Attribute with one flag per tree node: whether NaN takes the "true" branch. The default is 0.
const NAN_IS_TRUE: &str = "nodes_missing_value_tracks_true";

pub fn correct(graph: &mut GraphProto) {
    for mut node in std::mem::take(&mut graph.node) {
        let mut added = Vec::new();
        if node.op_type == ENSEMBLE {
            replace_greater_or_equal(&mut node);
            added = correct_two_classes(&mut node, &mut graph.initializer).unwrap_or_default();
        }
        graph.node.push(node);
        graph.node.extend(added);
    }
}

pub fn gap_rule(graph: &GraphProto) -> GapRule {
    let ensembles: Vec<&NodeProto> = graph.node.iter().filter(|node| node.op_type == ENSEMBLE).collect();
    let routes_gaps = |node: &&NodeProto| attribute(node, NAN_IS_TRUE).is_some_and(|flags| flags.ints.contains(&1));
    match (ensembles.is_empty(), ensembles.iter().any(routes_gaps)) {
        (true, _) => GapRule::Unknown,
        (false, true) => GapRule::TreesWithRule,
        (false, false) => GapRule::TreesWithoutRule,
    }
}

/// Rewrites each `>=` node of a decision tree as `<` with swapped children. The tract library mistakes `>=` nodes for
/// leaves.
fn replace_greater_or_equal(node: &mut NodeProto) {
    let Some(modes) = node.attribute.iter_mut().find(|attribute| attribute.name == "nodes_modes") else { return };
    let (mut replaced, count) = (Vec::new(), modes.strings.len());
    for (index, mode) in modes.strings.iter_mut().enumerate().filter(|(_, mode)| mode.as_slice() == b"BRANCH_GTE") {
        *mode = b"BRANCH_LT".to_vec();
        replaced.push(index);
    }
    if replaced.is_empty() {
        return;
    }
    let ints = |name| attribute(node, name).map_or_else(|| vec![0; count], |found| found.ints.clone());
    let names = ["nodes_truenodeids", "nodes_falsenodeids", NAN_IS_TRUE];
    let [mut yes, mut no, mut nan] = names.map(ints);
    for index in replaced {
        if let (Some(yes), Some(no), Some(nan)) = (yes.get_mut(index), no.get_mut(index), nan.get_mut(index)) {
            std::mem::swap(yes, no);
            *nan = i64::from(*nan == 0);
        }
    }
    node.attribute.retain(|attribute| !names.contains(&attribute.name.as_str()));
    for (name, ints) in names.into_iter().zip([yes, no, nan]) {
        node.attribute.push(AttributeProto { ints, ..new_attribute(name, AttributeType::Ints) });
    }
}

/// Works around wrong labels that tract computes for binary tree classifiers.
///
/// Applies to ensembles whose leaves hold only the score of the second class. Returns the nodes to insert after the
/// ensemble, or `None` for any other ensemble.
///
/// tract chooses the label before it derives the score of the first class. A forest then always gives the first class,
/// and boosted trees always give the wrong one. The added nodes choose the label from the final scores.
fn correct_two_classes(node: &mut NodeProto, constants: &mut Vec<TensorProto>) -> Option<Vec<NodeProto>> {
    let classes = attribute(node, "classlabels_int64s")?.ints.clone();
    let [label, scores] = <[String; 2]>::try_from(node.output.clone()).ok()?;
    if classes.len() != 2 || attribute(node, "class_ids")?.ints.iter().any(|class| *class != 0) {
        return None;
    }
    if label.is_empty() || scores.is_empty() {
        return None;
    }
    let is_untransformed = attribute(node, "post_transform").is_none_or(|transform| transform.s == b"NONE");
    let is_margin = is_untransformed && attribute(node, "class_weights")?.floats.iter().any(|weight| *weight < 0.0);
    // Converters write one base value, but tract demands one per class.
    if let Some(base) = node.attribute.iter_mut().find(|base| base.name == "base_values" && base.floats.len() == 1) {
        base.floats.push(0.0);
    }
    let own = |part: &str| format!("{label}.tidegate.{part}");
    let mut added = Vec::new();
    node.output = vec![own("unused"), if is_margin { own("margin") } else { scores.clone() }];
    if is_margin {
        // A margin s has the scores [-s, s], but tract gives [1 - s, s].
        let float_data = vec![0.0, 0.0, -1.0, 1.0];
        constants.push(TensorProto { float_data, ..new_constant(own("signs"), DataType::Float, &[2, 2]) });
        added.push(new_node("MatMul", vec![own("margin"), own("signs")], scores.clone()));
    }
    constants.push(TensorProto { int64_data: classes, ..new_constant(own("classes"), DataType::Int64, &[2]) });
    let int = |name, i| AttributeProto { i, ..new_attribute(name, AttributeType::Int) };
    let attribute = vec![int("axis", 1), int("keepdims", 0)];
    added.push(NodeProto { attribute, ..new_node("ArgMax", vec![scores], own("winner")) });
    added.push(new_node("Gather", vec![own("classes"), own("winner")], label.clone()));
    Some(added)
}

fn attribute<'n>(node: &'n NodeProto, name: &str) -> Option<&'n AttributeProto> {
    node.attribute.iter().find(|attribute| attribute.name == name)
}

fn new_attribute(name: &str, ty: AttributeType) -> AttributeProto {
    AttributeProto { name: name.to_owned(), r#type: ty as i32, ..AttributeProto::default() }
}

fn new_constant(name: String, ty: DataType, dims: &[i64]) -> TensorProto {
    TensorProto { name, data_type: ty as i32, dims: dims.to_vec(), ..TensorProto::default() }
}

fn new_node(operator: &str, input: Vec<String>, output: String) -> NodeProto {
    let name = format!("{output}.tidegate.{operator}");
    NodeProto { name, op_type: operator.to_owned(), input, output: vec![output], ..NodeProto::default() }
}
