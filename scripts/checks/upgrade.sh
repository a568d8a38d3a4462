#!/usr/bin/env bash
# Builds an earlier commit, and takes a fleet from that build to this one and back.
#
# usage: scripts/checks/upgrade.sh [COMMIT]
#
# The default is the last release before this commit. Without a tag, it is RELEASE_0_3_0.
# With TIDEGATE_TEST_EARLIER_BINARY, that program is used instead of a build.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh

# Later builds must work with the files and messages of this commit. See docs/reference/formats.md.
readonly RELEASE_0_3_0=c56e25cadf7dc318fdd36fc7ad37e61413e52e8a

default_commit() {
  git describe --tags --abbrev=0 --match 'v[0-9]*' HEAD^ 2>/dev/null || echo "$RELEASE_0_3_0"
}

if [ -z "${TIDEGATE_TEST_EARLIER_BINARY:-}" ]; then
  need git=git protoc=protobuf-compiler cc=build-essential
  need_rust
  if [ $# = 0 ] && [ "$(git rev-parse --is-shallow-repository)" = true ]; then
    echo 'upgrade.sh: this clone has no history; run git fetch --unshallow --tags' >&2
    exit 64
  fi
  commit=$(git rev-parse --verify "${1:-$(default_commit)}^{commit}")
  echo "upgrade.sh: the earlier build is $(git log -1 --format='%h %s' "$commit")"
  earlier=$PWD/target/earlier
  rm -rf "$earlier/source"
  mkdir -p "$earlier/source"
  # With the commit's own times, Cargo could take the files for those of the last run.
  git archive "$commit" | tar -x --touch -C "$earlier/source"
  (cd "$earlier/source" && cargo build --locked --all-features --target-dir "$earlier/target")
  export TIDEGATE_TEST_EARLIER_BINARY=$earlier/target/debug/tidegate
fi
scripts/test.sh --full earlier_build::
