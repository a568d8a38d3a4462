#!/usr/bin/env bash
# The long tier of scripts/test.sh, in parts that are meant to take under 30 minutes each after the build.
# docs/explanation/reliability.md describes the campaigns.

# "PART THREADS FILTER". A test belongs to the first part that selects it, so every test runs once at size long.
readonly TEST_PARTS=(
  'virtual-machines 2 kind(lib) & test(/::virtual_machine::/)'
  'power-cuts 2 kind(lib) & test(/power_cut/)'
  'outbox 3 package(tidegate-storage) & test(/^outbox::tests::(damage|faults|kill|packing_faults)/)'
  'storage 3 package(tidegate-storage)'
  'brokers 2 package(/-(broker|mqtt|pulsar)$/)'
  'cloud-crates 2 kind(lib) & rdeps(tidegate-topics)'
  'other-crates 2 kind(lib)'
  'gateway-power-cuts 1 test(/^fleet::power_cuts::/)'
  'five-years 1 test(/^five_years::/)'
  'hostile-configs 1 test(/::hostile_configs::/)'
  'regions 2 test(/::regions::/)'
  'clusters 2 test(/::(geo_replication|cluster_chaos|cluster_loss|migration|joining::pulsar|company_pulsar|pulsar_roles)::/)'
  'load 2 test(/::(scale|many_subscribers|many_gateways|openapi)::|flood|thousand/)'
  'carriers 3 test(/^uplink::carriers::/)'
  'links 3 test(/^uplink::/) - test(/::kill_nine::/)'
  'kills 3 test(/::(kill_nine|kill|interruptions|faults)::/)'
  # Busy neighbors starve the one thread that fills a model's windows after each kill.
  'model-windows 1 test(/^models::windows::/)'
  'analytics 3 test(/^(alerts|summaries|models)::/)'
  'restores 3 test(/::(backups|disasters)::/)'
  'histories 3 test(/::(random_histories|trust_model)::/)'
  'workers 1 test(/^cloud::workers::/)'
  'single-faults 1 test(/^cloud::single_faults::/)'
  'sinks 3 test(/^cloud::(files|failover|bucket|clickhouse|mqtt_sink)::/)'
  # As root, Chromium raises its own priority, and starves the tests beside it.
  'console 2 test(/^cloud::console::/)'
  'cloud 4 test(/^cloud::/)'
  'inputs 4 test(/^(ingest|mqtt)::/)'
  'other-tests 6 all()'
)
readonly PULSAR_SHARES=8
readonly OTHER_PARTS=(pulsar-2.10.5 pulsar-5.0.1 readme systemd kube-apiserver libreoffice upgrade anomaly)

long_parts() {
  printf '%s\n' "${TEST_PARTS[@]%% *}"
  seq -f 'all-on-pulsar-%g' "$PULSAR_SHARES"
  printf '%s\n' "${OTHER_PARTS[@]}" advisories
}

# run_test_part PART: draws one seed for all tests of the part, because a test that passes shows no output.
run_test_part() {
  local row name threads filter earlier='none()'
  export TIDEGATE_TEST_SEED=${TIDEGATE_TEST_SEED:-$((1 + (RANDOM << 15 | RANDOM)))}
  echo "TIDEGATE_TEST_SEED=$TIDEGATE_TEST_SEED scripts/test.sh --long $1 repeats this part's choices"
  for row in "${TEST_PARTS[@]}"; do
    read -r name threads filter <<<"$row"
    [ "$name" != "$1" ] || break
    earlier+=" | ($filter)"
  done
  nextest long "$threads" "($filter) - ($earlier)"
}

# run_part PART
run_part() {
  case $1 in
    gateway-power-cuts)
      # An emulated debug build would be too slow.
      scripts/build.sh --edge x86_64
      TIDEGATE_TEST_GATEWAY_PROGRAM=$PWD/dist/tidegate-edge-x86_64 run_test_part "$1"
      ;;
    pulsar-*)
      export TIDEGATE_TEST_SIZE=full TIDEGATE_TEST_PULSAR_VERSION=${1#pulsar-}
      on_shared_pulsar nextest other-pulsars 3 'all()'
      ;;
    all-on-pulsar-*)
      export TIDEGATE_TEST_SIZE=full
      # The two longest campaigns use the embedded broker in any case, and have parts of their own.
      on_shared_pulsar nextest long 3 'binary(end_to_end) - test(/^fleet::power_cuts::|ten_random_carriers/)' \
        --partition "hash:${1##*-}/$PULSAR_SHARES"
      ;;
    readme)
      # Without inference, as a newcomer builds it. The other parts keep their program.
      export TIDEGATE_TEST_SIZE=quick CARGO_TARGET_DIR=target/readme
      scripts/demo.sh --exit
      scripts/test.sh
      cargo test --locked
      ;;
    systemd) scripts/checks/systemd.sh ;;
    kube-apiserver) scripts/checks/kube_apiserver.sh ;;
    libreoffice) TIDEGATE_BIN=${CARGO_TARGET_DIR:-target}/debug/tidegate tests/clients/libreoffice.sh ;;
    upgrade) scripts/checks/upgrade.sh ;;
    anomaly) examples/anomaly/run.sh --quick ;;
    advisories) scripts/checks/advisories.sh ;;
    *) run_test_part "$1" ;;
  esac
}

# long_tier [PART …]
long_tier() {
  local part parts=("$@")
  [ $# != 0 ] || mapfile -t parts < <(long_parts)
  for part in "${parts[@]}"; do
    grep -qxF -- "$part" <(long_parts) || refuse "unknown part $part"
  done
  need qemu-system-x86_64=qemu-system-x86 busybox=busybox-static
  prepare
  leave_out_manual_tests
  leave_out 'the format, the lints and scripts/checks/all.sh' '.ci/run has them'
  for part in "${parts[@]}"; do run_job "$part" run_part "$part"; done
  finish_jobs
}
