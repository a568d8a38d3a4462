#!/usr/bin/env bash
# Installs what is missing and runs every test. The end-to-end ones start brokers of their own: most of them the embedded
# broker, and a chosen set also the oldest and the newest supported Pulsar (docs/reference/pulsar.md).
# usage: deploy/test.sh [--pulsar] [NAME]   NAME: only tests whose name contains it; --pulsar: on a real Pulsar instead
#        deploy/test.sh --install           only installs
# TIDEGATE_TEST_PULSAR_VERSION=3.0.7 selects another version for --pulsar.
# TIDEGATE_TEST_PULSAR_VERSIONS="3.0.7 4.2.4" selects other versions for the chosen set.
set -euo pipefail
cd "$(dirname "$0")/.."
. deploy/need.sh
need_rust
need protoc=protobuf-compiler cc=build-essential
if [ "${1:-}" = --pulsar ]; then
  export TIDEGATE_TEST_BROKER=pulsar
  shift
fi
versions=()
if [ "${TIDEGATE_TEST_BROKER:-}" != pulsar ] && [ "${1:---install}" = --install ]; then
  read -ra versions <<<"${TIDEGATE_TEST_PULSAR_VERSIONS-2.10.5 5.0.1}"
fi
tests=(cargo test --locked --all-features --lib --tests)
# The processor builds while the network brings the rest.
if [ "${1:-}" != --install ]; then
  built=$(mktemp)
  "${tests[@]}" --no-run --message-format=json-render-diagnostics >"$built" &
  building=$!
  trap 'kill "$building" 2>/dev/null || true; rm -f "$built"' EXIT
fi
need java=openjdk-17-jre-headless mvn=maven curl=curl python3=python3
need mosquitto_pub=mosquitto-clients zstdcat=zstd
need qemu-storage-daemon=qemu-system-common # a disk that writes down what it is asked, for power cuts
need qemu-system-x86_64=qemu-system-x86 busybox=busybox-static # a machine that is switched off
need chromium=chromium chromedriver=chromium-driver # the pages for people, in a browser
need_mosquitto
need_postgres
. deploy/python.sh
. deploy/node.sh
bash deploy/pulsar/pulsar.sh fetch ${TIDEGATE_TEST_PULSAR_VERSION:+--version "$TIDEGATE_TEST_PULSAR_VERSION"}
fetch() { bash deploy/pulsar/pulsar.sh fetch --no-archive --version "$1"; }
for n in "${!versions[@]}"; do
  fetch "${versions[n]}" && continue
  # Pulsar 5 needs Java 21, which Debian 12 does not have.
  [ -z "${TIDEGATE_TEST_PULSAR_VERSIONS:-}" ] && [ "${versions[n]}" = 5.0.1 ] || exit 69
  echo "test.sh: Pulsar 5.0.1 cannot run here, so the tests use 4.2.4, the newest version for Java 17" >&2
  versions[n]=4.2.4
  fetch 4.2.4
done
[ "${1:-}" != --install ] || exit 0
wait "$building" || true # tests.py says what cargo could not build
# Unit and property tests beside the code, then tests/*: each starts its servers on free ports in its own directories.
if [ $# != 0 ]; then
  "${tests[@]}" -- "$@"
else
  python3 deploy/tests.py "${versions[@]}" <"$built"
  # The example's loop. Not by default: it installs 600 MB of Python.
  if [ -n "${TIDEGATE_TEST_ANOMALY:-}" ]; then
    TIDEGATE_BIN="${CARGO_TARGET_DIR:-target}/debug/tidegate" deploy/examples/anomaly/run.sh --quick
  fi
fi
