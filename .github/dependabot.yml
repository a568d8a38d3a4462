# Proposes updates of dependencies. Versions in shell scripts, such as scripts/lib/need.sh, are raised by hand. So is Pulsar,
# whose tested versions are listed in docs/reference/pulsar.md.
version: 2

updates:
  # Compatible updates share one pull request. Each of the others may need changes in the code, and gets its own.
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    cooldown:
      default-days: 7 # a malicious version is usually withdrawn by then
    groups:
      compatible:
        update-types: [minor, patch]
    # Cargo.toml gives the reasons.
    ignore:
      - dependency-name: idna_adapter
      - dependency-name: prost
        versions: [">= 0.14"]
      # The outbox reads sled's files itself: docs/decisions/sled.md.
      - dependency-name: sled

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/debian]
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      actions:
        patterns: ["*"]

  # No release contains the remaining ones: they belong to examples, tests and benchmarks.
  - package-ecosystem: pip
    directories: [/examples/anomaly, /scripts/checks, /tests]
    schedule:
      interval: quarterly
    cooldown:
      default-days: 7
    groups:
      python:
        patterns: ["*"]

  - package-ecosystem: maven
    directories: [/tests/clients, /tests/support/s3]
    schedule:
      interval: quarterly
    cooldown:
      default-days: 7
    groups:
      tests:
        patterns: ["*"]

  - package-ecosystem: gomod
    directories: [/benches/compare/gin, /benches/official-client]
    schedule:
      interval: quarterly
    cooldown:
      default-days: 7
    groups:
      benchmarks:
        patterns: ["*"]

  - package-ecosystem: cargo
    directory: /benches/stores
    schedule:
      interval: quarterly
    cooldown:
      default-days: 7
    groups:
      stores:
        patterns: ["*"]
