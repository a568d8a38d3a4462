name: Run on Debian
description: >-
  Runs a command as root in a Debian 12 container, where the scripts find the packages that they install. The container
  is privileged, because tests mount file systems.

inputs:
  run:
    description: A shell command, run in the repository
    required: true
  cache:
    description: The name of the cache. Jobs that build with the same flags share one.
    required: true
  save-cache:
    description: Whether this job saves the cache, if it runs on main
    default: "false"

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
    - id: cache
      uses: actions/cache/restore@v5
      with:
        path: |
          target/debug
          .work
          ~/debian
        key: ${{ inputs.cache }}-${{ hashFiles('.github/actions/debian/*', '.ci/run', 'scripts/lib/*', 'deploy/pulsar/*') }}-${{ hashFiles('Cargo.*') }}
        restore-keys: ${{ inputs.cache }}-${{ hashFiles('.github/actions/debian/*', '.ci/run', 'scripts/lib/*', 'deploy/pulsar/*') }}-
    # Cargo builds our own crates again after each checkout, so the cache keeps only their dependencies.
    - shell: bash
      env:
        COMMAND: ${{ inputs.run }}
      run: >-
        docker run --rm --init --privileged --shm-size 1g --volume /dev:/dev --volume "$PWD:/tidegate" --workdir /tidegate
        --volume "$(command -v cargo-nextest):/usr/local/bin/cargo-nextest"
        --volume "$(command -v cargo-deny):/usr/local/bin/cargo-deny"
        --volume "$(command -v helm):/usr/local/bin/helm"
        --volume "$(command -v micromamba):/usr/local/bin/micromamba"
        --volume "$HOME/debian/registry:/usr/local/cargo/registry" --volume "$HOME/debian/cache:/root/.cache"
        --env CI --env RUSTUP_TOOLCHAIN=1.100.1 rust:1.100.1-bookworm
        bash -ec "rustup component add clippy rustfmt; $COMMAND; cargo clean --workspace"
    - id: owner
      if: inputs.save-cache == 'true' && github.ref == 'refs/heads/main' && steps.cache.outputs.cache-hit != 'true'
      shell: bash
      run: sudo chown -R "$USER" target .work ~/debian
    - if: steps.owner.outcome == 'success'
      uses: actions/cache/save@v5
      with:
        path: |
          target/debug
          .work
          ~/debian
        key: ${{ steps.cache.outputs.cache-primary-key }}
