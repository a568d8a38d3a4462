#!/usr/bin/env bash
# Runs one edge, one cloud process, a broker and 50 devices. Kills the broker and the edge midway, then checks
# that every acknowledged event arrived, and leaves everything running.
# `scripts/demo.sh --help` lists the options.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh

if [ "${1:-}" = -h ] || [ "${1:-}" = --help ]; then
  cat <<'HELP'
usage: scripts/demo.sh [--events N] [--devices N] [--rate N] [--data FILE.csv …] [--exit] [--pulsar]

Builds Tidegate, starts and provisions its embedded broker on free ports, and starts an edge and a cloud process. While 50 devices
post 20,000 events, it kills and restarts the broker and the edge. It prints a summary table, and fails if an event is missing,
duplicated, altered or out of order. Otherwise the devices keep posting, and you can watch their charts until you press Ctrl-C.

  --events N     total number of events (default: 20000)
  --devices N    number of devices (default: 50)
  --rate N       events per second across all devices (default: 1000)
  --data FILE…   replay real readings from CSV files with a header line (instead of simulated ones)
  --exit         stop everything after the summary
  --pulsar       use Apache Pulsar instead of the embedded broker (needs Java and Maven, and downloads 240 MB)
HELP
  exit 0
fi

need_rust
need protoc=protobuf-compiler cc=build-essential
if [[ " $* " = *" --pulsar "* ]]; then
  need java=openjdk-17-jre-headless mvn=maven curl=curl
  bash deploy/pulsar/pulsar.sh fetch
fi
echo "demo: building; the first build takes several minutes"
cargo build --locked --bin tidegate --example demo
exec "${CARGO_TARGET_DIR:-target}/debug/examples/demo" "$@"
