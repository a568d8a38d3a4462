#!/usr/bin/env bash
# Runs the benchmarks against real servers and prints their ratios. See benches/README.md for how to read them.
# usage: scripts/bench.sh                     repeats the run of that page, and rewrites its results and plot
#        scripts/bench.sh http_ingest|drain|cloud|broker|footprint [-- benchmark options]
#        scripts/bench.sh fleet N [--help]    simulates N gateways on a Pulsar with two brokers
# Without arguments, and for `broker`, TIDEGATE_BIN names a program that is already built.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh
case ${1:-} in
  '') exec benches/compare/run.sh --report ;;
  http_ingest | drain | cloud | broker | footprint | fleet) ;;
  *) sed -n 's/^# //p' scripts/bench.sh >&2 && exit 64 ;;
esac
if [ "${1:-}" = footprint ]; then
  need python3=python3
  shift
  [ "${1:-}" = -- ] && shift
  exec python3 benches/footprint.py "$@"
fi
need_rust
if [ "${1:-}" = fleet ]; then
  need protoc=protobuf-compiler cc=build-essential python3=python3
  shift
  case " $* " in '  ' | *' -h '* | *' --help '*) exec python3 -B benches/fleet/run.py "$@" ;; esac
  cargo build --release --locked -p tidegate -p tidegate-fleet-simulator --bins
  exec python3 -B benches/fleet/run.py --programs "${CARGO_TARGET_DIR:-target}/release" "$@"
fi
need protoc=protobuf-compiler cc=build-essential mvn=maven curl=curl
need_java
has go || { echo "missing: Go 1.27. Install it, and try again." >&2; exit 64; }
which=$1
shift
[ "${1:-}" = -- ] && shift
if [ "$which" = http_ingest ]; then
  cargo bench --bench http_ingest -- "$@"
fi
prepare_pulsar_and_client() {
  bash deploy/pulsar/pulsar.sh fetch
  mkdir -p .work
  (cd benches/official-client && go build -o ../../.work/official-client .)
}
against_official_client() {
  prepare_pulsar_and_client
  TIDEGATE_BENCH_CLIENT="$PWD/.work/official-client" cargo bench --bench "$@"
}
if [ "$which" = drain ]; then
  against_official_client drain -- "$@"
fi
if [ "$which" = cloud ]; then
  need_postgres
  against_official_client cloud -- "$@"
fi
if [ "$which" = broker ]; then
  need python3=python3
  prepare_pulsar_and_client
  [ -n "${TIDEGATE_BIN:-}" ] || cargo build --profile dist --locked
  python3 benches/broker.py "${TIDEGATE_BIN:-${CARGO_TARGET_DIR:-target}/dist/tidegate}" .work/official-client "$@"
fi
