#!/usr/bin/env bash
# An exported SimpleImputer has other columns than the trained one, and passes NaN on.
#
# Software: skl2onnx 1.19.1 exports, scikit-learn 1.7.2 trains, and ONNX Runtime 1.32.0 runs the model. All are from PyPI.
#
# Behavior: With add_indicator=True, scikit-learn adds a column that says whether a value was missing. It also drops a
# column that had no value in training. The export does neither, and gives no error or warning.
#
# Expected: The exported model gives the answers of the original one, or the converter refuses the option.
#
# For gateways: A sensor that was dead during training is enough. The steps after the imputer then read the wrong columns.
#
# Output on 2026-12-29:
# > with indicator: scikit-learn [2.0, 5.0, 1.0], ONNX [2.0, 5.0]
# > first sensor dead in training: scikit-learn [5.0], ONNX [nan, 5.0]
#
# usage: findings/skl2onnx-imputer-columns.sh    (needs python3 with venv; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install -q --disable-pip-version-check --no-compile numpy==2.3.4 scikit-learn==1.7.2 skl2onnx==1.19.1 onnx==1.18.0 \
  protobuf==5.29.5 packaging==25.0 onnxruntime==1.32.0

seen=$("$work/bin/python" -W ignore - <<'PY'
import numpy as np, onnxruntime
from skl2onnx import to_onnx
from sklearn.impute import SimpleImputer

onnxruntime.set_default_logger_severity(3)
asked = np.float32([[np.nan, 5]])
for name, imputer, rows in [
    ("with indicator", SimpleImputer(add_indicator=True), [[1, 4], [np.nan, 5], [3, 6]]),
    ("first sensor dead in training", SimpleImputer(), [[np.nan, 4], [np.nan, 6]]),
]:
    session = onnxruntime.InferenceSession(to_onnx(imputer.fit(np.float32(rows)), asked).SerializeToString())
    print(f"{name}: scikit-learn {imputer.transform(asked)[0].tolist()}, ONNX {session.run(None, {'X': asked})[0][0].tolist()}")
PY
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo 'the behavior has changed' >&2; exit 1; }
