#!/usr/bin/env python3
"""Makes the models of this directory, and JSON files with what scikit-learn says of some rows.

Needs the packages of requirements.txt in this directory. The tests use the committed files.
"""

import json
import pathlib

import numpy as np
import onnx
import onnxruntime
from onnx import TensorProto, helper
from skl2onnx import to_onnx
from sklearn.cluster import KMeans
from sklearn.ensemble import GradientBoostingClassifier, HistGradientBoostingClassifier, RandomForestClassifier
from sklearn.ensemble import IsolationForest, RandomForestRegressor
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression, LogisticRegression, PoissonRegressor
from sklearn.mixture import GaussianMixture
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import OneClassSVM

HERE = pathlib.Path(__file__).parent


def save(name, model):
    model.producer_version = ""
    onnx.checker.check_model(model)
    (HERE / f"{name}.onnx").write_bytes(model.SerializeToString())


def graph(name, nodes, rows, initializers=(), opset=13, columns=2):
    """A model with rows of numbers as input x and one number each as output score."""
    given = helper.make_tensor_value_info("x", TensorProto.FLOAT, [rows, columns])
    score = helper.make_tensor_value_info("score", TensorProto.FLOAT, [rows, 1])
    made = helper.make_graph(nodes, name, [given], [score], list(initializers))
    model = helper.make_model(made, opset_imports=[helper.make_opsetid("", opset)])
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

# score = the largest of four inputs, each of which is its own deviation
nodes = [helper.make_node("Abs", ["x"], ["deviations"]), helper.make_node("ReduceMax", ["deviations"], ["score"], axes=[1])]
outputs = [helper.make_tensor_value_info(name, TensorProto.FLOAT, ["N", width]) for name, width in [("deviations", 4), ("score", 1)]]
largest = helper.make_graph(nodes, "largest", [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["N", 4])], outputs)
save("largest", helper.make_model(largest, opset_imports=[helper.make_opsetid("", 13)], ir_version=8))

# score = x[x0], without any arithmetic that could round it
nodes = [
    helper.make_node("Gather", ["x", "first"], ["selector"], axis=1),
    helper.make_node("Cast", ["selector"], ["column"], to=TensorProto.INT64),
    helper.make_node("GatherElements", ["x", "column"], ["score"], axis=1),
]
graph("pick", nodes, "N", [helper.make_tensor("first", TensorProto.INT64, [1], [0])], columns=12)

# For benches/costs/inputs.py.
weights = helper.make_tensor("w", TensorProto.FLOAT, [24, 1], [1.0] * 24)
graph("sum-24", [helper.make_node("MatMul", ["x", "w"], ["score"])], "N", [weights], columns=24)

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

# Default exports of the models that need `ai.onnx.ml`, with ONNX Runtime's answers for every output.
gappy = rows.copy()
gappy[random.random(rows.shape) < 0.15] = np.nan
words = np.array(["cold", "fine", "hot"])[np.digitize(rows.sum(axis=1), [-0.6, 0.6])]
for name, inputs, answers, steps in [
    ("logistic", gappy, labels, [SimpleImputer(), StandardScaler(), LogisticRegression()]),
    ("logistic-double", rows.astype(np.float64), labels, [StandardScaler(), LogisticRegression()]),
    ("logistic-words", rows, words, [LogisticRegression()]),
    ("regressor", gappy, rows.sum(axis=1), [SimpleImputer(), RandomForestRegressor(4, max_depth=6, random_state=7)]),
    ("isolation", gappy, None, [StandardScaler(), IsolationForest(n_estimators=2, max_samples=16, random_state=7)]),
]:
    trained = make_pipeline(*steps).fit(inputs, answers)
    options = {"zipmap": False} if inputs.dtype == np.float64 else None  # ZipMap takes only 32-bit floats
    model = to_onnx(trained, inputs[:1], options=options, target_opset={"": 18, "ai.onnx.ml": 3})
    save(name, model)
    results = onnxruntime.InferenceSession(model.SerializeToString()).run(None, {"X": inputs[:32]})
    outputs = {}
    for output, result in zip(model.graph.output, results):
        if isinstance(result, list):
            outputs[output.name] = [list(row.values()) for row in result]
        else:
            outputs[output.name] = (np.searchsorted(trained.classes_, result) if result.dtype == object else result).tolist()
    given = [[None if np.isnan(value) else value for value in row] for row in inputs[:32].tolist()]
    (HERE / f"{name}.json").write_text(json.dumps({"inputs": given, "outputs": outputs}) + "\n")

# Models that tract alone computes wrongly. Their self-tests have the answers of the trained models.
random = np.random.default_rng(102)


def answers(name, inputs, **outputs):
    test = {"inputs": inputs.tolist(), "outputs": {output: values.tolist() for output, values in outputs.items()}}
    (HERE / f"{name}.json").write_text(json.dumps(test) + "\n")


# A machine idles at 40 degrees and works at 60. Far from both, each density is too small for a 32-bit float.
warm = np.r_[random.normal([40, 2], [1, 0.2], (300, 2)), random.normal([60, 8], [1, 0.2], (300, 2))].astype(np.float32)
mixture = GaussianMixture(2, random_state=7).fit(warm)
model = to_onnx(mixture, warm[:1], options={"score_samples": True}, target_opset=18)
model.graph.node.append(helper.make_node("Neg", ["score_samples"], ["anomaly"]))
model.graph.output.append(helper.make_tensor_value_info("anomaly", TensorProto.FLOAT, [None, 1]))
save("mixture", model)
asked = np.float32([[60, 8], [68, 8], [80, 8], [120, 8]])
answers("mixture", asked, anomaly=-mixture.score_samples(asked))

# The export subtracts squares of about 10^10 from each other, which takes all 64 bits.
pressures = random.normal([101_325, 20], [0.2, 0.1], (600, 2))
clusters = KMeans(1, random_state=7).fit(pressures)
save("clusters-double", to_onnx(clusters, pressures[:1], target_opset=18))
asked = np.array([[101_325.125, 20], [101_324.5, 20.25], [101_345, 20]])
answers("clusters-double", asked, scores=clusters.transform(asked))

network = MLPClassifier((4,), "logistic", random_state=7, max_iter=3000).fit(rows.astype(np.float64), labels)
asked = rows[:8].astype(np.float64)
save("network-double", to_onnx(network, asked[:1], options={"zipmap": False}, target_opset=18))
answers("network-double", asked, probabilities=network.predict_proba(asked))

# The score is about e to the power of the first input, so it is infinite for 1,000.
save("counts", to_onnx(PoissonRegressor(alpha=0).fit(rows, np.exp(rows[:, 0])), rows[:1], target_opset=18))

# The ends of neural networks, in each form that the opsets have for them, with ONNX Runtime's answers.
asked = np.float32([[0.5, -1], [200, -3], [-200, 150]])
for opset in 12, 13, 18:
    model = onnx.parser.parse_model(f"""
        <ir_version: 8, opset_import: ["" : {opset}]>
        activations (float[N, 2] x) => (float[N, 7] score) {{
            softplus = Softplus(x)
            celu = Celu<alpha = 2.0>(x)
            logarithms = LogSoftmax(x)
            {"last = Constant<value_ints = [1]>()" if opset == 18 else ""}
            total = ReduceLogSumExp{"(x, last)" if opset == 18 else "<axes = [1]>(x)"}
            score = Concat<axis = 1>(softplus, celu, logarithms, total)
        }}""")
    save(f"activations-{opset}", model)
    [score] = onnxruntime.InferenceSession(model.SerializeToString()).run(None, {"x": asked})
    answers(f"activations-{opset}", asked, score=score)

# Files that ONNX Runtime runs, but a gateway does not.
save("whole-numbers", to_onnx(LinearRegression().fit(rows, rows[:, 0]), np.int64(rows[:1]), target_opset=18))
for name, text in {
    "three-axes": """(float[N, steps, series] x) => (float[N, series] score) {
        score = ReduceMean<axes = [1], keepdims = 0>(x)
    }""",
    "three-axes-out": """(float[N, 2] x) => (float[N, 2, 1] score) <int64[1] last = {2}> {
        score = Unsqueeze(x, last)
    }""",
    "batch-mean": """(float[N, 2] x) => (float[1, 1] score) {
        score = ReduceMean(x)
    }""",
    "recurrent-relu": """(float[1, 2] x) => (float[1, 1] score)
        <int64[1] first = {0}, float[1, 1, 2] w = {1, 1}, float[1, 1, 1] r = {1}> {
        steps = Unsqueeze(x, first)
        all, last = RNN<hidden_size = 1, activations = ["Relu"]>(steps, w, r)
        score = Squeeze(last, first)
    }""",
    "spectrum": """(float[N, 2] x) => (float[N, 1] score) <int64[1] last = {2}, int64 length = {3}> {
        signal = Unsqueeze(x, last)
        bins = DFT<onesided = 1>(signal, length)
        flat = Flatten(bins)
        score = ReduceMax<axes = [1]>(flat)
    }""",
    "one-margin": """(float[N, 2] x) => (float[N, 2] score) {
        label, score = ai.onnx.ml.LinearClassifier<
            classlabels_ints = [0, 1], coefficients = [1.0, 2.0], intercepts = [0.5]
        >(x)
    }""",
}.items():
    opsets = {"spectrum": '"" : 17', "one-margin": '"" : 13, "ai.onnx.ml" : 1'}.get(name, '"" : 13')
    model = onnx.parser.parse_model(f"<ir_version: 8, opset_import: [{opsets}]> model {text}")
    onnxruntime.InferenceSession(model.SerializeToString())
    save(name, model)

# Files that no gateway can load.
save("svm", to_onnx(OneClassSVM().fit(rows[:10]), rows[:1]))
outside = onnx.load(HERE / "sum.onnx")
outside.graph.initializer[0].ClearField("float_data")
outside.graph.initializer[0].data_location = TensorProto.EXTERNAL
outside.graph.initializer[0].external_data.add(key="location", value="outside.onnx.data")
(HERE / "outside.onnx").write_bytes(outside.SerializeToString())
graph("random", [helper.make_node("Bernoulli", ["x"], ["score"])], "N", opset=15)
print({path.name: path.stat().st_size for path in sorted(HERE.glob("*.onnx"))})
