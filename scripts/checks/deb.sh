#!/usr/bin/env bash
# Builds the Debian package, then installs, upgrades, removes and purges it with dpkg in a temporary directory. Uses the real binary
# and a systemctl stub that records its arguments.
# usage: scripts/checks/deb.sh [TIDEGATE]    (target/debug/tidegate)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
. scripts/lib/deb.sh
has dpkg || cannot_run 'the Debian package' 'it needs dpkg'
need strip=binutils shellcheck=shellcheck
tidegate=$(realpath "${1:-target/debug/tidegate}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }
no() { echo "FAILED: $*" >&2; cat "$work/out" >&2; exit 1; }

shellcheck -s sh deploy/debian/{postinst,prerm,postrm}
shellcheck -x scripts/checks/deb.sh scripts/lib/deb.sh
ok "shellcheck"

# Strip the debug binary to keep the package small.
strip -o "$work/tidegate" "$tidegate" 2>/dev/null || cp "$tidegate" "$work/tidegate"
mkdir -p "$work/1" "$work/2" "$work/bin"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
make_deb "$work/tidegate" "$(uname -m)" "$version" "$work/1" -Znone
make_deb "$work/tidegate" "$(uname -m)" 99.0.0 "$work/2" -Znone
[ "$(dpkg-deb --field "$work"/1/*.deb Version)" = "$version-1" ] || no "version"
ok "$(basename "$work"/1/*.deb): $(($(stat -c %s "$work"/1/*.deb) / 1024)) KiB"

root=$work/root
mkdir -p "$root/var/lib/dpkg/info" "$root/var/lib/dpkg/updates" "$root/run/systemd/system"
touch "$root/var/lib/dpkg/status"
cat >"$work/bin/systemctl" <<STUB
#!/bin/sh
echo "\$*" >>"$work/calls"
STUB
chmod +x "$work/bin/systemctl"
touch "$work/calls"
# Without a chroot, the maintainer scripts get DPKG_ROOT.
package() {
  : >"$work/calls"
  PATH="$work/bin:$PATH" dpkg --root="$root" --force-script-chrootless --force-not-root --force-unsafe-io --log=/dev/null "$@" >"$work/out" 2>&1 || no "dpkg $*"
}
called() { [ "$(cat "$work/calls")" = "$1" ] || no "unexpected systemctl calls: $(cat "$work/calls")"; }

package --install "$work"/1/*.deb
called daemon-reload
"$root/usr/bin/tidegate" --version | grep -qxE "tidegate $version( with inference)?" || no "the program"
"$root/usr/bin/tidegate" config check --role edge "$root/etc/tidegate/edge.toml" >"$work/out" || no "the edge's configuration"
"$root/usr/bin/tidegate" config check --role cloud "$root/etc/tidegate/cloud.toml" >"$work/out" || no "the cloud's configuration"
for role in edge cloud; do
  mkdir -p "$work/script-$role"
  deploy/install.sh --root "$work/script-$role" --role $role --binary "$work/tidegate" >/dev/null
  cmp "$work/script-$role/etc/tidegate/$role.toml" "$root/etc/tidegate/$role.toml" || no "install.sh creates a different $role configuration"
  grep -q "^ExecStart=/usr/bin/tidegate $role --config /etc/tidegate/$role.toml$" "$root/usr/lib/systemd/system/tidegate-$role.service" || no "unit"
done
[ "$(stat -c %a "$root/etc/tidegate" "$root/etc/tidegate/edge.toml" | xargs)" = "750 640" ] || no "permissions"
dpkg --root="$root" --verify tidegate || no "files differ from the package"
ok "installed: binary, units and the same configurations as install.sh; nothing is enabled"

echo '# mine' >>"$root/etc/tidegate/edge.toml"
mkdir -p "$root/var/lib/tidegate"
echo event >"$root/var/lib/tidegate/event"
package --install "$work"/2/*.deb
called "daemon-reload
--no-block try-restart tidegate-edge.service tidegate-cloud.service"
grep -q '# mine' "$root/etc/tidegate/edge.toml" || no "the configuration was replaced"
ok "upgraded: running services are restarted and the configuration is kept"

status=0
deploy/install.sh --root "$root" --role edge --uninstall --purge >"$work/out" 2>&1 || status=$?
[ $status = 64 ] || no "install.sh --uninstall exited with $status"
grep -q 'apt remove tidegate' "$work/out" || no "install.sh does not say how to remove the package"
[ -e "$root/var/lib/tidegate/event" ] || no "install.sh deleted the package's data"
ok "install.sh refuses to uninstall the package"

package --remove tidegate
called "--quiet disable --now tidegate-edge.service tidegate-cloud.service
daemon-reload"
[ ! -e "$root/usr/bin/tidegate" ] || no "the program is left"
[ -e "$root/var/lib/tidegate/event" ] || no "removal deleted data"
grep -q '# mine' "$root/etc/tidegate/edge.toml" || no "removal deleted the configuration"
ok "removed: stopped and disabled, data and configuration are kept"

package --install "$work"/1/*.deb
grep -q '# mine' "$root/etc/tidegate/edge.toml" || no "the configuration was replaced"
package --purge tidegate
left=$(find "$root" -path "$root/var/lib/dpkg" -prune -o \( -type f -o -name '*tidegate*' \) -print)
[ -z "$left" ] || no "left after purging: $left"
ok "reinstalled with the existing configuration; purged: nothing is left"
echo "$checks passed, 0 failed"
