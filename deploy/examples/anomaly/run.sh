#!/usr/bin/env bash
# Trains a model on telemetry, rolls it out to gateways, and compares it with the old one. Run with --help for details.
set -euo pipefail
files=()
# Resolve file arguments before changing directory.
for argument in "$@"; do
  if [[ $argument != -* && -e $argument ]]; then argument=$(realpath -- "$argument"); fi
  files+=("$argument")
done
set -- ${files[@]+"${files[@]}"}
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
. deploy/need.sh

for argument in "$@"; do
  [ "$argument" = -h ] || [ "$argument" = --help ] || continue
  cat <<'HELP'
usage: deploy/examples/anomaly/run.sh [--seed N] [--seeds N] [--quick] [--keep]
       deploy/examples/anomaly/run.sh --data FILE.csv … [--labels FILE.json] [--recall SHARE] [--keep]

Builds Tidegate with inference, starts a Pulsar broker, a cloud process and three gateways on free ports in a temporary
directory. Sends machine telemetry through the gateways and trains a model on the stored events. Rolls the model out, first as
shadow and then as active. Compares the false alarms and misses of both versions on held-out telemetry, using the scores that
the gateways wrote. Exits with 0 only if all checks pass.

  --data FILE…   replay real series (timestamp,value) instead of the simulated factory; model quality is not checked
  --labels FILE  anomaly windows of the series (default: anomaly_windows.json or combined_windows.json beside the first file)
  --recall SHARE fraction of faulty readings that a model must find (default: 0.8)
  --seed N       seed of the simulated factory (default: 1)
  --seeds N      repeat the comparison without gateways for N more factories; 0 skips it (default: 3)
  --quick        run one small factory to test the loop; model quality is not checked
  --keep         keep the directory with configurations, logs, models and events

To skip the build, set TIDEGATE_BIN to a binary built with the inference feature.
HELP
  exit 0
done

need java=openjdk-17-jre-headless mvn=maven curl=curl python3=python3
if [ -z "${TIDEGATE_BIN:-}" ]; then
  need_rust
  need protoc=protobuf-compiler cc=build-essential
  echo "anomaly: building (the first build takes a few minutes)"
  cargo build --locked --release --features inference --bin tidegate
  TIDEGATE_BIN=${CARGO_TARGET_DIR:-target}/release/tidegate
fi
if ! [ -x "$TIDEGATE_BIN" ]; then
  echo "anomaly: TIDEGATE_BIN ($TIDEGATE_BIN) is not an executable file" >&2
  exit 64
fi
TIDEGATE_BIN=$(realpath -- "$TIDEGATE_BIN")
export TIDEGATE_BIN
# Small networks train faster on one thread, especially when a broker shares the CPU.
export OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1
. deploy/examples/anomaly/python.sh
for argument in "$@"; do
  if [ "$argument" = --quick ]; then "$anomaly_python" deploy/examples/anomaly/checks.py; fi
done
bash deploy/pulsar/pulsar.sh fetch
exec "$anomaly_python" deploy/examples/anomaly/loop.py "$@"
