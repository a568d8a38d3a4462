#!/usr/bin/env bash
# Trains models with scikit-learn, LightGBM and XGBoost, exports them to ONNX, and signs each with a self-test.
# Checks that the gateway's runtime computes them rightly. Needs a program with the feature "inference".
# shellcheck disable=SC1091,SC2154 # lib.sh sets the variables
. "$(dirname "$0")/lib.sh"
# docs/reference/clients.md states its results for these versions. Change both after a run.
pip_install numpy==2.6.0 scikit-learn==1.10.0 skl2onnx==1.21.0 onnx==1.24.0 protobuf==7.37.1 packaging==26.4 \
  onnxmltools==1.16.0 lightgbm==4.7.0 xgboost-cpu==3.4.1 onnxruntime==1.32.0
"$tidegate" keys signing anna.key >keys.log 2>&1
OMP_NUM_THREADS=1 "$python" -W ignore "$here/model_exports.py" "$tidegate"
