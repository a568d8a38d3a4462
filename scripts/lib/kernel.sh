#!/usr/bin/env bash
# Prints the path of a Linux kernel for test VMs. Debian's cloud kernel supports NVMe and ext4 without modules. Those for virtio
# are in the folder "modules" beside it. It is downloaded once per clone and release. Requires Debian on x86-64, but not root.
set -euo pipefail
cd "$(dirname "$0")/../.."
. /etc/os-release
if [ "$(uname -m)" != x86_64 ] || [ "$ID" != debian ]; then
  echo "kernel.sh: requires Debian on x86-64, but this is $ID on $(uname -m)" >&2
  exit 64
fi
dir=$PWD/.work/kernel/$VERSION_CODENAME
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ ! -e "$dir/modules" ]; then
  new=$(mktemp -d "$dir/new.XXXXXX")
  trap 'rm -rf "$new"' EXIT
  cd "$new"
  package() { apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-[0-9].*\)/\1/p' | head -n 1; }
  [ -n "$(package)" ] || apt-get update -q >/dev/null
  apt-get download -q "$(package)" >/dev/null || { apt-get update -q && apt-get download -q "$(package)"; } >/dev/null
  dpkg-deb --fsys-tarfile ./*.deb | tar x --wildcards './boot/vmlinuz-*' '*/virtio*.ko*' '*failover.ko*'
  mv boot/vmlinuz-* "$dir/vmlinuz"
  mkdir modules
  find . -name '*.ko*' -not -path './modules/*' -exec mv -t modules {} +
  mv modules "$dir"
fi
echo "$dir/vmlinuz"
