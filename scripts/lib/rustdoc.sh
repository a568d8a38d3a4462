#!/usr/bin/env bash
# Stands in for rustdoc where only its warnings matter. `cargo doc` would check all dependencies a second time, while
# `cargo test --doc` hands rustdoc the libraries that the tests have built. This turns that call into one that reads
# the comments, private ones too, and writes no pages.
# usage: RUSTDOC=$PWD/scripts/lib/rustdoc.sh cargo test --doc
set -euo pipefail
output=$(mktemp -d)
trap 'rm -rf "$output"' EXIT
arguments=()
while [ $# != 0 ]; do
  case $1 in
    --test) ;;
    --test-run-directory | --test-args) shift ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
rustdoc "${arguments[@]}" --document-private-items --emit dep-info --out-dir "$output"
