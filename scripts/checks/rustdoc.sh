#!/usr/bin/env bash
# Checks the links and the markup of all doc comments. It is not in the full tier, because rustdoc rewrites its whole
# search index for each crate, which takes minutes.
# usage: scripts/checks/rustdoc.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
need_rust
need protoc=protobuf-compiler cc=build-essential
RUSTDOCFLAGS='-D warnings' cargo doc --quiet --locked --no-deps --document-private-items
