#!/usr/bin/env bash
# Source this to install the Python packages of examples/anomaly, and no others. They go to .work/anomaly.
need_venv "$PWD/.work/anomaly" examples/anomaly/requirements.txt
