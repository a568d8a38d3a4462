#!/usr/bin/env bash
# The ONNX runtime tract ignores a decision tree's test "greater than or equal", and gives the same class for every input.
#
# Software: tract 0.23.9 from PyPI. ONNX Runtime 1.32.0 runs the same files, and onnx 1.24.0 writes and checks them.
#
# Behavior: The tree has one test: class 2 (alarm) for a temperature above 80, else class 1 (normal). With the mode BRANCH_GT, both
# runtimes agree. With BRANCH_GTE, tract reports an alarm at 20 degrees too. It loads the model without an error or a warning.
#
# Expected: The operator TreeEnsembleClassifier of ai.onnx.ml lists BRANCH_GTE among its node modes. Neither input equals 80, so both
# modes must give the same classes.
#
# For gateways: Rewrite such a node as BRANCH_LT with swapped children, as Tidegate does when it loads a model. Compare a model's answers
# on the gateway with those of the training library before you use it.
#
# Output on 2026-12-26:
# > BRANCH_GT, classes at 20 and 95 degrees: ONNX Runtime [1, 2], tract [1, 2]
# > BRANCH_GTE, classes at 20 and 95 degrees: ONNX Runtime [1, 2], tract [2, 2]
#
# usage: findings/tract-greater-or-equal.sh    (needs python3 with venv; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check tract==0.23.9 onnx==1.24.0 onnxruntime==1.32.0 numpy==2.4.6

seen=$(venv/bin/python - <<'PYTHON'
import numpy as np
import onnx
import onnxruntime
import tract
from onnx import TensorProto, helper


def tree(mode):
    node = helper.make_node(
        "TreeEnsembleClassifier", ["x"], ["label", "scores"], domain="ai.onnx.ml", classlabels_int64s=[0, 1, 2],
        nodes_treeids=[0, 0, 0], nodes_nodeids=[0, 1, 2], nodes_featureids=[0, 0, 0], nodes_values=[80.0, 0.0, 0.0],
        nodes_modes=[mode, "LEAF", "LEAF"], nodes_truenodeids=[1, 0, 0], nodes_falsenodeids=[2, 0, 0],
        class_treeids=[0, 0], class_nodeids=[1, 2], class_ids=[2, 1], class_weights=[1.0, 1.0],
    )
    value = helper.make_tensor_value_info
    outputs = [value("label", TensorProto.INT64, [2]), value("scores", TensorProto.FLOAT, [2, 3])]
    graph = helper.make_graph([node], "tree", [value("x", TensorProto.FLOAT, [2, 1])], outputs)
    opsets = [helper.make_opsetid("", 13), helper.make_opsetid("ai.onnx.ml", 1)]
    model = helper.make_model(graph, ir_version=8, opset_imports=opsets)
    onnx.checker.check_model(model, full_check=True)
    return model


x = np.array([[20], [95]], dtype=np.float32)
for mode in ["BRANCH_GT", "BRANCH_GTE"]:
    onnx.save(tree(mode), "tree.onnx")
    reference = onnxruntime.InferenceSession("tree.onnx").run(None, {"x": x})[0]
    answer = tract.onnx().load("tree.onnx").into_model().into_runnable().run([x])[0].to_numpy()
    print(f"{mode}, classes at 20 and 95 degrees: ONNX Runtime {reference.tolist()}, tract {answer.tolist()}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
