"""Exports real models and checks what `tidegate model publish --self-test` says about each. See model-exports.sh."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnxmltools
import onnxruntime
from lightgbm import LGBMClassifier
from onnxmltools.convert.common.data_types import FloatTensorType
from skl2onnx import to_onnx
from sklearn.base import clone, is_classifier
from sklearn import ensemble, impute, linear_model, naive_bayes, neighbors, neural_network, pipeline
from sklearn import cluster, compose, decomposition, mixture, preprocessing, svm, tree
from xgboost import XGBClassifier, XGBRFClassifier

# What the command must print for each kind of export.
RIGHT, GAPS_WRONG, UNSUPPORTED = "self-test passed", "only rows with a gap", "cannot load"

random = np.random.default_rng(7)
rows = random.normal(size=(600, 2)).astype(np.float32)
two = (rows[:, 0] + rows[:, 0] * rows[:, 1] > 0.3).astype(np.int64)
three = np.digitize(rows.sum(axis=1), [-0.6, 0.6])
gappy = rows.copy()
gappy[(two == 1) & (random.random(600) < 0.4), 0] = np.nan
gappy[(two == 0) & (random.random(600) < 0.2), 1] = np.nan
DATA = {
    "two classes": (rows, two),
    "three classes": (rows, three),
    "gaps": (gappy, two),
}
CLASSES = ["two classes", "three classes"]


def scikit_learn(model):
    options = {"zipmap": False} if hasattr(model, "predict_proba") else None
    return to_onnx(model, rows[:1], options=options, target_opset={"": 15, "ai.onnx.ml": 3})


def without_gap_rule(model):
    """Drops the trees' rule for missing values, as skl2onnx 1.19.1 does."""
    exported = scikit_learn(model)
    trees = {attribute.name: attribute.ints for attribute in exported.graph.node[0].attribute}
    trees["nodes_missing_value_tracks_true"][:] = [0] * len(trees["nodes_nodeids"])
    return exported


def with_gap_rule(forest):
    """Restores the forest's rule for missing values, as docs/reference/inference.md shows."""
    exported = without_gap_rule(forest)
    trees = {attribute.name: attribute.ints for attribute in exported.graph.node[0].attribute}
    trees["nodes_missing_value_tracks_true"][:] = [
        int(forest.estimators_[tree].tree_.missing_go_to_left[node] == 1)
        for tree, node in zip(trees["nodes_treeids"], trees["nodes_nodeids"])
    ]
    return exported


def lightgbm(model):
    return onnxmltools.convert_lightgbm(model, initial_types=INPUT, zipmap=False, target_opset=15)


def xgboost(model):
    return onnxmltools.convert_xgboost(model, initial_types=INPUT, target_opset=15)


INPUT = [("X", FloatTensorType([None, 2]))]
SMALL = {"n_estimators": 7, "max_depth": 4, "random_state": 1}
LIGHT = SMALL | {"verbose": -1}
forest, extra = ensemble.RandomForestClassifier(**SMALL), ensemble.ExtraTreesClassifier(**SMALL)
single = tree.DecisionTreeClassifier(max_depth=4, random_state=1)
CASES = [
    *[(model, scikit_learn, [*CLASSES, "gaps"], RIGHT) for model in (forest, extra, single)],
    *[(model, without_gap_rule, ["gaps"], GAPS_WRONG) for model in (forest, extra, single)],
    *[(model, with_gap_rule, ["gaps"], RIGHT) for model in (forest, extra)],
    (ensemble.GradientBoostingClassifier(**SMALL), scikit_learn, CLASSES, RIGHT),
    (ensemble.HistGradientBoostingClassifier(max_iter=7), scikit_learn, [*CLASSES, "gaps"], RIGHT),
    (ensemble.AdaBoostClassifier(n_estimators=5, random_state=1), scikit_learn, CLASSES, RIGHT),
    (ensemble.BaggingClassifier(single, n_estimators=3, random_state=1), scikit_learn, CLASSES, RIGHT),
    (neural_network.MLPClassifier((8,), max_iter=100, random_state=1), scikit_learn, CLASSES, RIGHT),
    (naive_bayes.GaussianNB(), scikit_learn, ["two classes"], RIGHT),
    (neighbors.KNeighborsClassifier(), scikit_learn, ["two classes"], RIGHT),
    (LGBMClassifier(**LIGHT), lightgbm, [*CLASSES, "gaps"], RIGHT),
    (XGBClassifier(**SMALL), xgboost, [*CLASSES, "gaps"], RIGHT),
    (XGBRFClassifier(**SMALL), xgboost, ["two classes"], RIGHT),
    (svm.OneClassSVM(), scikit_learn, ["two classes"], UNSUPPORTED),
    (svm.SVC(), scikit_learn, ["two classes"], UNSUPPORTED),
]


def self_test(exported, inputs, outputs):
    Path("model.onnx").write_bytes(exported.SerializeToString())
    Path("self-test.json").write_text(json.dumps({"inputs": inputs.tolist(), "outputs": outputs}))
    command = "model publish m --out - model.onnx --version 1 --sign anna.key --self-test self-test.json".split()
    return subprocess.run([sys.argv[1], *command], capture_output=True, text=True, check=False)


def report(what, runs, expected):
    wrong = [done.stderr for done in runs if expected not in done.stderr or done.returncode != (0 if expected == RIGHT else 64)]
    print(f"{'FAILED' if wrong else 'ok'}: {what}: {expected}", *wrong[:1], flush=True)
    return bool(wrong)


failures = 0
for template, export, kinds, expected in CASES:
    for kind in kinds:
        model = clone(template).fit(*DATA[kind])
        exported, asked = export(model), DATA[kind][0][:64]
        answers = [model.predict(asked).astype(float)]
        answers += [model.predict_proba(asked)] if hasattr(model, "predict_proba") else []
        outputs = {output.name: answer.tolist() for output, answer in zip(exported.graph.output, answers)}
        failures += report(f"{type(model).__name__}, {kind}", [self_test(exported, asked, outputs)], expected)

# These are exported with their default options, and compared with ONNX Runtime on 1,000 new rows.
wide = (random.normal(size=(1600, 4)) * [1, 30, 0.01, 5] + [0, 200, 0, -3]).astype(np.float32)
amount = wide[:600, 0] + wide[:600, 1] / 30 + random.normal(size=600)
TARGETS = {"amount": amount, "two amounts": np.c_[amount, -amount], "two classes": (amount > 6.7) * 1}
TARGETS |= {"three words": np.array(["low", "fine", "high"])[np.digitize(amount, [6, 7.4])]}
holes = np.where(random.random(wide.shape) < 0.1, np.nan, wide).astype(np.float32)
INPUTS = {"no gaps": wide, "gaps": holes, "64 bits": wide.astype(float)}
scaler, imputer, logistic = preprocessing.StandardScaler(), impute.SimpleImputer(), linear_model.LogisticRegression()
regressor, isolation = ensemble.RandomForestRegressor(random_state=1), ensemble.IsolationForest(random_state=1)
columns = compose.ColumnTransformer([("a", scaler, [1, 3]), ("b", "passthrough", [0])])
PIPELINES = [
    *[([step], "gaps", "amount") for step in (scaler, imputer, regressor, isolation)],
    *[([imputer, scaler, last], "gaps", "amount") for last in (regressor, isolation)],
    *[([imputer, scaler, logistic], "gaps", classes) for classes in ("two classes", "three words")],
    *[([logistic], given, classes) for given in ("no gaps", "64 bits") for classes in ("two classes", "three words")],
    ([regressor], "no gaps", "two amounts"),
    ([columns, logistic], "no gaps", "two classes"),
    ([forest], "no gaps", "three words"),
    # An odd number of trees, because rounding decides a tie.
    ([ensemble.RandomForestClassifier(101, random_state=1)], "no gaps", "two classes"),
    *[([last], "no gaps", "two classes") for last in (svm.LinearSVC(), linear_model.RidgeClassifier())],
    ([preprocessing.MinMaxScaler(), linear_model.SGDClassifier(random_state=1)], "no gaps", "three words"),
    ([preprocessing.RobustScaler(), decomposition.PCA(2), linear_model.LinearRegression()], "no gaps", "two amounts"),
    ([preprocessing.Normalizer(), preprocessing.Binarizer()], "no gaps", "amount"),
    ([ensemble.GradientBoostingRegressor(**SMALL)], "no gaps", "amount"),
    ([ensemble.HistGradientBoostingRegressor(max_iter=7)], "gaps", "amount"),
    ([scaler, mixture.GaussianMixture(2, random_state=1)], "no gaps", "amount"),
    ([cluster.KMeans(3, random_state=1)], "64 bits", "amount"),
    ([scaler, decomposition.PCA(2), linear_model.LinearRegression()], "64 bits", "amount"),
    ([scaler, neural_network.MLPClassifier((8,), max_iter=50, random_state=1)], "64 bits", "two classes"),
]
onnxruntime.set_default_logger_severity(3)
for steps, given, target in PIPELINES:
    model = pipeline.make_pipeline(*map(clone, steps)).fit(INPUTS[given][:600], TARGETS[target])
    model = model if len(steps) > 1 else model[0]
    options = {"zipmap": False} if given == "64 bits" and is_classifier(model) else None  # ZipMap takes only 32-bit floats
    exported = to_onnx(model, INPUTS[given][:1], options=options, target_opset={"": 21, "ai.onnx.ml": 3})
    session, runs = onnxruntime.InferenceSession(exported.SerializeToString()), []
    for asked in np.split(INPUTS[given][600:], 20):
        outputs = {}
        for output, answer in zip(exported.graph.output, session.run(None, {"X": asked})):
            if isinstance(answer, list):
                answer = np.array([[row[name] for name in model.classes_] for row in answer])
            outputs[output.name] = np.searchsorted(model.classes_, answer) if answer.dtype == object else answer
        # A self-test has no NaN among its answers. A scaler alone passes gaps on, so those rows are left out.
        known = np.all([np.isfinite(answer).reshape(len(asked), -1).all(axis=1) for answer in outputs.values()], axis=0)
        runs.append(self_test(exported, asked[known], {name: answer[known].tolist() for name, answer in outputs.items()}))
    failures += report(f"{' + '.join(type(step).__name__ for step in steps)}, {given}, {target}", runs, RIGHT)
sys.exit(1 if failures else 0)
