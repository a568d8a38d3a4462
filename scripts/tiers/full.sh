#!/usr/bin/env bash
# The full tier of scripts/test.sh. It runs the quick tests with all features, and the others with cargo-nextest, which
# gives each test a process and a time limit. .config/nextest.toml says which tests belong to it.
# shellcheck disable=SC2154 # test.sh sets "work" and "full_part"

# Most end-to-end tests wait for servers more than they work.
readonly TESTS_PER_CPU=5
readonly OTHER_SHARES=3

full_parts() {
  printf '%s\n' checks pulsar quick
  seq -f 'others-%g' "$OTHER_SHARES"
}

install_peers() {
  need mvn=maven curl=curl python3=python3 openssl=openssl
  need mosquitto_pub=mosquitto-clients mke2fs=e2fsprogs ip=iproute2
  need qemu-storage-daemon=qemu-system-common # power cuts
  need chromium=chromium chromedriver=chromium-driver
  need_mosquitto
  need_postgres
  has caddy || need_server caddy
  has pgbouncer || need_server pgbouncer
  is_installed libmodbus-dev || need_package libmodbus-dev
  need jq=jq tinyproxy=tinyproxy-bin faketime=faketime restic=restic
  has prometheus-alertmanager || need_server prometheus-alertmanager
  is_installed squid-openssl || need_server squid-openssl squid
  . scripts/lib/python.sh
  . scripts/lib/anomaly.sh
  . scripts/lib/node.sh
  deploy/pulsar/pulsar.sh fetch ${TIDEGATE_TEST_PULSAR_VERSION:+--version "$TIDEGATE_TEST_PULSAR_VERSION"}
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

# Prints "NAME REASON" for each ignored test. A test program gives the reason when it is asked to run the test.
ignored_tests() {
  local program
  cut -f 1 "$work/programs" | while read -r program; do
    "$program" --list --ignored | sed -n 's/: test$//p' | xargs -r "$program" --exact |
      sed -nE 's/^test (\S+) .*\.\.\. ignored,?/\1/p'
  done
}

# Reads lines of ignored_tests, and prints a filter that selects these tests.
to_filter() { echo "test(/^($(cut -d ' ' -f 1 | paste -sd '|'))\$/)"; }

# Installs and builds all that the full and the long tier share.
prepare() {
  local targets=(--workspace --all-features --lib --test '*')
  need_nextest
  # Not in install_peers, because a job cannot export JAVA_HOME or PATH to the tests.
  need_java
  need_node
  # The processor builds while the network brings the rest. A job could not ask for the password.
  [ "$(id -u)" = 0 ] || ! can_install || sudo true
  start_job 'servers and clients' install_peers
  build_tests "${targets[@]}"
  cargo build --locked --workspace --all-features --bins --examples --bench '*'
  cargo metadata --locked --all-features --format-version 1 >"$work/cargo.json"
  cargo nextest list --locked "${targets[@]}" --list-type binaries-only --message-format json >"$work/binaries.json"
  finish_jobs
  ignored_tests >"$work/ignored"
  unmet_needs | sed 's/^/ needs .*/' | grep -f - "$work/ignored" >"$work/unmet" || true
}

# call_nextest COMMAND PROFILE [ARGUMENT …]: uses the programs of `prepare`, so that it never waits for Cargo's lock.
call_nextest() {
  "${AS_TEST[@]}" cargo nextest "$1" --binaries-metadata "$work/binaries.json" --cargo-metadata "$work/cargo.json" \
    --profile "$2" --run-ignored all "${@:3}"
}

# list_tests PROFILE [ARGUMENT …]
list_tests() {
  call_nextest list "$@" --message-format json |
    jq -r '."rust-suites"[].testcases // {} | to_entries[] | select(.value."filter-match".status == "matches").key'
}

# reason_of TEST: prints the words of its #[ignore].
reason_of() { sed -n "s/^$1 //p" "$work/ignored" | head -n 1; }

# nextest PROFILE THREADS FILTER [ARGUMENT …]: runs the selected tests, and reports those whose needs are unmet.
nextest() {
  local unmet tests test without_tests=fail
  unmet=$(to_filter <"$work/unmet")
  if [ -s "$work/unmet" ]; then
    tests=$(list_tests "$1" --filterset "($3) & $unmet" "${@:4}") || return
    for test in $tests; do
      not_run "$test" "$(reason_of "$test")"
      without_tests=warn
    done
  fi
  call_nextest run "$1" --test-threads "$2" --no-tests "$without_tests" --filterset "($3) - $unmet" "${@:4}"
}

# Notes what neither the full nor the long tier runs.
leave_out_manual_tests() {
  local tests test
  # The part `upgrade` runs earlier_build.
  tests=$(list_tests long --ignore-default-filter --filterset 'not (default() | test(/_child_process$|::earlier_build::/))')
  for test in $tests; do leave_out "$test" "$(reason_of "$test")"; done
  leave_out 'the scripts in tests/clients, except libreoffice.sh' 'they install large clients, and run by hand'
}

# Writes the names of each tier's tests to $work/TIER-tests, and notes the difference.
leave_out_long_tests() {
  { list_tests full && list_tests pulsar; } | sort -u >"$work/full-tests"
  list_tests long | sort -u >"$work/long-tests"
  leave_out "$(comm -13 "$work"/{full,long}-tests | wc -l) tests that .config/nextest.toml names" 'they are slow; use --long'
  leave_out "the parts ${OTHER_PARTS[*]}" 'they are slow; use --long'
}

# on_shared_pulsar COMMAND …: starts one Pulsar for all tests of the command, because a start costs more than a test.
on_shared_pulsar() {
  # Below the ports of tests/support/ports.rs.
  local port=$((9000 + RANDOM % 90 * 10)) result=0
  deploy/pulsar/pulsar.sh start --quick --wait 300 --name shared --dir "$work/pulsar" \
    ${TIDEGATE_TEST_PULSAR_VERSION:+--version "$TIDEGATE_TEST_PULSAR_VERSION"} \
    --port $port --web-port $((port + 1)) --bookie-port $((port + 2)) >/dev/null
  TIDEGATE_TEST_BROKER=pulsar TIDEGATE_TEST_SHARED_PULSAR=$port "$@" || result=$?
  kill_shared_pulsar
  return "$result"
}

kill_shared_pulsar() {
  [ -d "$work/pulsar" ] || return 0
  deploy/pulsar/pulsar.sh kill --name shared --dir "$work/pulsar" >/dev/null 2>&1 || true
  rm -rf "$work/pulsar"
}

test_threads() { echo "${NEXTEST_TEST_THREADS:-$(($(nproc) * TESTS_PER_CPU))}"; }

# run_other_tests [ARGUMENT …]
run_other_tests() { nextest full "$(test_threads)" "binary(end_to_end) | $(to_filter <"$work/ignored")" "$@"; }

# run_full_part PART
run_full_part() {
  case $1 in
    # The checks run one after another, so they need a larger share of the processors than one test.
    checks) nice -n 15 scripts/checks/all.sh ;;
    pulsar) on_shared_pulsar nextest pulsar 2 'all()' ;;
    quick) run_quick_tests ;;
    others) run_other_tests ;;
    others-*) run_other_tests --partition "hash:${1#*-}/$OTHER_SHARES" ;;
  esac
}

# full_tier [NAME …]
full_tier() {
  prepare
  if [ $# != 0 ]; then
    nextest long "$(test_threads)" 'not test(/_child_process$/)' --ignore-default-filter "$@"
    return
  fi
  leave_out_long_tests
  leave_out_manual_tests
  run_job guarantees scripts/checks/guarantees.py docs/explanation/guarantees.md "$work"/{full,long}-tests
  if [ -n "$full_part" ]; then
    run_job "$full_part" run_full_part "$full_part"
  else
    start_job checks run_full_part checks
    start_job 'tests on Pulsar' run_full_part pulsar
    run_job 'quick tests' run_full_part quick
    run_job 'other tests' run_full_part others
  fi
  finish_jobs
}
