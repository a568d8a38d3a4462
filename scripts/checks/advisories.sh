#!/usr/bin/env bash
# Checks the dependencies against RustSec's database of advisories.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
need_rust
need_cargo_deny
timeout 60 cargo deny fetch db || cannot_run 'the advisories' 'their database cannot be reached'
cargo deny --locked check advisories
