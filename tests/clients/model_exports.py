"""Exports real models and checks what `tidegate model manifest --self-test` says about each. See model-exports.sh."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnxmltools
from lightgbm import LGBMClassifier
from onnxmltools.convert.common.data_types import FloatTensorType
from skl2onnx import to_onnx
from sklearn import ensemble, impute, linear_model, naive_bayes, neighbors, neural_network, pipeline
from sklearn import preprocessing, tree
from xgboost import XGBClassifier, XGBRFClassifier

# What the command must print for each kind of export.
RIGHT, WRONG, GAPS_WRONG, UNSUPPORTED = "self-test passed", "check the export", "only rows with a gap", "cannot compute"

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
    "zeros for gaps": (np.nan_to_num(gappy), two),
    "text labels": (rows, np.array(["0", "1"])[two]),
}
CLASSES = ["two classes", "three classes"]


def scikit_learn(model):
    options = {"zipmap": False} if hasattr(model, "predict_proba") else None
    return to_onnx(model, rows[:1], options=options, target_opset={"": 15, "ai.onnx.ml": 3})


def with_gap_rule(forest):
    """Restores the forest's rule for missing values, as docs/reference/inference.md shows."""
    exported = scikit_learn(forest)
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
    *[(model, scikit_learn, CLASSES, RIGHT) for model in (forest, extra, single)],
    *[(model, scikit_learn, ["gaps"], GAPS_WRONG) for model in (forest, extra, single)],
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
    (XGBRFClassifier(**SMALL), xgboost, ["three classes"], WRONG),
    (LGBMClassifier(sigmoid=2, **LIGHT), lightgbm, ["two classes"], WRONG),
    (LGBMClassifier(linear_tree=True, **LIGHT), lightgbm, ["two classes"], WRONG),
    (LGBMClassifier(zero_as_missing=True, **LIGHT), lightgbm, ["zeros for gaps"], WRONG),
    (LGBMClassifier(boosting_type="rf", subsample=0.9, subsample_freq=1, **LIGHT), lightgbm, CLASSES, UNSUPPORTED),
    (ensemble.RandomForestRegressor(**SMALL), scikit_learn, ["two classes"], UNSUPPORTED),
    (ensemble.IsolationForest(n_estimators=3, random_state=1), scikit_learn, ["two classes"], UNSUPPORTED),
    (linear_model.LogisticRegression(), scikit_learn, ["two classes"], UNSUPPORTED),
    (pipeline.make_pipeline(preprocessing.StandardScaler(), forest), scikit_learn, ["two classes"], UNSUPPORTED),
    (pipeline.make_pipeline(impute.SimpleImputer(), forest), scikit_learn, ["gaps"], UNSUPPORTED),
    (forest, scikit_learn, ["text labels"], UNSUPPORTED),
]

failures = 0
for template, export, kinds, expected in CASES:
    for kind in kinds:
        model = type(template)(**template.get_params(deep=False)).fit(*DATA[kind])
        exported, asked = export(model), DATA[kind][0][:64]
        answers = [model.predict(asked).astype(float)]
        answers += [model.predict_proba(asked)] if hasattr(model, "predict_proba") else []
        outputs = {output.name: answer.tolist() for output, answer in zip(exported.graph.output, answers)}
        Path("model.onnx").write_bytes(exported.SerializeToString())
        Path("self-test.json").write_text(json.dumps({"inputs": asked.tolist(), "outputs": outputs}))
        command = "model manifest m model.onnx --version 1 --sign anna.key --self-test self-test.json".split()
        done = subprocess.run([sys.argv[1], *command], capture_output=True, text=True, check=False)
        is_as_expected = expected in done.stderr and done.returncode == (0 if expected == RIGHT else 64)
        failures += not is_as_expected
        print(f"{'ok' if is_as_expected else 'FAILED'}: {type(model).__name__}, {kind}: {expected}")
        if not is_as_expected:
            print(done.stderr)
sys.exit(1 if failures else 0)
