//! Runs tree ensembles on the tree classifier of tract 0.23, and corrects where it differs from ONNX Runtime. `[pure]`
//!
//! `tests/clients/model-exports.sh` compares the results with scikit-learn, LightGBM and XGBoost.

use tract_onnx::pb::{AttributeProto, GraphProto, NodeProto};

use super::engine::GapRule;
use super::graph::{GraphBuilder, attribute, class_labels, floats, set_ints, text};

/// Approximate number of leaves in each part of a split ensemble. Trees are never split.
const PART_LEAVES: usize = 128;

/// Maximum number of classes or targets.
const COLUMNS_MAX: i64 = 1 << 10;

/// Attribute with one flag per tree node: whether NaN takes the "true" branch. The default is 0.
const NAN_IS_TRUE: &str = "nodes_missing_value_tracks_true";

/// Adds a `TreeEnsembleClassifier` for `rows`, and returns its label and its scores.
pub fn classifier(node: &NodeProto, rows: String, builder: &mut GraphBuilder) -> Option<Vec<String>> {
    let classes = class_labels(node);
    let sums = sum_leaves(node, rows, classes.len() as i64, builder)?;
    let margins = add_base_values(node, sums, builder)?;
    let scores = builder.post_transform(node, margins.clone())?;
    if classes.len() != 2 || attribute(node, "class_ids")?.ints.iter().any(|class| *class != 0) {
        return Some(vec![builder.winner(&margins, classes), scores]);
    }
    // The leaves of this binary model hold only s, the score of the second class. A margin has the scores [-s, s], and
    // a probability [1 - s, s].
    let is_untransformed = text(node, "post_transform").is_none_or(|transform| transform == "NONE");
    let is_margin = is_untransformed && floats(node, "class_weights").iter().any(|weight| *weight < 0.0);
    let signs = builder.floats(vec![-1.0, 1.0, 0.0, 0.0], &[2, 2]);
    let signed = builder.node("MatMul", &[&scores, &signs]);
    let scores = if is_margin { signed } else { builder.with_floats("Add", &signed, &[1.0, 0.0]) };
    Some(vec![builder.winner(&scores, classes), scores])
}

/// Adds a `TreeEnsembleRegressor` for `rows`, and returns its result.
pub fn regressor(node: &NodeProto, rows: String, builder: &mut GraphBuilder) -> Option<String> {
    let divisor = match text(node, "aggregate_function").unwrap_or("SUM") {
        "SUM" => 1,
        "AVERAGE" => attribute(node, "nodes_treeids")?.ints.last()?.saturating_add(1),
        _ => return None,
    };
    let sums = sum_leaves(node, rows, attribute(node, "n_targets")?.i, builder)?;
    let sums = if divisor == 1 { sums } else { builder.with_floats("Div", &sums, &[divisor as f32]) };
    let sums = add_base_values(node, sums, builder)?;
    builder.post_transform(node, sums)
}

/// Adds the trees of `node`, and returns the sums of the leaves that each row reaches, with a column per class or
/// target.
///
/// tract computes only these sums, because its labels for binary models differ from ONNX Runtime's.
fn sum_leaves(node: &NodeProto, rows: String, columns: i64, builder: &mut GraphBuilder) -> Option<String> {
    let columns = Some(columns).filter(|columns| (1..=COLUMNS_MAX).contains(columns))?;
    let mut ensemble = NodeProto { op_type: "TreeEnsembleClassifier".to_owned(), input: vec![rows], ..node.clone() };
    let unused = ["classlabels_strings", "post_transform", "base_values"];
    ensemble.attribute.retain(|attribute| !unused.contains(&attribute.name.as_str()));
    for attribute in &mut ensemble.attribute {
        attribute.name = attribute.name.replace("target_", "class_");
    }
    // tract treats fewer than three classes as a binary model.
    set_ints(&mut ensemble, "classlabels_int64s", (0..columns.max(3)).collect());
    replace_greater_or_equal(&mut ensemble);
    let mut parts = Vec::new();
    for mut part in split(&ensemble)? {
        part.output = vec![builder.new_name(), builder.new_name()];
        parts.extend(part.output.last().cloned());
        builder.nodes.push(part);
    }
    let sums = builder.node("Sum", &parts.iter().map(String::as_str).collect::<Vec<_>>());
    let wanted = builder.ints((0..columns).collect(), &[columns as usize]);
    Some(builder.node_with("Gather", &[&sums, &wanted], &[("axis", 1)]))
}

fn add_base_values(node: &NodeProto, sums: String, builder: &mut GraphBuilder) -> Option<String> {
    match floats(node, "base_values") {
        [] => attribute(node, "base_values_as_tensor").is_none().then_some(sums),
        base => Some(builder.with_floats("Add", &sums, base)),
    }
}

/// Divides an ensemble into ones with few leaves. tract finds a leaf by stepping through all before it, which takes 40
/// ms per row in a default random forest.
fn split(ensemble: &NodeProto) -> Option<Vec<NodeProto>> {
    let of_nodes = &attribute(ensemble, "nodes_treeids")?.ints;
    let of_leaves = &attribute(ensemble, "class_treeids")?.ints;
    let mut firsts: Vec<i64> = of_leaves.iter().copied().step_by(PART_LEAVES).collect();
    firsts.dedup();
    let ends = firsts.iter().copied().skip(1).chain([i64::MAX]);
    let part = |(first, end): (&i64, i64)| {
        let cut = |whole: &AttributeProto| {
            let trees = match whole.name.split_once('_') {
                Some(("nodes", _)) => of_nodes,
                Some(("class", _)) => of_leaves,
                _ => return whole.clone(),
            };
            let range = trees.partition_point(|tree| tree < first)..trees.partition_point(|tree| *tree < end);
            let offset = if whole.name.ends_with("_treeids") { *first } else { 0 };
            AttributeProto {
                ints: whole.ints.get(range.clone()).unwrap_or_default().iter().map(|n| n - offset).collect(),
                floats: whole.floats.get(range.clone()).unwrap_or_default().to_vec(),
                strings: whole.strings.get(range).unwrap_or_default().to_vec(),
                name: whole.name.clone(),
                r#type: whole.r#type,
                ..AttributeProto::default()
            }
        };
        let op_type = ensemble.op_type.clone();
        let input = ensemble.input.clone();
        NodeProto { op_type, input, attribute: ensemble.attribute.iter().map(cut).collect(), ..NodeProto::default() }
    };
    Some(firsts.iter().zip(ends).map(part).collect())
}

pub fn gap_rule(graph: &GraphProto) -> GapRule {
    if graph.node.iter().any(|node| node.op_type == "Imputer") {
        return GapRule::Unknown;
    }
    let ensembles: Vec<&NodeProto> =
        graph.node.iter().filter(|node| node.op_type.starts_with("TreeEnsemble")).collect();
    let routes_gaps = |node: &&NodeProto| attribute(node, NAN_IS_TRUE).is_some_and(|flags| flags.ints.contains(&1));
    if ensembles.is_empty() {
        GapRule::Unknown
    } else if ensembles.iter().any(routes_gaps) {
        GapRule::TreesWithRule
    } else {
        GapRule::TreesWithoutRule
    }
}

/// Rewrites each `>=` node of a decision tree as `<` with swapped children. The tract library mistakes `>=` nodes for
/// leaves.
fn replace_greater_or_equal(node: &mut NodeProto) {
    let Some(modes) = node.attribute.iter_mut().find(|attribute| attribute.name == "nodes_modes") else { return };
    let mut replaced = Vec::new();
    let count = modes.strings.len();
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
    for (name, ints) in names.into_iter().zip([yes, no, nan]) {
        set_ints(node, name, ints);
    }
}
