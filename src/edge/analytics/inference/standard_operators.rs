//! Rewrites the standard operators that tract 0.23 computes wrongly, or not with 64 bits. `[pure]`
//!
//! tract follows the textbook formulas, in which `exp` overflows above 88 and vanishes below -104. The events far from
//! the training data, which matter most, would get an infinite score or none.

use std::mem::take;

use tract_onnx::pb::{GraphProto, NodeProto};

use super::graph::{GraphBuilder, set_int};

/// Rewrites `graph` and the graphs within it.
pub fn rewrite(graph: &mut GraphProto, builder: &mut GraphBuilder) {
    for mut node in take(&mut graph.node) {
        for inner in node.attribute.iter_mut().flat_map(|attribute| &mut attribute.g) {
            rewrite(inner, &mut GraphBuilder::default());
        }
        match replacement(&node, builder) {
            Some(value) => builder.name_values(&[value], &node.output),
            None => builder.nodes.push(node),
        }
    }
    graph.node = take(&mut builder.nodes);
    graph.initializer.append(&mut builder.constants);
}

fn replacement(node: &NodeProto, builder: &mut GraphBuilder) -> Option<String> {
    let x = node.input.first()?;
    Some(match node.op_type.as_str() {
        "ReduceLogSumExp" => {
            let shifted = subtract_maximum(node, builder);
            let rest = reduce_like(node, "ReduceLogSumExp", &shifted, builder);
            let maximum = reduce_like(node, "ReduceMax", x, builder);
            builder.node("Add", &[&maximum, &rest])
        }
        // tract's own is a polynomial that is flat beyond 14.5, and exists only for 32 bits.
        "Sigmoid" => {
            let negative = builder.node("Neg", &[x]);
            let odds = builder.node("Exp", &[&negative]);
            let one = builder.float_like(1.0, x);
            let total = builder.node("Add", &[&odds, &one]);
            builder.node("Reciprocal", &[&total])
        }
        _ => return None,
    })
}

/// Shifts the input of `reduction`, so that its largest value along the reduced axes is 0.
fn subtract_maximum(reduction: &NodeProto, builder: &mut GraphBuilder) -> String {
    let mut keeping = reduction.clone();
    set_int(&mut keeping, "keepdims", 1);
    let x = &reduction.input[0];
    let maximum = reduce_like(&keeping, "ReduceMax", x, builder);
    builder.node("Sub", &[x, &maximum])
}

/// Applies `operator` to `x`, along the axes of `reduction`.
fn reduce_like(reduction: &NodeProto, operator: &str, x: &str, builder: &mut GraphBuilder) -> String {
    let name = builder.new_name();
    builder.nodes.push(NodeProto {
        op_type: operator.to_owned(),
        input: [x.to_owned()].into_iter().chain(reduction.input.iter().skip(1).cloned()).collect(),
        output: vec![name.clone()],
        attribute: reduction.attribute.clone(),
        ..NodeProto::default()
    });
    name
}
