#!/usr/bin/env bash
# Source this to install the Python packages of the tests. They go to .work/python.
need_venv "$PWD/.work/python" tests/requirements.txt
