#!/usr/bin/env bash
# The outbox beside embedded databases, on the disk of BENCH_DIR (/tmp): all against a bare write + fdatasync in turns with them.
# Then sled with and without its workarounds.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
need_rust
need protoc=protobuf-compiler cc=build-essential
cargo build --release --manifest-path benches/stores/Cargo.toml --target-dir target/stores
cargo bench --locked --bench outbox -- single many
target/stores/release/stores "${BENCH_DIR:-/tmp}"
cc -O2 -shared -fPIC -o target/stores/slow_sync.so benches/costs/slow_sync.c
target/stores/release/sled_workarounds "${BENCH_DIR:-/tmp}" target/stores/slow_sync.so
