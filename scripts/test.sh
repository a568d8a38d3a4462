#!/usr/bin/env bash
# Installs what is missing, and runs one tier of the tests. See `scripts/test.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh
. scripts/lib/jobs.sh
. scripts/lib/processes.sh
. scripts/tiers/quick.sh
. scripts/tiers/full.sh
. scripts/tiers/long.sh

usage() {
  cat <<HELP
usage: scripts/test.sh [NAME …]           the unit tests and journeys of \`cargo test\`, several programs at a time
       scripts/test.sh --full [NAME …]    CI: also the end-to-end tests, Pulsar, databases, a browser, and scripts/checks
       scripts/test.sh --full --part=PART
                                          one machine's share of CI: $(full_parts | xargs)
       scripts/test.sh --long [PART …]    campaigns, virtual machines and other versions of Pulsar; takes hours

NAME selects the tests whose path contains it. With --full, it finds the tests of every tier. The long parts are:

$(long_parts | xargs | fold -s -w 100 | sed 's/^/  /')

  TIDEGATE_TEST_SIZE=quick|full|long    the number of cases and faults (default: the tier's)
  TIDEGATE_TEST_SEED=N                  repeats the random choices of a failed test, or of a long part
  TIDEGATE_TEST_BROKER=pulsar           with --full NAME: a real Pulsar instead of the embedded broker
  TIDEGATE_TEST_PULSAR_VERSION=3.0.7    the version of that Pulsar

Each tier ends with a list of what did not run. The exit status is $EXIT_NOT_RUN if this machine cannot run all of a NAME or PART.
HELP
}

refuse() {
  echo "test.sh: $1; see scripts/test.sh --help" >&2
  exit 64
}

# leave_out WHAT WHY: notes something that this tier runs on no machine.
leave_out() { echo "$1: $2" >>"$work/left-out"; }

# show_list TITLE FILE
show_list() {
  [ -s "$2" ] || return 0
  echo "$1"
  sed 's/^/  /' "$2"
}

finish() {
  kill_jobs
  kill_marked "$TEST_MARK" # the servers that an interrupted test has left
  kill_shared_pulsar
  show_list "Not run, because the $tier tier leaves them out:" "$work/left-out"
  show_list 'NOT RUN on this machine:' "$NOT_RUN_LIST"
  rm -rf "$work"
}

tier=quick names=() full_part=''
for argument; do
  case $argument in
    -h | --help) usage && exit 0 ;;
    --full | --long)
      [ "$tier" = quick ] || refuse 'choose only one tier'
      tier=${argument#--}
      ;;
    --part=*)
      full_part=${argument#*=}
      grep -qxF -- "$full_part" <(full_parts) || refuse "unknown part $full_part"
      ;;
    -*) refuse "unknown option $argument" ;;
    *) names+=("$argument") ;;
  esac
done
[[ -z $full_part || ($tier = full && ${#names[@]} = 0) ]] || refuse '--part needs --full, and no NAME'
export TIDEGATE_TEST_SIZE=${TIDEGATE_TEST_SIZE:-$tier}
[[ $TIDEGATE_TEST_SIZE =~ ^(quick|full|long)$ ]] || refuse "unknown TIDEGATE_TEST_SIZE $TIDEGATE_TEST_SIZE"
[[ ${TIDEGATE_TEST_SEED:-} =~ ^[0-9]*$ ]] || refuse "TIDEGATE_TEST_SEED $TIDEGATE_TEST_SEED is no whole number"
[[ ${TIDEGATE_TEST_BROKER:-embedded} =~ ^(embedded|pulsar)$ ]] || refuse "unknown TIDEGATE_TEST_BROKER $TIDEGATE_TEST_BROKER"
# A gateway reports a data directory in memory as a problem, and Debian 13 keeps /tmp there.
[ "$(stat -f -c %T "${TMPDIR:-/tmp}")" != tmpfs ] || export TMPDIR=/var/tmp
# With RUST_BACKTRACE, libraries also record a backtrace for each error that they handle, which slows the loading of models.
export RUST_LIB_BACKTRACE=${RUST_LIB_BACKTRACE:-0}
work=$(realpath "$(mktemp -d)")
NOT_RUN_LIST=$(not_run_list)
trap finish EXIT
trap 'show_unfinished_tests; exit 130' INT

need_rust
need protoc=protobuf-compiler cc=build-essential ps=procps
"${tier}_tier" "${names[@]}"
# Few machines can run a whole tier, so only a name or a part insists.
is_complete || [ -z "${names[*]}$full_part" ] || exit "$EXIT_NOT_RUN"
