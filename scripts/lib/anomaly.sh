#!/usr/bin/env bash
# Source this to install the Python packages of examples/anomaly, and no others. They go to .work/anomaly.
venv="$PWD/.work/anomaly"
if ! cmp -s examples/anomaly/requirements.txt "$venv/installed"; then
  python3 -c 'import venv, ensurepip' >/dev/null 2>&1 || need_package python3-venv
  rm -rf "$venv"
  python3 -m venv "$venv"
  pip_install "$venv" -r examples/anomaly/requirements.txt
  cp examples/anomaly/requirements.txt "$venv/installed"
fi
