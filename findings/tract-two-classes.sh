#!/usr/bin/env bash
# The ONNX runtime tract gives the opposite label for a LightGBM classifier with two classes, although its probabilities are right.
#
# Software: tract 0.23.9, lightgbm 4.7.0 and onnxmltools 1.16.0 from PyPI. ONNX Runtime 1.32.0 runs the same file.
#
# Behavior: The model learns "class 1 (alarm) above 80 degrees". LightGBM and ONNX Runtime label 20 degrees as 0 and 95 degrees as 1. tract
# swaps the labels, without an error or a warning. Its second output, the probabilities, agrees with the others and contradicts its label.
#
# Expected: The operator TreeEnsembleClassifier of ai.onnx.ml gives the class with the highest score as its label.
#
# For gateways: An alarm that uses the label stays silent on the hot machine and fires on all others. Choose the class from the
# probabilities, as Tidegate does when it loads a model.
#
# Output on 2026-12-26:
# > LightGBM: labels [0, 1], probability of class 1 [0.0, 1.0]
# > ONNX Runtime: labels [0, 1], probability of class 1 [0.0, 1.0]
# > tract: labels [1, 0], probability of class 1 [0.0, 1.0]
#
# usage: findings/tract-two-classes.sh    (needs python3 with venv; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check tract==0.23.9 onnxmltools==1.16.0 skl2onnx==1.20.0 onnx==1.24.0 \
  onnxruntime==1.32.0 lightgbm==4.7.0 scikit-learn==1.9.1 numpy==2.4.6

seen=$(venv/bin/python - <<'PYTHON'
import lightgbm
import numpy as np
import onnxmltools
import onnxruntime
import tract
from onnxmltools.convert.common.data_types import FloatTensorType

temperatures = np.linspace(0, 120, 600, dtype=np.float32).reshape(-1, 1)
model = lightgbm.LGBMClassifier(verbose=-1, n_jobs=1).fit(temperatures, (temperatures[:, 0] > 80).astype(int))
exported = onnxmltools.convert_lightgbm(model, initial_types=[("x", FloatTensorType([2, 1]))], zipmap=False)
# The export casts the label from int64 to int64. tract's Python package cannot return the result of such a cast.
for node in exported.graph.node:
    if node.op_type == "Cast" and node.output == ["label"]:
        node.op_type = "Identity"
        node.ClearField("attribute")
onnxmltools.utils.save_model(exported, "model.onnx")

onnxruntime.set_default_logger_severity(3)
x = np.array([[20], [95]], dtype=np.float32)
by_tract = tract.onnx().load("model.onnx").into_model().into_runnable().run([x])
for name, (labels, probabilities) in {
    "LightGBM": (model.predict(x), model.predict_proba(x)),
    "ONNX Runtime": onnxruntime.InferenceSession("model.onnx").run(None, {"x": x}),
    "tract": [output.to_numpy() for output in by_tract],
}.items():
    print(f"{name}: labels {labels.tolist()}, probability of class 1 {[round(float(p), 2) for p in probabilities[:, 1]]}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
