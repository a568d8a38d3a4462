#!/usr/bin/env bash
# Makes all files of a release in one run. See `scripts/release.sh --help`.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/lib/need.sh
. scripts/lib/deb.sh

usage() {
  cat <<'HELP'
usage: scripts/release.sh --key FILE [aarch64] [armv7] [x86_64] [--out DIR] [--programs DIR] [--with HOW] [--tag TAG]
       scripts/release.sh --unsigned [aarch64] [armv7] [x86_64] [--out DIR] [--programs DIR] [--with HOW] [--tag TAG]
       scripts/release.sh --key FILE --sign DIR [--tag TAG]

Makes the files of a release for the named targets (default: all three). Paths are relative to the repository.

  tidegate-edge-VERSION-TARGET.tar.gz     for gateways: the static program, service files, guides, examples and dashboards
  tidegate-edge-inference-….tar.gz        the same with a larger program, which also scores events with models
  tidegate-VERSION-TARGET.tar.gz          for servers and operators: like the second, but also with the cloud and the broker
  tidegate_VERSION-1_ARCHITECTURE.deb     the Debian package
  tidegate-VERSION-TARGET-rootfs.tar.gz   the only layer of the container image, which scripts/publish.sh makes
  *.cdx.json                              the bill of materials of each program, in CycloneDX format
  install.sh, SHA256SUMS                  the installer, and the checksums of all other files
  SHA256SUMS.sig, release.pem             the signature of the checksums, and the public key that verifies it

  --key FILE       the private key that signs the release. Keep it, because gateways remember its public half. Create it with:
                   openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out FILE
  --out DIR        where to write them; must be new or empty (default: dist/release)
  --unsigned       leave out the checksums and their signature, so that the key is absent while the code of dependencies runs
  --sign DIR       only add the checksums and their signature to the files of --unsigned in DIR; this needs just openssl
  --programs DIR   do not build; package the programs in DIR
  --with HOW       passed to scripts/build.sh (default: here)
  --tag TAG        stop unless TAG is "v" and the version in Cargo.toml

Each program is started once, under qemu if it is for another architecture. The same programs, source and tools give the same
files, byte for byte, except the signature. Their timestamps are SOURCE_DATE_EPOCH (default: the time of the last commit).
HELP
}

fail() { echo "release.sh: $1" >&2; exit "${2:-1}"; }

# The programs of each target, and their options of build.sh.
declare -rA VARIANTS=([tidegate]='' [tidegate-edge]=--edge [tidegate-edge-inference]='--edge --inference')

targets=() out=dist/release programs='' with=here tag='' key='' unsigned='' sign=''
while [ $# -gt 0 ]; do
  case $1 in
    -h|--help) usage; exit 0 ;;
    aarch64|armv7|x86_64) targets+=("$1") ;;
    --unsigned) unsigned=1 ;;
    --out|--programs|--with|--tag|--key|--sign)
      [ -n "${2:-}" ] || fail "$1 needs a value; see scripts/release.sh --help" 64
      printf -v "${1#--}" %s "$2"
      shift ;;
    *) usage >&2; exit 64 ;;
  esac
  shift
done
[ ${#targets[@]} -gt 0 ] || targets=(aarch64 armv7 x86_64)
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
[ -z "$tag" ] || [ "$tag" = "v$version" ] || fail "the tag is $tag, but Cargo.toml has version $version; change one of them" 64
[ -n "$key$unsigned" ] || fail 'missing --key FILE; see scripts/release.sh --help' 64
[ -z "$unsigned" ] || [ -z "$key$sign" ] || fail '--unsigned excludes --key and --sign; see scripts/release.sh --help' 64
[ -n "$sign" ] || [ -z "$(ls -A "$out" 2>/dev/null)" ] || fail "$out is not empty; delete it or choose another --out" 64
[ -n "${SOURCE_DATE_EPOCH:-}" ] || SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) ||
  fail 'the time of the last commit is unknown; set SOURCE_DATE_EPOCH' 64
export SOURCE_DATE_EPOCH LC_ALL=C
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/out"

# OWNER TAR-ARGUMENT…: runs tar so that the archive does not depend on the user, the clock or the order of files on disk.
pack() {
  tar --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --mode=u=rwX,go=rX,a-s --numeric-owner --owner="$1" --group="$1" "${@:2}"
}

check_program() { # TARGET PROGRAM [OPTION OF build.sh]
  local file printed
  for file in "$2" "$2.cdx.json"; do
    [ -f "$file" ] || fail "$file is missing; run scripts/build.sh $1${3:+ $3} --dir $programs"
  done
  # build.sh writes the bill of materials only for a static program of the right architecture.
  grep -q "\"$(sha256sum <"$2" | cut -d ' ' -f 1)\"" "$2.cdx.json" ||
    fail "$2.cdx.json describes another program; run scripts/build.sh $1${3:+ $3} --dir $programs"
  printed=$("$(runner "$1")" "$2" --version) || fail "$2 does not start; build it again"
  [ "${printed% with inference}" = "tidegate $version" ] ||
    fail "$2 is \"$printed\", but Cargo.toml has version $version; build it again"
  [ "${3:-}" = --edge ] || [ "$printed" != "tidegate $version" ] ||
    fail "$2 has no inference; run scripts/build.sh $1${3:+ $3} --dir $programs"
}

# NAME PROGRAM: keeps the repository's layout, in which install.sh finds its files.
make_archive() {
  install -D "$2" "$work/$1/tidegate"
  copy_guides "$work/$1"
  cp -r config CHANGELOG.md LICENSE "$work/$1"
  pack 0 -c -C "$work" "$1" | gzip -9n >"$work/out/$1.tar.gz"
}

# NAME PROGRAM: has the files and owners of deploy/docker/Dockerfile; scripts/checks/release.sh compares them.
make_rootfs() {
  local root=$work/$1-rootfs
  install -D "$2" "$root/usr/bin/tidegate"
  mkdir -p "$root/var/lib"
  pack 0 -cf "$root.tar" -C "$root" usr var
  cp -r deploy/docker/state "$root/var/lib/tidegate"
  cp -r deploy/docker/state "$root/var/lib/tidegate-cloud"
  pack 10001 -rf "$root.tar" -C "$root" var/lib/tidegate var/lib/tidegate-cloud
  gzip -9n <"$root.tar" >"$work/out/$1-rootfs.tar.gz"
}

build_programs() {
  local target options
  for target in "${targets[@]}"; do
    for options in "${VARIANTS[@]}"; do
      # shellcheck disable=SC2086 # a list of options
      scripts/build.sh "$target" --with "$with" --dir dist $options
    done
  done
}

sign_files() { # DIR
  openssl pkey -in "$key" -pubout -out "$1/release.pem"
  (cd "$1" && sha256sum -- *) >"$work/SHA256SUMS"
  openssl dgst -sha256 -sign "$key" -out "$work/SHA256SUMS.sig" "$work/SHA256SUMS"
  mv "$work"/SHA256SUMS* "$1"
}

if [ -n "$key" ]; then
  need openssl=openssl
  # "openssl dgst" verifies on every version that a gateway may have, but not with Ed25519.
  openssl dgst -sha256 -sign "$key" -out /dev/null </dev/null || fail "cannot sign with $key; use an EC or RSA key in PEM format" 64
fi
if [ -n "$sign" ]; then
  [ -f "$sign/install.sh" ] || fail "$sign holds no release; make one with --unsigned" 64
  [ ! -e "$sign/SHA256SUMS" ] || fail "$sign is signed already; make another release with --unsigned" 64
  sign_files "$sign"
  exit
fi

# Find missing tools before the builds, which take minutes.
need dpkg-deb=dpkg
for target in "${targets[@]}"; do need "$(runner "$target")=qemu-user-static"; done
if [ -z "$programs" ]; then
  need python3=python3 readelf=binutils cc=build-essential
  need_rust
  programs=dist
  build_programs
fi

for target in "${targets[@]}"; do
  program=$programs/tidegate-$target name=tidegate-$version-$target
  for variant in $(printf '%s\n' "${!VARIANTS[@]}" | sort); do
    check_program "$target" "$programs/$variant-$target" "${VARIANTS[$variant]}"
    make_archive "$variant-$version-$target" "$programs/$variant-$target"
    cp "$programs/$variant-$target.cdx.json" "$work/out/$variant-$version-$target.cdx.json"
  done
  make_rootfs "$name" "$program"
  make_deb "$program" "$target" "$version" "$work/out"
done
cp deploy/install.sh "$work/out"
[ -n "$unsigned" ] || sign_files "$work/out"
mkdir -p "$out"
mv "$work"/out/* "$out"
stat -c '%n: %s bytes' "$out"/*
