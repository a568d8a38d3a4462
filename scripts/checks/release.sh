#!/usr/bin/env bash
# Makes a release for this machine, checks its files, and installs it without the repository. A tiny static C program stands in
# for Tidegate, so this takes seconds. install.sh and deb.sh in this folder test the installers with the real program.
# usage: scripts/checks/release.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
. scripts/lib/deb.sh
has dpkg || cannot_run 'the release' 'it needs dpkg'
need_rust
need cc=build-essential python3=python3 shellcheck=shellcheck openssl=openssl jq=jq
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }
no() { echo "FAILED: $*" >&2; exit 1; }
# refuses TEXT COMMAND…: checks that the command fails and prints TEXT.
refuses() {
  ! "${@:2}" >"$work/out" 2>&1 || no "${*:2} succeeded"
  grep -qF -e "$1" "$work/out" || no "${*:2} did not print \"$1\": $(cat "$work/out")"
}

target=$(uname -m) version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
name=tidegate-$version-$target program=$work/tidegate-$target files=$work/release
cc -static -s -o "$program" -x c - <<C
#include <stdio.h>
#include <string.h>
#include <unistd.h>
int main(int count, char **words) {
  if (count == 3 && !strcmp(words[1], "--man")) return chdir(words[2]) || !fopen("tidegate.1", "w");
  return puts("tidegate $version with inference") < 0;
}
C
scripts/sbom.py "$program" "$target-unknown-linux-gnu" cc --features inference >"$program.cdx.json"
edge_name=tidegate-edge-$version-$target edge_program=$work/tidegate-edge-$target
(cat "$program" && echo edge) | install /dev/stdin "$edge_program"
scripts/sbom.py "$edge_program" "$target-unknown-linux-gnu" cc --no-default-features --features edge >"$edge_program.cdx.json"
inference_name=tidegate-edge-inference-$version-$target inference_program=$work/tidegate-edge-inference-$target
(cat "$program" && echo inference) | install /dev/stdin "$inference_program"
scripts/sbom.py "$inference_program" "$target-unknown-linux-gnu" cc --no-default-features --features edge,inference >"$inference_program.cdx.json"
export SOURCE_DATE_EPOCH=1700000000
for key in ours theirs; do openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$work/$key.key"; done
release() { scripts/release.sh "$target" --programs "$work" --key "$work/ours.key" "$@" >/dev/null; }

release --out "$files" --tag "v$version"
deb=tidegate_$version-1_$(dpkg --print-architecture).deb
(cd "$files" && LC_ALL=C sha256sum "$name-rootfs.tar.gz" {"$name","$edge_name","$inference_name"}.{cdx.json,tar.gz} "$deb" install.sh release.pem |
  sort | cmp - <(sort SHA256SUMS)) ||
  no "SHA256SUMS does not list exactly the files of the release"
dpkg-deb --fsys-tarfile "$files/$deb" | tar -xO ./usr/bin/tidegate | cmp - "$program" || no "the package has another program"
[ "$(dpkg-deb --contents "$files/$deb" | grep -c -e man1/tidegate.1.gz -e completions/tidegate)" = 2 ] ||
  no "the package lacks the man page or the completions"
tar -xOf "$files/$inference_name.tar.gz" "$inference_name/tidegate" | cmp - "$inference_program" || no "the program with inference is missing"
ok "archives, package, root file system, bill of materials and installer have their checksums"

mkdir "$work/unpacked"
tar -xf "$files/$name.tar.gz" -C "$work/unpacked"
dpkg-deb --extract "$files/$deb" "$work/unpacked"
for folder in docs deploy examples; do
  diff -rq -x __pycache__ "$folder" "$work/unpacked/$name/$folder" || no "the archive has another $folder/"
  diff -rq -x __pycache__ "$folder" "$work/unpacked/usr/share/doc/tidegate/$folder" || no "the package has another $folder/"
done
for root in "$name" usr/share/doc/tidegate; do
  [ -f "$work/unpacked/$root/SECURITY.md" ] || no "$root has no SECURITY.md"
  (cd "$work/unpacked/$root" && linked_files | xargs ls -d >/dev/null) || no "a guide in $root links to a missing file"
done
ok "archive and package have the guides, and the files that those link to or tell their readers to copy"

# The release workflow packages and signs on different machines.
(umask 077 && scripts/release.sh "$target" --programs "$work" --unsigned --out "$work/again" >/dev/null)
scripts/release.sh --key "$work/ours.key" --sign "$work/again"
openssl dgst -sha256 -verify "$files/release.pem" -signature "$work/again/SHA256SUMS.sig" "$work/again/SHA256SUMS" >/dev/null ||
  no "--sign made a wrong signature"
cmp "$files/SHA256SUMS" "$work/again/SHA256SUMS" || no "a second run made different files"
times=$(for archive in "$files"/*.tar.gz; do tar --utc --full-time -tvf "$archive"; done | awk '{ print $4, $5 }' | sort -u)
[ "$times" = '2023-11-14 22:13:20' ] || no "the archives have times other than SOURCE_DATE_EPOCH: $times"
ok "a second run, which signs in a step of its own, makes the same bytes"

# Both lists have the owner and path of each file.
copied=$(awk '$1 == "COPY" { print ($2 ~ /^--chown=/ ? substr($2, 9) : "0:0"), $NF ($3 ~ /state$/ ? "/README" : "") }' deploy/docker/Dockerfile | sort)
packed=$(tar -tvf "$files/$name-rootfs.tar.gz" | awk '!/^d/ { sub("/", ":", $2); print $2, "/" $NF }' | sort)
[ "$copied" = "$packed" ] || no "the Dockerfile copies $copied, but the root file system has $packed"
tar -xOf "$files/$name-rootfs.tar.gz" usr/bin/tidegate | cmp - "$program" || no "the root file system has another program"
ok "the root file system has the Dockerfile's files"

python3 - "$files/$name.cdx.json" "$files/$edge_name.cdx.json" <<'PYTHON' || no "the bill of materials"
import json, sys
bom = json.load(open(sys.argv[1]))
names = {component["name"] for component in bom["components"]}
missing = {"tidegate-edge", "tidegate-cloud", "tract-onnx", "tokio", "ring", "zstd-sys", "rust-std", "glibc"} - names
assert not missing, f"linked, but not listed: {missing}"
# A macro, a build tool, a test tool, and another operating system.
extra = {"serde_derive", "cc", "proptest", "windows-sys"} & names
# A feature that is off.
extra |= {"tract-onnx"} & {component["name"] for component in json.load(open(sys.argv[2]))["components"]}
assert not extra, f"listed, but not linked: {extra}"
used = {reference for entry in bom["dependencies"] for reference in entry["dependsOn"]}
assert used == {component["bom-ref"] for component in bom["components"]}, "components and dependencies differ"
PYTHON
ok "the bill of materials lists linked code only"

mkdir "$work/root" "$work/tmp"
root=$work/root installed=$work/root/usr/local/bin/tidegate
installer() { (cd "$files" && TMPDIR=$work/tmp sh install.sh --root "$root" --role edge "$@"); }
cp "$files/$name.tar.gz" "$work/again/renamed.tar.gz"
echo >>"$work/again/$name.tar.gz"
refuses 'does not match' installer --release "$work/again/$name.tar.gz"
refuses 'does not match' installer --release "$work/again/renamed.tar.gz"
refuses 'is not the archive of a release' installer --release "$name-rootfs.tar.gz"
(cd "$work/again" && sha256sum "$name.tar.gz" >SHA256SUMS)
refuses 'is not signed with the key' installer --release "$work/again/$name.tar.gz"
rm "$work/again/SHA256SUMS.sig"
refuses 'SHA256SUMS.sig: no such file' installer --release "$work/again/$name.tar.gz"
rm "$work/again/SHA256SUMS"
refuses 'SHA256SUMS: no such file' installer --release "$work/again/$name.tar.gz"
refuses 'use --release' installer --binary "$program"
[ -z "$(ls -A "$root")" ] || no "a refused installation left files behind"
ok "the installer refuses a damaged, unlisted, unsigned or wrong archive, and changes nothing"

installer --release "$edge_name.tar.gz" >/dev/null
cmp "$edge_program" "$installed" || no "the gateways' archive has another program"
installer --release "$name.tar.gz" --service openrc >/dev/null
installer --release "$name.tar.gz" --role cloud >/dev/null
cmp "$program" "$installed" || no "another program was installed"
for file in tidegate/{edge,cloud}.toml systemd/system/tidegate-{edge,cloud}.service init.d/tidegate-edge; do
  [ -s "$root/etc/$file" ] || no "/etc/$file was not installed"
done
echo >>"$installed"
cp "$installed" "$work/older"
installer --release "$name.tar.gz" >/dev/null
cmp "$program" "$installed" || no "the upgrade kept the old program"
installer --rollback >/dev/null
cmp "$work/older" "$installed" || no "the rollback kept the new program"
[ -z "$(ls -A "$work/tmp")" ] || no "the installer left temporary files"
ok "the downloaded files alone install, upgrade and roll back"

release --out "$work/theirs" --key "$work/theirs.key"
refuses "is not signed with the key $root/etc/tidegate/release.pem" installer --release "$work/theirs/$name.tar.gz"
installer --release "$work/theirs/$name.tar.gz" --no-signature >/dev/null
cmp "$files/release.pem" "$root/etc/tidegate/release.pem" || no "an unverified release replaced the key"
installer --release "$work/theirs/$name.tar.gz" --key "$work/theirs/release.pem" >/dev/null
refuses 'is not signed with the key' installer --release "$name.tar.gz"
ok "later releases need the first one's signer, until --key names another"

check_image_and_chart() {
  local signed=$work/signed published=$work/published other index manifest config
  local -A architectures=([aarch64]=arm64 [armv7]=armv7 [x86_64]=amd64)
  publish() { scripts/publish.sh "$1" registry.example/Owner/Name --out "$published"; }
  blob() { echo "$published/image/blobs/sha256/$(jq -r "$1"'.digest | ltrimstr("sha256:")' "$2")"; } # DESCRIPTOR FILE
  refuses 'is missing; use a release' publish "$files"

  mkdir "$signed"
  cp "$files/install.sh" "$signed"
  for other in "${!architectures[@]}"; do echo "$other" | gzip >"$signed/tidegate-$version-$other-rootfs.tar.gz"; done
  scripts/release.sh --key "$work/ours.key" --sign "$signed"
  publish "$signed"
  index=$(blob '.manifests[0]' "$published/image/index.json")
  for other in "${!architectures[@]}"; do
    manifest=$(blob ".manifests[] | select(.platform | .architecture + .variant == \"${architectures[$other]}\") | " "$index")
    cmp "$(blob '.layers[0]' "$manifest")" "$signed/tidegate-$version-$other-rootfs.tar.gz" || no "the image for $other has another layer"
    config=$(blob .config "$manifest")
    jq -r '.config | "USER \(.User)", "WORKDIR \(.WorkingDir)", "ENV \(.Env[])",
      "EXPOSE \(.ExposedPorts | keys_unsorted | map(rtrimstr("/tcp")) | join(" "))", "ENTRYPOINT \(.Entrypoint)", "CMD \(.Cmd)"' "$config" |
      diff - <(grep -Ev '^(#|FROM|ARG|COPY|$)' deploy/docker/Dockerfile) || no "the image for $other differs from the Dockerfile"
  done
  [ "$(helm template "$published/tidegate-$version.tgz" --kube-version 1.32.0 | sed -n 's/^ *image: //p' | sort -u)" = \
    "\"registry.example/owner/name:$version\"" ] || no "the packaged chart uses another image"
  ok "the image has the signed layers and the Dockerfile's settings, and the chart uses it"

  rm -r "$published"
  echo >>"$signed/$name-rootfs.tar.gz"
  refuses 'does not match SHA256SUMS' publish "$signed"
  (cd "$signed" && sha256sum -- *.tar.gz >SHA256SUMS)
  refuses 'is not signed with' publish "$signed"
  ok "a changed layer or checksum stops the publication"
}
if try_helm; then
  check_image_and_chart
else
  not_run 'the image and the chart' 'they need Helm or micromamba'
fi

refuses 'cannot sign with' release --out "$work/refused" --key "$files/release.pem"
refuses 'is not empty' release --out "$files"
refuses 'is signed already' release --sign "$files"
refuses 'holds no release' release --sign "$work/tmp"
refuses 'the tag is v0.0.0' release --out "$work/refused" --tag v0.0.0
echo >>"$program"
refuses 'describes another program' release --out "$work/refused"
[ ! -e "$work/refused" ] || no "a refused release left files behind"
ok "a public key, a used directory, a wrong tag and an outdated bill of materials stop the release"

mkdir -p "$work/copy"
cp --parents Cargo.toml scripts/release.sh scripts/lib/{need,deb}.sh "$work/copy"
printf '#!/bin/sh\necho "build.sh $*"\n' | install /dev/stdin "$work/copy/scripts/build.sh"
refuses 'is missing; run scripts/build.sh' "$work/copy/scripts/release.sh" "$target" --unsigned
grep '^build.sh ' "$work/out" | sort |
  cmp - <(printf "build.sh $target --with here --dir dist%s\n" '' ' --edge' ' --edge --inference') || no "a program is not built"
ok "without --programs, build.sh is asked for every program that is packaged"

shellcheck -x scripts/release.sh scripts/publish.sh scripts/checks/release.sh scripts/checks/static.sh scripts/site.sh
ok "shellcheck"
if try_conda_tool actionlint 1.7.12; then
  actionlint .github/workflows/*.yml
  ok "actionlint"
else
  not_run 'the workflows' 'they need actionlint or micromamba'
fi
finish_steps "$checks"
