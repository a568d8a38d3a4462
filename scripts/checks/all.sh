#!/usr/bin/env bash
# Runs the checks of the full tier that are no Rust tests. `scripts/test.sh --full` builds their programs, and runs
# this beside the tests.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/jobs.sh
need_rust
built=${CARGO_TARGET_DIR:-target}/debug
work=$(mktemp -d)
trap 'kill_jobs; rm -rf "$work"' EXIT

check_dependencies() {
  need_cargo_deny
  cargo deny --locked check bans licenses sources
  cargo tree --quiet --locked --package tidegate --no-default-features --features edge --edges normal >"$work/edge-crates"
  if grep -w rustic_core "$work/edge-crates"; then
    echo "the gateway's program must not contain the backup's library" >&2
    return 1
  fi
}

# The tests have all features, so this also compiles the code with the fewest: those of the gateway's program.
check_documentation_and_features() {
  RUSTDOC=$PWD/scripts/lib/rustdoc.sh cargo test --doc --quiet --locked --workspace --all-features
  cargo check --quiet --locked --bin tidegate --no-default-features --features edge
}

start_job 'cargo doc and features' check_documentation_and_features
run_job demo scripts/checks/demo.sh
# The checks copy, hash and pack the program many times.
strip -o "$work/tidegate" "$built/tidegate"
cp "$built/tidegate-policies" "$work"
start_job install scripts/checks/install.sh "$work/tidegate"
for check in deb kubernetes observability; do
  run_job "$check" "scripts/checks/$check.sh" "$work/tidegate"
done
run_job release scripts/checks/release.sh
run_job console scripts/checks/console.sh
run_job lint scripts/checks/lint.sh
run_job site scripts/site.sh
run_job dependencies check_dependencies
run_job advisories scripts/checks/advisories.sh
run_job tiers scripts/checks/tiers.sh
finish_jobs
is_complete || exit_incomplete
