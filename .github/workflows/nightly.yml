# The checks that take too long for a pull request. docs/explanation/reliability.md describes the campaigns.
name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  programs:
    uses: ./.github/workflows/programs.yml

  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Advisories
            run: cargo deny --locked check advisories
          - name: systemd in a virtual machine
            run: scripts/demo.sh --exit; scripts/checks/systemd.sh target/debug/tidegate
          - name: Spreadsheets in LibreOffice
            run: scripts/demo.sh --exit; tests/clients/libreoffice.sh
          - name: Upgrade from the last release
            run: git config --global --add safe.directory "$PWD"; scripts/checks/upgrade.sh
          - name: Anomaly example
            run: examples/anomaly/run.sh --quick
          - name: End-to-end tests on Pulsar
            run: scripts/test.sh --pulsar --profile campaign --test-threads 3
          - name: All tests with full sizes
            run: TIDEGATE_TEST_FULL_SIZES=1 scripts/test.sh --all --profile campaign
          - name: Property tests
            run: PROPTEST_CASES=5000 scripts/test.sh --profile campaign --filterset 'kind(lib)'
          - name: Modbus histories
            run: TIDEGATE_TEST_HISTORIES=10000 TIDEGATE_TEST_POLLS=100 scripts/test.sh --all --profile campaign modbus
          - name: Histories of thefts and recoveries
            run: >-
              TIDEGATE_TEST_HISTORIES=10000 TIDEGATE_TEST_SEED=$(date +%s) scripts/test.sh --profile campaign trust_model::
          - name: Histories of clock jumps
            run: >-
              TIDEGATE_TEST_HISTORIES=200 scripts/test.sh --profile campaign clocks::random_histories::
          - name: Five years
            run: >-
              TIDEGATE_TEST_SEED=$(date +%s) TIDEGATE_TEST_SEEDS=40 TIDEGATE_TEST_DECKS=2
              scripts/test.sh --all --profile campaign for_five_years
          - name: Kills
            run: >-
              TIDEGATE_TEST_KILL_ROUNDS=100 TIDEGATE_TEST_JOINS=200
              scripts/test.sh --all --profile campaign kill_nine:: ::kill::
          - name: Kills and power cuts of compaction
            run: >-
              TIDEGATE_TEST_FULL_SIZES=1 scripts/test.sh --all --profile campaign files::crashes::
          - name: Restores of the server
            run: >-
              TIDEGATE_TEST_FULL_SIZES=1 scripts/test.sh --all --profile campaign disasters::campaign:: disasters::regions::
          - name: Restarts
            run: >-
              TIDEGATE_TEST_RESTARTS=5000 scripts/test.sh --all --profile campaign backups::restarts::
          - name: Power cuts and damage
            run: >-
              TIDEGATE_TEST_CUTS=2000 TIDEGATE_TEST_MACHINE_CUTS=50 TIDEGATE_TEST_DAMAGE=5000 TIDEGATE_TEST_FAULTS=1
              scripts/test.sh --all --profile campaign
              ::power_cuts:: ::virtual_machine:: ::damage:: outbox::tests::faults::
          - name: Power cuts of a whole gateway
            run: >-
              scripts/build.sh --edge x86_64;
              TIDEGATE_TEST_FULL_SIZES=1 TIDEGATE_TEST_GATEWAY_CUTS=500 TIDEGATE_TEST_GATEWAY_PROGRAM=$PWD/dist/tidegate-edge-x86_64
              scripts/test.sh --all --profile campaign fleet::power_cuts::
          - name: Links, backups and hostile configurations
            run: >-
              TIDEGATE_TEST_LINK_FAULTS=100 TIDEGATE_TEST_COPY_RUNS=200 TIDEGATE_TEST_HOSTILE=3
              scripts/test.sh --all --profile campaign link_chaos:: random_steps:: hostile_configs::
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # scripts/checks/upgrade.sh builds an earlier commit
      - uses: ./.github/actions/debian
        with:
          run: ${{ matrix.run }}
