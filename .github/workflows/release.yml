# A tag such as v0.4.0 makes a draft release with the files of scripts/release.sh. A maintainer reads and publishes it,
# which starts publish.yml.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  long:
    permissions:
      contents: read
    uses: ./.github/workflows/long.yml

  # Any running job can replace an artifact. So the builds wait for the long tier, which runs many other people's tools.
  programs:
    needs: long
    permissions:
      contents: read
    uses: ./.github/workflows/programs.yml

  # Only this job has the key. It starts none of the programs, and installs nothing.
  sign:
    needs: [long, programs]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: unsigned
          path: dist/release
      - env:
          KEY: ${{ secrets.RELEASE_KEY }}
        run: |
          printenv KEY >"$RUNNER_TEMP/key"
          scripts/release.sh --key "$RUNNER_TEMP/key" --sign dist/release --tag "$GITHUB_REF_NAME"
          rm "$RUNNER_TEMP/key"
      - uses: actions/upload-artifact@v7
        with:
          name: signed
          path: dist/release
          if-no-files-found: error
          retention-days: 7

  draft:
    needs: sign
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write # creates the release
      id-token: write # gets the certificate that signs the provenance
      attestations: write # stores the provenance
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: signed
          path: release
      - name: Attest the SLSA provenance of every file
        id: provenance
        uses: actions/attest@v4
        with:
          subject-path: release/*
      # The same command as in SECURITY.md.
      - name: Verify the provenance
        env:
          BUNDLE: ${{ steps.provenance.outputs.bundle-path }}
          GH_TOKEN: ${{ github.token }}
        run: |
          cp "$BUNDLE" release/provenance.sigstore.json
          gh attestation verify release/SHA256SUMS --bundle release/provenance.sigstore.json --repo "$GITHUB_REPOSITORY" \
            --signer-workflow "$GITHUB_REPOSITORY/.github/workflows/release.yml" --source-ref "$GITHUB_REF"
      - name: Upload
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: >-
          gh release create "$GITHUB_REF_NAME" release/* --draft --verify-tag --title "Tidegate $GITHUB_REF_NAME"
          --notes "See docs/how-to/install.md for installation, and CHANGELOG.md for the changes."
