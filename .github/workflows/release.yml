# A tag such as v0.3.0 makes a draft release with the files of deploy/release.sh. A maintainer reads and publishes it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false # build scripts of dependencies must not see the token

      # The cross compilers and Rust's libraries for ARM are Debian's packages.
      - name: Build
        run: >-
          docker run --rm --volume "$PWD:/tidegate" --env SOURCE_DATE_EPOCH="$(git log -1 --format=%ct)"
          debian:12 /tidegate/deploy/release.sh --build-only --tag "$GITHUB_REF_NAME"

      # The key is present only after the builds, which run the code of dependencies.
      - name: Package and sign
        env:
          KEY: ${{ secrets.RELEASE_KEY }}
        run: >-
          printenv KEY >"$RUNNER_TEMP/key" &&
          docker run --rm --volume "$PWD:/tidegate" --volume "$RUNNER_TEMP/key:/key:ro"
          --env SOURCE_DATE_EPOCH="$(git log -1 --format=%ct)"
          debian:12 /tidegate/deploy/release.sh --programs dist --key /key --tag "$GITHUB_REF_NAME"

      - name: Upload
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >-
          gh release create "$GITHUB_REF_NAME" dist/release/* --draft --verify-tag --title "Tidegate $GITHUB_REF_NAME"
          --notes "See docs/how-to/install.md for installation, and CHANGELOG.md for the changes."
