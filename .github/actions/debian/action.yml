name: Run on Debian
description: >-
  Runs a command as root in a Debian 12 container, where the scripts find the packages that they install. The container
  is privileged, because tests mount file systems.

inputs:
  run:
    description: A shell command, run in the repository
    required: true

runs:
  using: composite
  steps:
    - uses: taiki-e/install-action@v2
      with:
        tool: cargo-nextest,cargo-deny
    - uses: azure/setup-helm@v4
    - uses: mamba-org/setup-micromamba@v3 # for the other tools of scripts/lib/need.sh
      with:
        init-shell: none
    - shell: bash
      env:
        COMMAND: ${{ inputs.run }}
      run: >-
        docker run --rm --init --privileged --shm-size 1g --volume /dev:/dev --volume "$PWD:/tidegate" --workdir /tidegate
        --volume "$(command -v cargo-nextest):/usr/local/bin/cargo-nextest"
        --volume "$(command -v cargo-deny):/usr/local/bin/cargo-deny"
        --volume "$(command -v helm):/usr/local/bin/helm"
        --volume "$(command -v micromamba):/usr/local/bin/micromamba"
        --env RUSTUP_TOOLCHAIN=1.95.0 rust:1.95.0-bookworm bash -ec "rustup component add clippy rustfmt; $COMMAND"
