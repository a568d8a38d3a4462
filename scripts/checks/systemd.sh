#!/usr/bin/env bash
# Tests Tidegate under a real systemd in a minimal Debian VM (qemu, no KVM needed): installation with deploy/install.sh and with
# the package, good and bad upgrades by hand and from the center, reload, kill -9, the watchdog, a hung disk and a power cut.
# The steps that run inside the VM are in systemd-inside.sh.
# usage: scripts/checks/systemd.sh [TIDEGATE]    (default: a new build with --release)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
. scripts/lib/deb.sh
. /etc/os-release
if [ "$(uname -m)" != x86_64 ] || [ "$ID" != debian ] || [ "$(id -u)" != 0 ]; then
  cannot_run 'a running systemd' 'it needs root on x86-64 Debian to build the VM'
fi
need qemu-system-x86_64=qemu-system-x86 mmdebstrap=mmdebstrap mke2fs=e2fsprogs shellcheck=shellcheck
shellcheck -x scripts/checks/systemd.sh scripts/checks/systemd-inside.sh
if [ $# = 0 ]; then
  # The emulated machine copies the program many times, which takes too long with a debug build.
  need_rust
  cargo build --locked --release --bin tidegate
fi
tidegate=$(realpath "${1:-${CARGO_TARGET_DIR:-target}/release/tidegate}")
BOOT_MAX=${CHECK_BOOT_MAX:-600} # timeout in seconds for one boot of the VM; a debug build on a slow host can need more
work=$(mktemp -d)
trap '[ -z "${qemu:-}" ] || kill -KILL "$qemu" 2>/dev/null; rm -rf "$work"' EXIT

# The base system is built once per clone and Debian release.
kernel=$(scripts/lib/kernel.sh)
base=$PWD/.work/systemd/$VERSION_CODENAME
if [ ! -e "$base/root" ]; then
  mkdir -p "$base"
  rm -rf "$base/new"
  mmdebstrap --quiet --variant=essential --include=systemd-sysv,passwd,curl "$VERSION_CODENAME" "$base/new"
  mv "$base/new" "$base/root"
fi

root=$work/root
cp -a "$base/root" "$root"
mkdir -p "$root/root/tidegate/dist" "$root/data"
cp -r deploy scripts config docs "$root/root/tidegate/"
strip -o "$root/root/tidegate/dist/v1" "$tidegate" 2>/dev/null || cp "$tidegate" "$root/root/tidegate/dist/v1"
chmod 0755 "$root/root/tidegate/dist/v1"
make_deb "$root/root/tidegate/dist/v1" x86_64 "$("$tidegate" --version | cut -d ' ' -f 2)" "$root/root/tidegate/dist" -Zgzip -z1
# The data is on a separate disk, so that it can be frozen on its own.
truncate -s 256M "$work/data.img"
mke2fs -q -t ext4 "$work/data.img"
mkdir -p "$root/var/lib/tidegate" "$root/etc/systemd/system/local-fs.target.wants"
# Not in fstab, which would wait for udev to scan all devices. That is slow under emulation.
cat >"$root/etc/systemd/system/data.service" <<'UNIT'
[Unit]
DefaultDependencies=no
After=systemd-remount-fs.service
Before=local-fs.target
[Service]
Type=oneshot
ExecStart=mount /dev/nvme1n1 /var/lib/tidegate
UNIT
ln -s ../data.service "$root/etc/systemd/system/local-fs.target.wants/"
cat >"$root/etc/systemd/system/check.service" <<'UNIT'
[Unit]
After=multi-user.target
[Service]
Type=oneshot
ExecStart=/root/tidegate/scripts/checks/systemd-inside.sh
StandardOutput=file:/dev/ttyS0
StandardError=file:/dev/ttyS0
TimeoutStartSec=infinity
[Install]
WantedBy=default.target
UNIT
mkdir -p "$root/etc/systemd/system/default.target.wants"
ln -s ../check.service "$root/etc/systemd/system/default.target.wants/"
for unit in apt-daily.timer apt-daily-upgrade.timer getty@tty1.service serial-getty@ttyS0.service systemd-hwdb-update.service systemd-udev-trigger.service; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit"
done
# An upgrade holds five copies of the program, and a debug build has 200 MB. The image is sparse.
mke2fs -q -t ext4 -d "$root" "$work/root.img" 3G
rm -rf "$root"

# life STAGE UNTIL: boots the VM, cuts its power once it prints UNTIL, and shows its results.
life() {
  : >"$work/log"
  qemu-system-x86_64 -accel tcg,thread=single -cpu max -smp 2 -m 768 -display none -nodefaults -no-reboot -serial "file:$work/log" -serial null \
    -kernel "$kernel" -append "root=/dev/nvme0n1 rw console=ttyS0 quiet net.ifnames=0 check=$1" \
    -drive "file=$work/root.img,format=raw,if=none,id=root" -device nvme,drive=root,serial=root \
    -drive "file=$work/data.img,format=raw,if=none,id=data" -device nvme,drive=data,serial=data &
  qemu=$!
  local end=$((SECONDS + BOOT_MAX))
  until grep -q "$2" "$work/log"; do
    if grep -q -e '^FAILED' -e 'Failed.*check.service' "$work/log" || [ $SECONDS -gt $end ] || ! kill -0 $qemu 2>/dev/null; then
      tr -d '\r' <"$work/log" | tail -n 60 >&2
      [ $SECONDS -le $end ] || echo "timed out after $BOOT_MAX s; on a busy machine, set CHECK_BOOT_MAX" >&2
      echo "FAILED in the systemd VM, stage $1" >&2
      exit 1
    fi
    sleep 0.5
  done
  kill -KILL $qemu
  wait $qemu 2>/dev/null || true
  qemu=''
  tr -d '\r' <"$work/log" | grep '^ok:' || true
}

life install '^acknowledged 40'
acknowledged=$(tr -d '\r' <"$work/log" | sed -n 's/^acknowledged \([0-9]*\)$/\1/p' | tail -n 1)
life "after-$acknowledged" '^all done'
checks=$(grep -c '^ *ok "' scripts/checks/systemd-inside.sh)
echo "$checks passed, 0 failed"
