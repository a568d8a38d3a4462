# Runs .ci/run for each pull request and for main, with a machine for each part.
name: Pull request

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: . scripts/tiers/full.sh && echo "parts=$(full_parts | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  full:
    name: ${{ matrix.part }}
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          run: .ci/run ${{ matrix.part }}
          cache: full
          save-cache: ${{ matrix.part == 'checks' }} # it builds and installs the most

  # The one job for a branch's rules to require. It always runs, because GitHub counts a skipped job as passed.
  ci:
    needs: full
    if: always()
    runs-on: ubuntu-24.04
    steps:
      - env:
          RESULT: ${{ needs.full.result }}
        run: test "$RESULT" = success
