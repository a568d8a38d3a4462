#!/usr/bin/env bash
# Replays recordings through gateways, and lets loop.py improve their model. Run with --help for details.
set -euo pipefail

usage() {
  cat <<'HELP'
usage: examples/anomaly/run.sh --skab FOLDER | --quick [--keep]
       examples/anomaly/run.sh --measure recordings|false-alerts|restart FOLDER

Builds Tidegate with inference, starts `tidegate standalone` and two more gateways in a temporary
directory, replays recordings through them, and runs loop.py. Exits with 0 if all checks pass.

  --skab FOLDER  a clone of github.com/waico/SKAB; the loop must improve a one-event model
  --quick        a small simulation, which only tests the loop
  --keep         keep the directory, with its events, inputs, labels and models
  --measure      instead, repeat one of the README's results without labels; for recordings,
                 FOLDER has those of PROTOCOL.md, and otherwise it is a clone of github.com/numenta/NAB

To skip the build, set TIDEGATE_BIN to a program with inference.
HELP
}
case " $* " in
  *" -h "* | *" --help "*) usage; exit 0 ;;
  *" --skab"* | *" --quick "* | " --measure "*) ;;
  *) usage >&2; exit 64 ;;
esac

caller=$PWD
if [ -n "${TIDEGATE_BIN:-}" ]; then TIDEGATE_BIN=$(realpath -- "$TIDEGATE_BIN"); fi
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. scripts/lib/need.sh
example=$PWD/examples/anomaly

need python3=python3
if [ -z "${TIDEGATE_BIN:-}" ]; then
  need_rust
  need protoc=protobuf-compiler cc=build-essential
  echo "anomaly: building (the first build takes a few minutes)"
  cargo build --locked --release --features inference --bin tidegate
  TIDEGATE_BIN=$(realpath -- "${CARGO_TARGET_DIR:-target}/release/tidegate")
fi
if ! [ -x "$TIDEGATE_BIN" ]; then
  echo "anomaly: TIDEGATE_BIN ($TIDEGATE_BIN) is not an executable file" >&2
  exit 64
fi

. scripts/lib/anomaly.sh
python=$PWD/.work/anomaly/bin/python

# Small models train faster on one thread while a gateway shares the processor.
export TIDEGATE_BIN OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1
cd "$caller"
if [ "$1" = --measure ]; then exec "$python" -B "$example/measure.py" "${@:2}"; fi
exec "$python" -B "$example/demo.py" "$@"
