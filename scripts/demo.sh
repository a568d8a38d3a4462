#!/usr/bin/env bash
# Builds Tidegate, and runs the demo of the README.
# `scripts/demo.sh --help` lists the options.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh
. scripts/lib/processes.sh

if [ "${1:-}" = -h ] || [ "${1:-}" = --help ]; then
  cat <<'HELP'
usage: scripts/demo.sh [--events N] [--devices N] [--rate N] [--data FILE.csv …] [--dir DIR] [--exit] [--pulsar]

Builds Tidegate, and starts a server, a broker and a gateway on free ports. It then shows and checks four things:

  1. Devices post while the broker and the gateway are killed. Every event arrives once, in order and unchanged.
  2. The server pushes a good configuration and a bad one. The gateway reverts the bad one.
  3. A signed model arrives on the gateway. The demo does not run it.
  4. The console has named devices, a day of readings and one alert.

It fails if a check fails. In a terminal, everything then runs until you press Ctrl-C. Without one, it stops after the
last check. Data and logs are in .work/demo.

  --events N     number of events in part 1 (default: 10000)
  --devices N    number of devices (default: 50)
  --rate N       events per second across all devices in part 1 (default: 1000)
  --data FILE…   send real readings in part 1, from CSV files with a header line
  --dir DIR      directory for data and logs (default: .work/demo)
  --exit         stop everything after the last check, also in a terminal
  --pulsar       use Apache Pulsar instead of the embedded broker (needs Java 25 and Maven, and downloads 240 MB)
HELP
  exit 0
fi

need_rust
need protoc=protobuf-compiler cc=build-essential
if [[ " $* " = *" --pulsar "* ]]; then
  need mvn=maven curl=curl
  need_java
  run_contained bash deploy/pulsar/pulsar.sh fetch
fi
echo "demo: building; the first build takes several minutes"
run_contained "${CARGO:-cargo}" build --locked --bin tidegate --example demo
run_contained "${CARGO_TARGET_DIR:-target}/debug/examples/demo" "$@"
