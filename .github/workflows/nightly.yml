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

  parts:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: . scripts/tiers/long.sh && echo "parts=$(long_parts | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  long:
    name: ${{ matrix.part }}
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # scripts/checks/upgrade.sh builds an earlier commit
      - uses: ./.github/actions/debian
        with:
          run: git config --global --add safe.directory "$PWD"; scripts/test.sh --long ${{ matrix.part }}
          cache: long
          save-cache: ${{ matrix.part == 'sinks' }}
