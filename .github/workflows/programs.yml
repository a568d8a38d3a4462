# Builds, runs and packages the nine programs of a release, for the release workflow and every night. The result is the
# artifact "unsigned". These jobs run the code of dependencies, so they get no secret and no permission to write.
name: Programs

on:
  workflow_call:

permissions:
  contents: read

jobs:
  build:
    name: Build ${{ matrix.program.name }}-${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy: &each-program
      fail-fast: false
      matrix:
        target: [aarch64, armv7, x86_64]
        program:
          - { name: tidegate, build: "", check: --full }
          - { name: tidegate-edge, build: --edge, check: "" }
          - { name: tidegate-edge-inference, build: --edge --inference, check: --inference }
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Add swap, because the full programs for ARM need all of a runner's 16 GB
        run: |
          sudo fallocate --length 8G /mnt/build.swap
          sudo chmod 600 /mnt/build.swap
          sudo mkswap /mnt/build.swap
          sudo swapon /mnt/build.swap
      # The C compilers for ARM are Debian's packages.
      - run: >-
          docker run --rm --volume "$PWD:/tidegate" --env SOURCE_DATE_EPOCH="$(git log -1 --format=%ct)"
          --env RUSTUP_TOOLCHAIN=1.100.1 rust:1.100.1-bookworm
          /tidegate/scripts/build.sh ${{ matrix.target }} ${{ matrix.program.build }}
      - uses: actions/upload-artifact@v7
        with:
          name: program-${{ matrix.program.name }}-${{ matrix.target }}
          path: dist
          if-no-files-found: error
          retention-days: 7

  run:
    name: Run ${{ matrix.program.name }}-${{ matrix.target }}
    needs: build
    if: ${{ !cancelled() }} # one failed build does not hide the results of the others
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy: *each-program
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: program-*
          merge-multiple: true
          path: dist
      # Artifacts lose their modes. The container is privileged, because emulation mounts binfmt_misc.
      - run: >-
          chmod +x dist/* &&
          docker run --rm --init --privileged --volume "$PWD:/tidegate"
          python:3.14-bookworm /tidegate/scripts/checks/static.sh ${{ matrix.target }} ${{ matrix.program.check }}
          --binary dist/${{ matrix.program.name }}-${{ matrix.target }} --server dist/tidegate-x86_64

  package:
    name: Package
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: program-tidegate{,-edge,-edge-inference}-{aarch64,armv7,x86_64} # only the builds' artifacts
          merge-multiple: true
          path: dist
      - run: >-
          chmod +x dist/* &&
          docker run --rm --volume "$PWD:/tidegate" --env SOURCE_DATE_EPOCH="$(git log -1 --format=%ct)"
          debian:12 /tidegate/scripts/release.sh --unsigned --programs dist
      - uses: actions/upload-artifact@v7
        with:
          name: unsigned
          path: dist/release
          if-no-files-found: error
          retention-days: 7
