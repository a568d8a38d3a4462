#!/usr/bin/env bash
# Installs what is missing, and runs one tier of the tests. See `scripts/test.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh
. scripts/lib/jobs.sh
. scripts/tiers/quick.sh
. scripts/tiers/full.sh
. scripts/tiers/long.sh

usage() {
  cat <<HELP
usage: scripts/test.sh [NAME …]           the unit tests and journeys of \`cargo test\`, several programs at a time
       scripts/test.sh --full [NAME …]    CI: also the end-to-end tests, Pulsar, databases, a browser, and scripts/checks
       scripts/test.sh --long [PART …]    campaigns, virtual machines and other versions of Pulsar; takes hours

NAME selects the tests whose path contains it. With --full, it finds the tests of every tier. The parts are:

$(long_parts | xargs | fold -s -w 100 | sed 's/^/  /')

  TIDEGATE_TEST_SIZE=quick|full|long    the number of cases and faults (default: the tier's)
  TIDEGATE_TEST_SEED=N                  repeats the random choices of a failed test
  TIDEGATE_TEST_BROKER=pulsar           with --full NAME: a real Pulsar instead of the embedded broker
  TIDEGATE_TEST_PULSAR_VERSION=3.0.7    the version of that Pulsar
HELP
}

refuse() {
  echo "test.sh: $1; see scripts/test.sh --help" >&2
  exit 64
}

tier=quick names=()
for argument; do
  case $argument in
    -h | --help) usage && exit 0 ;;
    --full | --long)
      [ "$tier" = quick ] || refuse 'choose only one tier'
      tier=${argument#--}
      ;;
    -*) refuse "unknown option $argument" ;;
    *) names+=("$argument") ;;
  esac
done
export TIDEGATE_TEST_SIZE=${TIDEGATE_TEST_SIZE:-$tier}
[[ $TIDEGATE_TEST_SIZE =~ ^(quick|full|long)$ ]] || refuse "unknown TIDEGATE_TEST_SIZE $TIDEGATE_TEST_SIZE"
[[ ${TIDEGATE_TEST_SEED:-} =~ ^[0-9]*$ ]] || refuse "TIDEGATE_TEST_SEED $TIDEGATE_TEST_SEED is no whole number"
[[ ${TIDEGATE_TEST_BROKER:-embedded} =~ ^(embedded|pulsar)$ ]] || refuse "unknown TIDEGATE_TEST_BROKER $TIDEGATE_TEST_BROKER"
# A gateway reports a data directory in memory as a problem, and Debian 13 keeps /tmp there.
[ "$(stat -f -c %T "${TMPDIR:-/tmp}")" != tmpfs ] || export TMPDIR=/var/tmp
# With RUST_BACKTRACE, libraries also record a backtrace for each error that they handle, which slows the loading of models.
export RUST_LIB_BACKTRACE=${RUST_LIB_BACKTRACE:-0}
work=$(realpath "$(mktemp -d)")
trap 'kill_jobs; kill_test_processes; kill_shared_pulsar; rm -rf "$work"' EXIT
trap 'show_unfinished_tests; exit 130' INT

need_rust
need protoc=protobuf-compiler cc=build-essential ps=procps
"${tier}_tier" "${names[@]}"
