#!/usr/bin/env bash
# Runs inside the VM that scripts/checks/systemd.sh boots. Never run it elsewhere: it installs, breaks and removes the service.
set -Eeuo pipefail
cd /root/tidegate
stage=$(sed -n 's/.*check=\([^ ]*\).*/\1/p' /proc/cmdline)
url=http://127.0.0.1:8800
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/root
ok() { echo "ok: $*"; }
no() {
  journalctl -u tidegate-edge -n 25 --no-pager -o cat || true
  systemctl status tidegate-edge --no-pager | head -n 12 || true
  echo "FAILED: $*"
  sleep 1000
} >&2
trap 'no "line $LINENO: $BASH_COMMAND"' ERR
# Avoids is-active, whose exit code would trigger the ERR trap.
state() { systemctl show -P ActiveState tidegate-edge; }
pid() { systemctl show -P MainPID tidegate-edge; }
text() { systemctl show -P StatusText tidegate-edge; }
# eventually COMMAND…: retries for about a minute, because the emulated processor is slow.
eventually() {
  for _ in $(seq 240); do
    ! "$@" 2>/dev/null || return 0
    sleep 0.25
  done
  no "timed out after a minute: $*"
}
ready() { [ "$(state)" = active ] && curl -fsS -m 5 -o /dev/null $url/readyz; }
another() { ready && [ "$(pid)" != "$1" ]; }
is_named() { ready && curl -fsS -m 5 $url/v1/status | grep "\"gateway\": *\"$1\"" >/dev/null; }
says() { text | grep -q "$1"; }
# Posts an event and prints its sequence number.
post() { curl -fsS -m 60 -H 'content-type: application/json' -d '{"temperature":21.5}' $url/v1/devices/sensor-1/events | sed -n 's/.*"last":\([0-9]*\).*/\1/p'; }

# The second serial port has no device, so a timeout shows that it was opened.
serial_port() {
  local drop_in=/etc/systemd/system/tidegate-edge.service.d/serial.conf
  polls() { curl -fsS -m 5 $url/v1/status | grep "$1" >/dev/null; }
  cp /etc/tidegate/edge.toml /root/edge.toml
  printf '[[modbus]]\nname = "meter"\nurl = "rtu:///dev/ttyS1"\nvalues = [{ name = "a", address = 0 }]\n' >>/etc/tidegate/edge.toml
  chgrp dialout /dev/ttyS1 # as udev does
  chmod 0660 /dev/ttyS1
  systemctl reload tidegate-edge
  eventually polls 'cannot open /dev/ttyS1'
  sed -n '/^\[Service\]/,/^Environment/ s/ttyUSB/ttyS/; /^\[Service\]/,/^Environment/ p' docs/reference/modbus.md | install -D -m 0644 /dev/stdin $drop_in
  systemctl daemon-reload
  systemctl restart tidegate-edge
  eventually polls 'no complete reply'
  cat /root/edge.toml >/etc/tidegate/edge.toml
  rm -r "${drop_in%/*}"
  systemctl daemon-reload
  systemctl restart tidegate-edge
  ok "a serial port opens only with the documented lines"
}

install_and_upgrade() {
  deploy/install.sh --role edge --binary dist/v1 | grep -q 'readyz responds'
  ready
  says 'accepting events; no backlog'
  [ "$(post)" = 1 ]
  ok "install.sh: systemd reports ready once events are accepted, and shows a status line"
  score=$(systemd-analyze security --no-pager tidegate-edge | sed -n 's/.*exposure level.*: \([0-9.]*\) .*/\1/p')
  awk "BEGIN { exit !($score <= 2.0) }"
  ok "systemd-analyze security of the running service: $score"

  before=$(pid)
  systemctl reload tidegate-edge
  [ "$(pid)" = "$before" ]
  [ "$(state)" = active ]
  journalctl -u tidegate-edge -o cat | grep -q 'configuration reloaded'
  ok "reload: the same process is ready again after reading the configuration"

  # A token of zeros, for a cloud that does not exist.
  tidegate join --store --id press-7 tgjoin1.AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAOS7HPE@127.0.0.1:1
  systemctl reload tidegate-edge
  eventually says 'cannot connect to 127.0.0.1:1'
  eventually is_named press-7
  [ "$(pid)" = "$before" ]
  ok "a join token: the same process is ready again under its new name"

  kill -KILL "$before"
  eventually another "$before"
  [ "$(post)" = 2 ]
  ok "kill -9: restarted with its events intact"

  # shellcheck disable=SC2016 # "$@" is for the script that is written
  printf '#!/bin/sh\ncase $1 in edge) exec sleep 1000 ;; *) exec /root/tidegate/dist/v1 "$@" ;; esac\n' >dist/hangs
  chmod +x dist/hangs
  result=0
  deploy/install.sh --role edge --binary dist/hangs --wait 5 || result=$?
  [ $result = 75 ]
  [ "$(post)" = 3 ]
  ok "an upgrade that never becomes ready is rolled back"
  { cat dist/v1; echo; } >dist/v2
  chmod +x dist/v2
  deploy/install.sh --role edge --binary dist/v2
  cmp dist/v2 /usr/local/bin/tidegate
  [ "$(post)" = 4 ]
  ok "a good upgrade is kept"
}

watchdog() {
  mkdir -p /run/systemd/system/tidegate-edge.service.d
  printf '[Service]\nWatchdogSec=20\n' >/run/systemd/system/tidegate-edge.service.d/check.conf
  systemctl daemon-reload
  systemctl restart tidegate-edge
  before=$(pid)
  kill -STOP "$before"
  eventually another "$before"
  journalctl -u tidegate-edge -o cat | grep -qi 'watchdog timeout'
  [ "$(post)" = 5 ]
  ok "the watchdog restarts a stalled process"

  before=$(pid)
  fsfreeze --freeze /var/lib/tidegate
  # This request starts the write that hangs. It may get a 503 after 30 s, but its event is stored all the same.
  post &>/dev/null || true &
  eventually says 'the disk is not responding'
  post >/tmp/late &
  sleep 21 # longer than the watchdog timeout but shorter than the request timeout
  [ "$(pid)" = "$before" ]
  fsfreeze --unfreeze /var/lib/tidegate
  wait $!
  [ "$(cat /tmp/late)" = 7 ]
  [ "$(pid)" = "$before" ]
  ok "a hung disk is reported and causes no restart; pending requests complete when it recovers"
}

package() {
  deploy/install.sh --role edge --uninstall
  [ ! -e /usr/local/bin/tidegate ]
  [ "$(state)" != active ]
  rm -r /run/systemd/system/tidegate-edge.service.d
  dpkg --install dist/*.deb
  systemctl enable --now tidegate-edge
  ready
  [ "$(post)" = 8 ]
  ok "the package replaces the script installation: ready once enabled, with the earlier events"
  before=$(pid)
  dpkg --install dist/*.deb
  eventually another "$before"
  ok "reinstalling the package restarts the running service"
}

# A release is a script that names its version, runs COMMAND, and executes the real program.
publish() { # VERSION COMMAND
  # shellcheck disable=SC2016 # "$@" is for the script that is written
  printf '#!/bin/sh\n[ "$1" = --version ] && echo tidegate %s && exit\n%s\nexec /usr/bin/tidegate "$@"\n' "$1" "$2" >"dist/$1"
  center release publish "$1" "x86_64=dist/$1"
}
center() { tidegate "$@" --config /root/server/cloud.toml; }
runs() { ready && center gateways show press-7 --json | grep "\"software\": *\"$1\"" >/dev/null; }

upgrade_from_the_center() {
  TIDEGATE_PASSPHRASE=$(tidegate init --name 127.0.0.1 --dir /root/server | sed -n 's/^ *TIDEGATE_PASSPHRASE=//p')
  export TIDEGATE_PASSPHRASE
  center cloud 2>/root/server/log &
  eventually center gateways list
  echo TIDEGATE_DOWNLINK_UPGRADE_TRIAL=30s >/etc/tidegate/edge.env
  systemctl restart tidegate-edge
  tidegate join "$(center gateways token create)" --id press-7
  before=$(pid)
  publish 9.0.1 'id -un >/var/lib/tidegate/who'
  center release rollout 9.0.1 --gateway press-7 --wait
  [ "$(cat /var/lib/tidegate/who)" = tidegate ]
  [ "$(pid)" = "$before" ]
  systemctl reload tidegate-edge
  systemctl restart tidegate-edge
  runs 9.0.1
  ok "an upgrade from the center runs unprivileged, is committed, and outlasts a restart"
  publish 9.0.2 'echo broken >&2; exit 64'
  center release rollout 9.0.2 --gateway press-7 --wait >/tmp/said 2>&1 || true
  grep -q 'its last lines: broken' /tmp/said
  eventually runs 9.0.1
  center audit
  ok "a release that exits with 64 is reverted, and every event has arrived"
}

if [ "$stage" = install ]; then
  install_and_upgrade
  watchdog
  package
  # Post events until the power is cut.
  while last=$(post); do echo "acknowledged $last"; done
  no "posting ended"
fi

acknowledged=${stage#after-}
eventually ready
last=$(post)
[ "$last" -gt "$acknowledged" ]
waiting=$(curl -fsS $url/v1/status | sed -n 's/.*"backlog_events": *\([0-9]*\).*/\1/p' | head -n 1)
[ "$waiting" = "$last" ]
ok "after a power cut: started automatically, all $acknowledged acknowledged events are intact"
serial_port
upgrade_from_the_center
dpkg --purge tidegate
[ "$(state)" != active ]
[ -z "$(find /etc /usr -name '*tidegate*')" ]
[ -z "$(ls -A /var/lib/tidegate)" ]
ok "purged: nothing is left"
echo 'all done'
sleep 1000
