#!/usr/bin/env python3
"""Makes the models of this directory, and JSON files with what scikit-learn says of some rows.

Needs the packages of deploy/examples/anomaly/requirements.txt. The tests use the files as they are committed.
"""

import json
import pathlib

import numpy as np
import onnx
from onnx import TensorProto, helper
from skl2onnx import to_onnx
from sklearn.ensemble import GradientBoostingClassifier, HistGradientBoostingClassifier, RandomForestClassifier
from sklearn.neural_network import MLPClassifier

HERE = pathlib.Path(__file__).parent


def save(name, model):
    model.producer_version = ""
    onnx.checker.check_model(model)
    (HERE / f"{name}.onnx").write_bytes(model.SerializeToString())


def graph(name, nodes, rows, initializers=()):
    """A model with rows of two numbers as input x and one number each as output score."""
    given = helper.make_tensor_value_info("x", TensorProto.FLOAT, [rows, 2])
    score = helper.make_tensor_value_info("score", TensorProto.FLOAT, [rows, 1])
    made = helper.make_graph(nodes, name, [given], [score], list(initializers))
    model = helper.make_model(made, opset_imports=[helper.make_opsetid("", 13)])
    model.ir_version = 8
    save(name, model)


def linear(name, rows, first, second):
    """score = first * x0 + second * x1"""
    weights = helper.make_tensor("w", TensorProto.FLOAT, [2, 1], [first, second])
    graph(name, [helper.make_node("MatMul", ["x", "w"], ["score"])], rows, [weights])


linear("sum", "N", 1.0, 1.0)
linear("one-row", 1, 1.0, 1.0)

weights = helper.make_tensor("w", TensorProto.FLOAT, [2, 1], [1.0, 1.0])
nodes = [helper.make_node("MatMul", ["x", "w"], ["sum"]), helper.make_node("Log", ["sum"], ["score"])]
graph("log", nodes, "N", [weights])  # NaN below 0, infinite at 0

random = np.random.default_rng(7)
rows = random.normal(size=(600, 2)).astype(np.float32)
labels = (rows[:, 0] * rows[:, 1] > 0.3).astype(np.int64)
forest = RandomForestClassifier(n_estimators=6, max_depth=4, random_state=7).fit(rows, labels)
network = MLPClassifier((8,), random_state=7, max_iter=2000).fit(rows, labels)
asked = random.normal(size=(20, 2)).astype(np.float32)
expected = {"rows": asked.tolist()}
for name, classifier in {"forest": forest, "network": network}.items():
    model = to_onnx(classifier, rows[:1], options={id(classifier): {"zipmap": False}}, target_opset=13)
    save(name, model)
    expected[name] = classifier.predict_proba(asked)[:, 1].tolist()
(HERE / "expected.json").write_text(json.dumps(expected) + "\n")


def export(name, classifier, **options):
    model = to_onnx(classifier, rows[:1], options={"zipmap": False} | options, target_opset=13)
    save(name, model)
    return model


def self_test(name, inputs, label, scores):
    """Writes a self-test as a user does, with NaN for a gap."""
    test = {"inputs": inputs.tolist(), "outputs": {"label": label.tolist(), "probabilities": scores.tolist()}}
    (HERE / f"{name}.json").write_text(json.dumps(test) + "\n")


self_test("forest", asked, forest.predict(asked), forest.predict_proba(asked))

# The first sensor is often off while the machine idles, so a gap is a sign of the first class.
classes = np.where(rows[:, 0] + rows[:, 1] > 0, 7, 3)
gappy, asked = rows.copy(), asked[:8].copy()
gappy[(classes == 3) & (random.random(600) < 0.4), 0] = np.nan
margin = GradientBoostingClassifier(n_estimators=8, max_depth=1, random_state=7).fit(rows, classes)
export("margin", margin, raw_scores=True)
self_test("margin", asked, margin.predict(asked), margin.decision_function(asked)[:, None] * [-1, 1])

asked[[2, 5], 0] = np.nan
boosted = HistGradientBoostingClassifier(max_iter=5, max_depth=2, learning_rate=0.5).fit(gappy, classes)
export("boosted", boosted)
self_test("boosted", asked, boosted.predict(asked), boosted.predict_proba(asked))

forest = RandomForestClassifier(n_estimators=3, max_depth=2, random_state=7).fit(gappy, classes)
model = export("gaps-dropped", forest)
self_test("gaps", asked, forest.predict(asked), forest.predict_proba(asked))
trees = {attribute.name: attribute.ints for attribute in model.graph.node[0].attribute}
trees["nodes_missing_value_tracks_true"][:] = [
    int(forest.estimators_[tree].tree_.missing_go_to_left[node] == 1)
    for tree, node in zip(trees["nodes_treeids"], trees["nodes_nodeids"])
]
save("gaps-kept", model)

# The same forest with ">=" branches: x <= t is false exactly where x >= the next float above t.
by_name = {attribute.name: attribute for attribute in model.graph.node[0].attribute}
modes, values = by_name["nodes_modes"].strings, by_name["nodes_values"].floats
modes[:] = [mode.replace(b"LEQ", b"GTE") for mode in modes]
values[:] = np.nextafter(np.array(values, np.float32), np.float32("inf")).tolist()
by_name["nodes_truenodeids"].name, by_name["nodes_falsenodeids"].name = "nodes_falsenodeids", "nodes_truenodeids"
trees["nodes_missing_value_tracks_true"][:] = [1 - flag for flag in trees["nodes_missing_value_tracks_true"]]
save("at-least", model)
print({path.name: path.stat().st_size for path in sorted(HERE.glob("*.onnx"))})
