#!/usr/bin/env bash
# Builds a static binary for a gateway: scripts/build.sh TARGET [--edge [--inference]]. See `scripts/build.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh

usage() {
  cat <<'HELP'
usage: scripts/build.sh aarch64|x86_64|armv7 [--edge [--inference]] [--symbols] [--with here|cross] [--dir DIR]

Builds Tidegate as a static, stripped binary at DIR/tidegate-TARGET (default DIR: dist). Checks that the binary is static and has
the right architecture, and prints its size. Its bill of materials is DIR/tidegate-TARGET.cdx.json.

  --edge         the program for gateways, DIR/tidegate-edge-TARGET: smaller, without the server's and operators' commands
  --inference    with --edge: DIR/tidegate-edge-inference-TARGET, which also scores events with models. The full program
                 always has inference, so that `model publish` can test a model
  --symbols      keep the names of functions, for a profiler
  --with here    build with this machine's Rust and glibc (the default). For another processor, this adds the target with
                 rustup, and installs Debian's C compiler for it
  --with cross   build in a container with musl, using `cross` (github.com/cross-rs/cross) and cross.toml

A build takes 10 to 25 minutes of processor time with --edge, and 25 to 85 with inference, which the full program has too.
For ARM, it needs up to 7 GiB of memory with --edge, 9 with --inference, and 16 for the full program. For x86_64, it needs half.

With glibc, host names are resolved through /etc/hosts and DNS as configured in /etc/nsswitch.conf. Other name services
(mDNS, LDAP) are not available in a static binary.
HELP
}

fail() { echo "build.sh: $1" >&2; exit "${2:-1}"; }

name=tidegate variant='' target='' with=here dir=dist symbols=()
while [ $# -gt 0 ]; do
  case $1 in
    -h|--help) usage; exit 0 ;;
    --edge) name=tidegate-edge ;;
    --inference) variant=-inference ;;
    --symbols) symbols=(--config profile.dist.strip=false) ;;
    --with) with=${2:-}; shift ;;
    --dir) dir=${2:-}; shift ;;
    aarch64|x86_64|armv7) target=$1 ;;
    *) usage >&2; exit 64 ;;
  esac
  shift
done
[ -n "$target" ] || { usage >&2; exit 64; }
name+=$variant
case $name in
  tidegate) features=(--features inference) ;;
  tidegate-edge) features=(--no-default-features --features edge) ;;
  tidegate-edge-inference) features=(--no-default-features --features 'edge,inference') ;;
  *) fail '--inference needs --edge; the full program always has inference' 64 ;;
esac
case $target in
  x86_64) machine='Advanced Micro Devices X86-64' triple=x86_64-unknown-linux-gnu architecture=amd64 compiler=x86_64-linux-gnu ;;
  aarch64) machine=AArch64 triple=aarch64-unknown-linux-gnu architecture=arm64 compiler=aarch64-linux-gnu ;;
  armv7) machine=ARM triple=armv7-unknown-linux-gnueabihf architecture=armhf compiler=arm-linux-gnueabihf ;;
esac
# Cargo would use RUSTFLAGS instead of the flags below, and the binary would not be static. A wrapper may belong to another Rust.
unset RUSTFLAGS CARGO_ENCODED_RUSTFLAGS RUSTC_WORKSPACE_WRAPPER
# Not position independent: this saves a megabyte of relocations and the work of applying them at each start.
flags='-C target-feature=+crt-static -C relocation-model=static'
# Disables zstd's pre-2016 formats, which a dependency enables and none of our senders use.
export CFLAGS="${CFLAGS:-} -DZSTD_LEGACY_SUPPORT=0"
# Without --package, the cloud's crates would turn on features of the gateway's dependencies, such as bundled time zones.
build=(build --locked --profile dist --package tidegate --bin tidegate "${features[@]}" "${symbols[@]}")
linker=cc
need python3=python3

case $with in
  cross)
    command -v cross >/dev/null || fail 'cross is missing. Install it ("cargo install cross"; it needs Docker or Podman), or use --with here' 64
    case $target in armv7) triple=armv7-unknown-linux-musleabihf ;; *) triple=$target-unknown-linux-musl ;; esac
    CROSS_CONFIG=cross.toml cross "${build[@]}" --target $triple
    ;;
  here)
    need_rust
    need protoc=protobuf-compiler cc=build-essential readelf=binutils
    if [ ! -d "$(rustc --print target-libdir --target $triple)" ]; then
      rustup target add $triple || fail "Rust's library for $triple is missing. Install Rust with rustup, or use --with cross" 64
    fi
    if [ $target != "$(uname -m)" ]; then
      linker=$compiler-gcc
      need "$linker=gcc-${compiler/_/-}"
      need_package libc6-dev-$architecture-cross
    fi
    if [ $target = armv7 ]; then
      # With the default linker of binutils 2.40, the program with inference crashes before main. Rust has its own LLD.
      flags+=" -C link-arg=-fuse-ld=lld -C link-arg=-B$(dirname "$(rustc --print target-libdir)")/bin/gcc-ld"
    fi
    variable=${triple//-/_}
    variable=CARGO_TARGET_${variable^^}
    env "${variable}_LINKER=$linker" "${variable}_RUSTFLAGS=$flags" cargo "${build[@]}" --target $triple
    ;;
  *) fail "--with must be here or cross, not $with" 64 ;;
esac

built=${CARGO_TARGET_DIR:-target}/$triple/dist/tidegate
readelf -h "$built" | grep -q "Machine: *$machine" || fail "$built was not built for $target"
if readelf -d "$built" | grep -q NEEDED || readelf -l "$built" | grep -q INTERP; then fail "$built is not static"; fi
if [ ${#symbols[@]} = 0 ] && [[ $(readelf -S "$built") = *.symtab* ]]; then fail "$built is not stripped"; fi
mkdir -p "$dir"
cp "$built" "$dir/$name-$target"
scripts/sbom.py "$built" "$triple" "$linker" "${features[@]}" >"$dir/$name-$target.cdx.json"
echo "$dir/$name-$target: $(stat -c %s "$dir/$name-$target") bytes, static"
