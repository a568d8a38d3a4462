#!/usr/bin/env bash
# Stands in for rustdoc where only its warnings matter: each crate's pages go to a folder of their own, and are deleted.
# In a shared folder, rustdoc 1.95 rewrites the search index of all crates for each one, which can triple its time.
# usage: RUSTDOC=$PWD/scripts/lib/rustdoc.sh cargo doc
set -euo pipefail
pages=$(mktemp -d)
trap 'rm -rf "$pages"' EXIT
arguments=("$@")
for at in "${!arguments[@]}"; do
  [ "${arguments[at]}" != -o ] || arguments[at + 1]=$pages
done
rustdoc "${arguments[@]}"
