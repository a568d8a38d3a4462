#!/usr/bin/env bash
# Installs what is missing and runs the tests with cargo-nextest. See `scripts/test.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh

usage() {
  cat <<'HELP'
usage: scripts/test.sh [--all | --pulsar | --install] [NAME …] [OPTION OF cargo nextest run …]

Runs the tests that need only Rust and protoc, with short property tests and campaigns. The others are reported as
skipped. NAME selects the tests whose path contains it.

  --all       the sizes of CI, and also the tests with Pulsar, databases, other clients, browsers and virtual machines.
              Without NAME, a chosen set also runs on the oldest and the newest supported Pulsar,
              and scripts/checks/console.sh checks the console's scripts.
  --pulsar    the end-to-end tests of --all, on a real Pulsar instead of the embedded broker
  --install   only install what --all needs

  TIDEGATE_TEST_FULL_SIZES=1                    with --all: longer end-to-end tests, as at night
  TIDEGATE_TEST_PULSAR_VERSION=3.0.7            the version for --pulsar
  TIDEGATE_TEST_PULSAR_VERSIONS="3.0.7 4.2.4"   the versions for the chosen set
  TIDEGATE_TEST_BESIDE=COMMAND                  runs beside the tests at low priority, and must succeed too
HELP
}

# Campaign sizes without --all. A variable that is already set keeps its value.
readonly SHORT_SIZES=(
  PROPTEST_CASES=32 TIDEGATE_TEST_FUZZ_CASES=4000 TIDEGATE_TEST_COPY_RUNS=2
  TIDEGATE_TEST_KILL_ROUNDS=4 TIDEGATE_TEST_FULL_ROUNDS=3 TIDEGATE_TEST_DAMAGE=30
)
# Most tests wait for servers more than they work. With --all, Pulsar's JVMs need their share of the processors.
declare -rA TESTS_PER_CPU=([quick]=5 [all]=3 [pulsar]=3)

install_all() {
  need java=openjdk-17-jre-headless mvn=maven curl=curl python3=python3 openssl=openssl
  need mosquitto_pub=mosquitto-clients mke2fs=e2fsprogs ip=iproute2
  need qemu-storage-daemon=qemu-system-common qemu-system-x86_64=qemu-system-x86 busybox=busybox-static # power cuts
  need chromium=chromium chromedriver=chromium-driver
  need_mosquitto
  need_postgres
  has pgbouncer || need_server pgbouncer
  is_installed libmodbus-dev || need_package libmodbus-dev
  need jq=jq tinyproxy=tinyproxy-bin faketime=faketime
  has prometheus-alertmanager || need_server prometheus-alertmanager
  is_installed squid-openssl || need_server squid-openssl squid
  . scripts/lib/python.sh
  . scripts/lib/node.sh
  deploy/pulsar/pulsar.sh fetch ${TIDEGATE_TEST_PULSAR_VERSION:+--version "$TIDEGATE_TEST_PULSAR_VERSION"}
  for n in "${!versions[@]}"; do
    deploy/pulsar/pulsar.sh fetch --no-archive --version "${versions[n]}" && continue
    # Pulsar 5 needs Java 21, which Debian 12 does not have.
    [ -z "${TIDEGATE_TEST_PULSAR_VERSIONS:-}" ] && [ "${versions[n]}" = 5.0.1 ] || exit 69
    echo "test.sh: Pulsar 5.0.1 cannot run here, so the tests use 4.2.4, the newest version for Java 17" >&2
    versions[n]=4.2.4
    deploy/pulsar/pulsar.sh fetch --no-archive --version 4.2.4
  done
}

can_mount() {
  truncate -s 8M "$work/image" && mke2fs -q -t ext4 "$work/image" && mkdir "$work/mount" &&
    mount -o loop "$work/image" "$work/mount" && umount "$work/mount"
}

# Prints the needs that this machine cannot meet, in the words of the tests' #[ignore = "needs …"].
unmet_needs() {
  [ "$(id -u)" = 0 ] || echo root
  can_mount 2>/dev/null || echo mounts
  unshare --net ip link add name one type veth peer name other 2>/dev/null || echo namespaces
  [ -c /dev/fuse ] || echo FUSE
  ip route get 203.0.113.1 >/dev/null 2>&1 || echo 'network interface'
  [ "$(ulimit -Hn)" = unlimited ] || [ "$(ulimit -Hn)" -ge 10500 ] || echo 'many open files'
}

# Prints "NAME REASON" for each ignored test. It reads the source, because the test harness does not list the reasons.
ignored_tests() {
  # shellcheck disable=SC2016 # awk's variables
  grep -rh -A2 --include='*.rs' '^ *#\[ignore = "' src tests | awk '
    /#\[ignore = "/ { split($0, quoted, "\""); reason = quoted[2] }
    reason && match($0, /fn [a-z_0-9]+/) { print substr($0, RSTART + 3, RLENGTH - 3), reason; reason = "" }'
}

# Prints a filter without the tests that have an unmet need, or are ignored for another reason than a need.
runnable_tests() {
  local unmet name reason names=''
  unmet=$(unmet_needs | paste -sd '|')
  while read -r name reason; do
    if [[ $reason = needs* ]]; then
      [[ -n $unmet && $reason =~ $unmet ]] || continue
      echo "test.sh: skipping $name, which $reason" >&2
    fi
    names+=${names:+|}$name
  done < <(ignored_tests)
  echo "not test(/::($names)\$/)"
}

# [NAME …] [OPTION …]: says what the skipped tests need.
report_skipped() {
  local name
  [ $# != 0 ] || echo 'test.sh: the skipped tests need more than Rust; scripts/test.sh --all runs them'
  for name; do
    [[ $name != -* ]] || break
    ignored_tests | awk -v name="${name##*::}" '$2 == "needs" && name && index($1, name) {
      $1 = "test.sh: skipped " $1 ", which"; print $0 "; --all runs it" }'
  done
}

# Uses the programs that are already built, so that it never waits for the lock of a build beside it.
run_tests() {
  cargo nextest run --binaries-metadata "$work/binaries.json" --cargo-metadata "$work/cargo.json" "$@"
}

# VERSION PORT: runs the chosen set. Its tests share one Pulsar, except the one that kills its broker.
run_on_pulsar() {
  deploy/pulsar/pulsar.sh start --quick --wait 300 --name shared --dir "$work/pulsar-$1" --version "$1" \
    --port "$2" --web-port $(($2 + 1)) --bookie-port $(($2 + 2)) >/dev/null
  TIDEGATE_TEST_BROKER=pulsar TIDEGATE_TEST_PULSAR_VERSION=$1 TIDEGATE_TEST_SHARED_PULSAR=$2 \
    run_tests --profile each-pulsar --run-ignored all --test-threads 3
}

declare -A background
failed=()

# TITLE COMMAND …: starts the command. finish_background prints its output.
start_background() {
  "${@:2}" >"$work/$1.log" 2>&1 </dev/null &
  background[$1]=$!
}

finish_background() {
  for title in "${!background[@]}"; do
    wait "${background[$title]}" || failed+=("$title")
    echo "== $title"
    cat "$work/$title.log"
  done
}

clean_up() {
  jobs -p | xargs -r kill 2>/dev/null || true
  for dir in "$work"/pulsar-*; do
    [ ! -d "$dir" ] || deploy/pulsar/pulsar.sh kill --name shared --dir "$dir" >/dev/null 2>&1 || true
  done
  rm -rf "$work"
}

mode=quick versions=()
case ${1:-} in
  -h | --help) usage && exit 0 ;;
  --all | --pulsar | --install) mode=${1#--} && shift ;;
esac
if [ $# = 0 ] && [[ $mode = all || $mode = install ]]; then
  read -ra versions <<<"${TIDEGATE_TEST_PULSAR_VERSIONS-2.10.5 5.0.1}"
fi
[ "$mode" != pulsar ] || export TIDEGATE_TEST_BROKER=pulsar
# A gateway reports a data directory in memory as a problem, and Debian 13 keeps /tmp there.
[ "$(stat -f -c %T "${TMPDIR:-/tmp}")" != tmpfs ] || export TMPDIR=/var/tmp
work=$(mktemp -d)
trap clean_up EXIT

need_rust
need protoc=protobuf-compiler cc=build-essential ps=procps
need_nextest
if [ "$mode" = install ]; then
  install_all
  exit
fi
cargo metadata --locked --all-features --format-version 1 >"$work/cargo.json"
# The processor builds while the network brings the rest.
cargo nextest list --locked --all-features --list-type binaries-only --message-format json >"$work/binaries.json" &
building=$!
if [ "$mode" = quick ]; then
  selection=()
  for size in "${SHORT_SIZES[@]}"; do [ -v "${size%=*}" ] || export "${size?}"; done
else
  install_all
  filter=$(runnable_tests)
  [ "$mode" != pulsar ] || filter+=' & binary(end_to_end)'
  selection=(--run-ignored all --filterset "$filter")
fi
wait "$building"

# With even lower priority, a process could hold a file system's lock for a long time.
[ -z "${TIDEGATE_TEST_BESIDE:-}" ] || start_background 'the command beside the tests' nice -n 15 bash -c "$TIDEGATE_TEST_BESIDE"
if [ "$mode" = all ] && [ $# = 0 ]; then
  start_background 'the check of the console' nice -n 15 scripts/checks/console.sh
fi
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * TESTS_PER_CPU[$mode]))}
run_tests "${selection[@]}" "$@" || failed+=('the tests')
# Below the ports of tests/support/ports.rs.
port=$((9000 + RANDOM % 90 * 10))
for version in "${versions[@]}"; do
  start_background "Pulsar $version" run_on_pulsar "$version" $((port += 3))
done
finish_background
[ "$mode" != quick ] || report_skipped "$@"
for title in "${failed[@]}"; do echo "test.sh: FAILED: $title" >&2; done
[ ${#failed[@]} = 0 ]
