#!/usr/bin/env bash
# Tests deploy/install.sh in a temporary directory: install, good and bad upgrades, uninstall and purge. Uses the real binary and a
# systemctl stub that starts, restarts and stops it according to the unit. Then runs the available static checks on the units
# and scripts.
# usage: scripts/checks/install.sh [TIDEGATE]    (target/debug/tidegate)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
. scripts/lib/ports.sh
need curl=curl shellcheck=shellcheck python3=python3
[ -z "${CI:-}" ] || need systemd-analyze=systemd
tidegate=$(realpath "${1:-target/debug/tidegate}")
[ -x "$tidegate" ] || { echo "no binary at $tidegate; build it or pass its path" >&2; exit 64; }

work=$(mktemp -d)
root=$work/root
checks=0
mkdir -p "$root" "$work/bin" "$work/manager"
cleanup() {
  local result=$?
  PATH="$work/bin:$PATH" systemctl stop tidegate-edge || true
  PATH="$work/bin:$PATH" systemctl stop tidegate-cloud || true
  [ $result = 0 ] || tail -n 30 "$work"/manager/*.log "$work/out" >&2 || true
  rm -rf "$work"
}
trap cleanup EXIT

# --- a systemctl stub that runs the unit's command and restarts it when it exits

cat >"$work/bin/systemctl" <<'STUB'
#!/usr/bin/env bash
set -u
case $1 in --quiet | --no-block) shift ;; esac
units=$ROOT/etc/systemd/system m=$MANAGER order=$1 name=${2:-}
echo "$*" >>"$m/orders"
setting() { sed -n "s/^$1=//p" "$m/$name.service"; }
start() {
  local command prevent
  read -ra command <<<"$(setting ExecStart)"
  command=("${command[@]/#\//$ROOT/}")
  # Without ROOT, run as the service user with no privileges.
  [ -n "$ROOT" ] || command=(setpriv --reuid "$(setting User)" --regid "$(setting Group)" --clear-groups --bounding-set=-all --no-new-privs "${command[@]}")
  prevent=$(setting RestartPreventExitStatus)
  ( # Parses the file like systemd does, for the simple lines in these tests.
    while IFS= read -r line; do export "${line//\"/}"; done <"$ROOT$(setting EnvironmentFile | sed s/^-//)"
    cd "$ROOT$(setting WorkingDirectory)" || exit
    while :; do
      touch "$m/$name.log" && wc -l <"$m/$name.log" >"$m/$name.lines"
      "${command[@]}" >>"$m/$name.log" 2>&1 &
      echo $! >"$m/$name.child"
      wait $!; code=$?
      rm -f "$m/$name.child"
      [ $code != "$prevent" ] || exit 0
      sleep 0.3
    done
  ) </dev/null >/dev/null 2>&1 &
  echo $! >"$m/$name.loop"
}
stop() {
  [ -e "$m/$name.loop" ] || return 0
  local loop children child
  loop=$(cat "$m/$name.loop")
  # The loop may have started a program without having noted it yet.
  kill -STOP "$loop" 2>/dev/null && while [[ $(ps -o stat= -p "$loop") = [RSD]* ]]; do sleep 0.01; done
  children=$(pgrep -P "$loop")
  kill -KILL "$loop" 2>/dev/null
  for child in $children; do
    kill "$child" 2>/dev/null && while kill -0 "$child" 2>/dev/null; do sleep 0.05; done
  done
  rm -f "$m/$name.loop" "$m/$name.child"
}
active() { [ -e "$m/$name.loop" ] && kill -0 "$(cat "$m/$name.loop")" 2>/dev/null; }
# With Type=notify, a process that exits before it is ready is never active. The program logs "started" when it is ready.
ready() { [ -e "$m/$name.child" ] && tail -n "+$(($(cat "$m/$name.lines") + 1))" "$m/$name.log" | grep -Eq '(edge|cloud) started'; }
case $order in
  daemon-reload) rm -f "$m"/*.service; cp "$units"/*.service "$m/" 2>/dev/null; : ;;
  enable) touch "$m/$name.enabled" ;;
  disable) rm -f "$m/$name.enabled" ;;
  start | restart)
    [ -e "$m/$name.service" ] || { echo "Unit $name.service not found." >&2; exit 5; }
    stop; start ;;
  stop) stop ;;
  is-active)
    if [ ! -e "$m/$name.loop" ]; then echo inactive; exit 3
    elif ! active; then echo failed; exit 3
    elif ready; then echo active
    else echo activating; exit 3
    fi ;;
  show) name=$4; cat "$m/$name.child" 2>/dev/null || echo 0 ;;
  *) echo "not supported by this stub: $order" >&2; exit 64 ;;
esac
STUB
chmod +x "$work/bin/systemctl"
# No power is cut here, and flushing every copy of the program would stall the syncs of tests that run beside this check.
printf '#!/bin/sh\n' | install /dev/stdin "$work/bin/sync"
export INSTALL_PAUSE=0.2 ROOT=$root MANAGER=$work/manager PATH="$work/bin:$PATH"

# --- test helpers

reserve_ports
ok() { checks=$((checks + 1)); echo "ok: $*"; }
no() { echo "FAILED: $*" >&2; exit 1; }
installer() { deploy/install.sh --root "$root" --service systemd "$@" >"$work/out" 2>&1; }
# exits CODE ARGUMENT…: runs the installer and checks its exit code.
exits() {
  local code=$1 result=0
  shift
  installer "$@" || result=$?
  [ "$result" = "$code" ] || no "install.sh $* exited with $result instead of $code"
}
says() { grep -q -e "$1" "$work/out" || no "the installer did not print: $1"; }
same() { cmp -s "$1" "$2" || no "$1 differs from $2"; }
edge=http://127.0.0.1:${ports[0]}
cloud=http://127.0.0.1:${ports[1]}
# Posts an event and checks that its sequence number equals the total number of events posted.
posted=0
post() {
  posted=$((posted + 1))
  curl -fsS -m 30 -H 'content-type: application/json' -d '{"n":1}' "$edge/v1/devices/d/events" | grep -q "\"last\":$posted}" || no "event $posted did not get sequence number $posted"
}

# Test binaries: two different working ones, and several broken ones.
program=$root/usr/local/bin/tidegate
strip -o "$work/v1" "$tidegate" 2>/dev/null || cp "$tidegate" "$work/v1" # a debug program is mostly symbols
{ cat "$work/v1"; echo; } >"$work/v2"
chmod +x "$work/v2"
# The installer copies its binary twice. Where no service starts, a wrapper of the real one saves that time.
# shellcheck disable=SC2016
printf '#!/bin/sh\nexec %s "$@"\n' "$work/v1" >"$work/small"
# shellcheck disable=SC2016 # "$@" is for the script that is written
bad() { # NAME LINE: creates a wrapper of the real binary whose "edge" command runs LINE instead
  printf '#!/bin/sh\ncase $1 in edge) %s ;; *) exec %s "$@" ;; esac\n' "$2" "$work/v1" >"$work/$1"
}
bad hangs 'exec sleep 1000'
bad hangs-too 'exec sleep 1001'
bad ends-later "timeout 1.2 $work/v1 \"\$@\"; exit 70"
# shellcheck disable=SC2016
printf '#!/bin/sh\ncase $1 in config) echo "edge.toml:1:1: no"; exit 64 ;; *) exec %s "$@" ;; esac\n' "$work/v1" >"$work/picky"
# shellcheck disable=SC2016
printf '#!/bin/sh\ncase $* in *cloud*) exit 64 ;; *) exec %s "$@" ;; esac\n' "$work/v1" >"$work/for-gateways"
{ head -c 18 "$work/v1"; printf '\363\0'; head -c 1M "$work/v1" | tail -c +21; } >"$work/other-machine" # an ELF file for RISC-V

# --- invalid invocations

exits 64 --binary "$work/small" && says 'missing or invalid --role'
exits 64 --role edge && says 'missing --binary'
exits 64 --role edge --binary "$work/nothing" --start && says 'no such file'
exits 64 --role edge --binary "$work/small" --wait soon && says 'number of seconds'
for prefix in '/opt/my apps' '/opt/100%' '/opt/a|b' '/opt/"a"'; do
  exits 64 --role edge --binary "$work/small" --prefix "$prefix" && says 'choose a directory without spaces'
done
mkdir "$work/without-service"
exits 0 --root "$work/without-service" --service none --role edge --binary "$work/small" --prefix '/opt/my apps' &&
  says "no service was created; start Tidegate as the user tidegate: '/opt/my apps/bin/tidegate' edge "
exits 64 --role edge --binary "$work/small" --purge && says 'requires --uninstall'
token=tgjoin1.c2VjcmV0@fleet.example:443
exits 64 --join "$token" --role cloud --binary "$work/small" && says 'installs a gateway'
exits 64 --binary "$work/small" --init cloud.example && says 'sets up this machine'
! deploy/install.sh --init cloud.example --release FILE >"$work/out" 2>&1 || no 'install.sh accepted --release after --init'
says 'write it before --init'
exits 64 --join nonsense --binary "$work/small" && says 'needs a join token'
exits 64 "--join=$token" --binary "$work/small" && says 'after --join and a space'
exits 64 --role edge --binary "$work/other-machine" --start && says 'does not run on this machine'
exits 64 --role cloud --binary "$work/for-gateways" --start && says 'this is the program for gateways'
[ -z "$(ls -A "$root")" ] || no "a rejected invocation left files behind"
deploy/install.sh --help | grep -q 'usage: install.sh --role edge|cloud --binary FILE' || no "--help does not print the usage"
ok "invalid arguments and a binary for another architecture change nothing"

# --- staging: files for a package, nothing is started

exits 0 --role edge --binary "$work/small" && says 'nothing was started'
[ ! -e "$MANAGER/orders" ] || ! grep -Ev "^(is-active|show)" "$MANAGER/orders" || no "staging called the service manager"
same "$program" "$work/small"
[ "$(stat -c %a "$root/etc/tidegate" "$root/etc/tidegate/edge.toml" "$root/var/lib/tidegate" "$program" | xargs)" = "750 640 750 755" ] || no "permissions"
grep -qx 'data_dir = "/var/lib/tidegate"' "$root/etc/tidegate/edge.toml" || no "data_dir"
grep -qx 'ExecStart=/usr/local/bin/tidegate edge --config /etc/tidegate/edge.toml' "$root/etc/systemd/system/tidegate-edge.service" || no "unit"
"$tidegate" config check --role edge "$root/etc/tidegate/edge.toml" >/dev/null || no "the configuration created from the example is invalid"
ok "a staged installation has its files, permissions and configuration, and starts nothing"
exits 0 --join - --binary "$work/small" <<<"$token" && says 'joins at its next start'
[ "$(cat "$root/var/lib/tidegate/join-token") $(stat -c %a "$root/var/lib/tidegate/join-token")" = "$token 600" ] || no "the stored token"
! grep -qF "$token" "$work/out" || no "the installer printed the token"
ok "--join stores the token in an image"
exits 0 --role edge --uninstall --purge
[ -z "$(find "$root" -type f)" ] || no "files are left after --purge"

# --- first installation

mkdir -p "$root/etc/tidegate"
cat >"$root/etc/tidegate/edge.env" <<ENV
TIDEGATE_HTTP_LISTEN=${edge#http://}
TIDEGATE_MQTT_LISTEN=off
TIDEGATE_GATEWAY_DATA_DIR=$root/var/lib/tidegate
ENV
cat >"$root/etc/tidegate/cloud.env" <<ENV
TIDEGATE_HTTP_LISTEN=${cloud#http://}
TIDEGATE_PULSAR_SERVICE=pulsar://127.0.0.1:1
TIDEGATE_CLOUD_DATA_DIR=$root/var/lib/tidegate-cloud
ENV
exits 0 --role edge --binary "$work/v1" --start && says "is running: $edge/readyz responds"
[ -e "$MANAGER/tidegate-edge.enabled" ] || no "not enabled"
post
ok "a first installation runs and accepts events"

orders=$(grep -Ecv "^(is-active|show)" "$MANAGER/orders")
echo '# mine' >>"$root/etc/tidegate/edge.toml"
exits 0 --role edge --binary "$work/v1" --start && says 'nothing to do'
[ "$orders" = "$(grep -Ecv "^(is-active|show)" "$MANAGER/orders")" ] || no "the second run called the service manager"
grep -q '# mine' "$root/etc/tidegate/edge.toml" || no "the configuration was replaced"
ok "a second run changes nothing"

# --- upgrades

exits 0 --role edge --binary "$work/v2" --start && says 'readyz responds'
same "$program" "$work/v2" && same "$program.previous" "$work/v1"
post
ok "a good upgrade runs and keeps the previous binary"

# Working binaries that cannot become ready, because the disk is not available yet.
unit=$root/etc/systemd/system/tidegate-edge.service outbox=$root/var/lib/tidegate/outbox
mv "$outbox" "$outbox.away" && touch "$outbox"
systemctl restart tidegate-edge
exits 70 --role edge --binary "$work/v2" --start --wait 2 && says 'did not respond to /readyz'
same "$program" "$work/v2" && same "$program.previous" "$work/v1"
ok "reinstalling while the service cannot become ready keeps the current and the previous binary"

sed "s|^TIDEGATE_GATEWAY_DATA_DIR=.*|TIDEGATE_GATEWAY_DATA_DIR=$work/other-disk|" "$root/etc/tidegate/edge.env" >"$root/etc/tidegate/mine.env"
sed -i 's|/edge\.env|/mine.env|' "$unit"
systemctl daemon-reload && systemctl restart tidegate-edge
exits 75 --role edge --binary "$work/v2" --start --wait 2 && says 'the previous one was restored and is running'
grep -q /mine.env "$unit" || no "the previous unit was not restored"
same "$program" "$work/v2" && same "$program.previous" "$work/v1"
sed -i 's|/mine\.env|/edge.env|' "$unit"
systemctl daemon-reload && systemctl restart tidegate-edge
ok "a new unit that fails is replaced by the previous, edited one, and the binary is kept"

bad hangs-as-the-disk-comes "rm $outbox; mv $outbox.away $outbox; exec sleep 1000"
exits 75 --role edge --binary "$work/hangs-as-the-disk-comes" --start --wait 2 && says 'the previous one was restored and is running'
same "$program" "$work/v2"
post
ok "a bad upgrade of a service that was not ready restores the installed binary, not an older one"

for how in hangs ends-later; do
  # A binary that exits after 1.2 s must not pass the three checks within 2 s.
  [ $how != ends-later ] || export INSTALL_PAUSE=1
  exits 75 --role edge --binary "$work/$how" --start --wait 2 && says 'the previous one was restored and is running'
  same "$program" "$work/v2"
  [ ! -e "$program.previous" ] || no "tidegate.previous is left"
  post
  export INSTALL_PAUSE=0.2
  ok "an upgrade that fails ($how) restores the old binary, which accepts events"
done

# cut_off SIGNAL: sends SIGNAL to the installer while it waits for a binary that hangs.
cut_off() {
  local old new='' pid
  old=$(cat "$MANAGER/tidegate-edge.child")
  deploy/install.sh --root "$root" --service systemd --role edge --binary "$work/hangs" --start --wait 2 >"$work/out" 2>&1 &
  pid=$!
  while [ -z "$new" ] || [ "$new" = "$old" ]; do
    sleep 0.1
    new=$(cat "$MANAGER/tidegate-edge.child" 2>/dev/null || true)
  done
  kill "-$1" $pid
  wait $pid 2>/dev/null || true
}
cut_off HUP
says 'the previous one was restored and is running'
same "$program" "$work/v2"
post
ok "an upgrade still rolls back after the terminal connection is lost"

cut_off KILL
exits 75 --role edge --binary "$work/hangs" --start --wait 2 && says 'the previous one was restored and is running'
same "$program" "$work/v2"
post
cut_off KILL
exits 75 --role edge --binary "$work/hangs-too" --start --wait 2
same "$program" "$work/v2"
post
ok "an interrupted upgrade rolls back when run again, with the same or another bad binary"

# Simulate an upgrade that was interrupted before the restart.
ln -f "$program" "$program.previous"
cp "$work/v1" "$program.new" && mv "$program.new" "$program"
exits 0 --role edge --binary "$work/v1" --start && says 'readyz responds'
same "/proc/$(cat "$MANAGER/tidegate-edge.child")/exe" "$work/v1"
exits 0 --role edge --binary "$work/v1" --start && says 'nothing to do'
exits 0 --role edge --binary "$work/v2" --start
ok "running the installer again starts a binary that was installed but never started"

running=$(cat "$MANAGER/tidegate-edge.child")
exits 64 --role edge --binary "$work/picky" --start && says 'does not accept'
exits 64 --role edge --binary "$work/other-machine" --start && says 'does not run on this machine'
[ "$running" = "$(cat "$MANAGER/tidegate-edge.child")" ] || no "a rejected upgrade touched the service"
post
ok "a binary that rejects the configuration or is for another architecture is not installed, and the old one keeps running"

exits 0 --role edge --binary "$work/v1" --start
exits 0 --role edge --rollback --start
same "$program" "$work/v2" && same "$program.previous" "$work/v1"
post
ok "--rollback restores the previous binary"

systemctl stop tidegate-edge
exits 0 --role edge --binary "$work/v1" --start && says 'was stopped and was not started'
[ "$(systemctl is-active tidegate-edge)" = inactive ] || no "a stopped service was started"
systemctl start tidegate-edge
ok "a stopped service stays stopped"

# --- the cloud role on the same machine, without Pulsar

exits 0 --role cloud --binary "$work/v1" --start && says "is running: $cloud/healthz responds"
exits 0 --role cloud --binary "$work/v2" --start && says "is running: $cloud/healthz responds" && says 'tidegate-edge uses the same binary'
exits 0 --role edge --binary "$work/v2" --start && says 'readyz responds'
same "/proc/$(cat "$MANAGER/tidegate-edge.child")/exe" "$work/v2"
exits 0 --role cloud --binary "$work/hangs" --start # hangs only in the edge role
exits 75 --role edge --binary "$work/hangs" --start --wait 2 && says 'the previous one was restored and is running'
exits 0 --role cloud --uninstall --purge --start
same "$program" "$work/v2"
[ ! -e "$root/var/lib/tidegate-cloud" ] || no "--purge left the cloud's data"
[ -e "$root/etc/tidegate/edge.toml" ] || no "--purge of the cloud role deleted the edge's configuration"
curl -fsS -m 30 "$edge/readyz" >/dev/null || no "the edge is no longer running"
ok "the cloud role is installed, upgraded without Pulsar and removed without affecting the edge"

exits 0 --role cloud --binary "$work/v2" --service none
exits 0 --role cloud --uninstall --purge --service none
same "$program" "$work/v2"
[ -e "$root/etc/tidegate/edge.toml" ] || no "--purge of a role without a service deleted the other role's configuration"
ok "removing a role without a service keeps the other role's binary and keys"

# --- uninstall

post
exits 0 --role edge --uninstall --start && says 'kept /var/lib/tidegate and /etc/tidegate (--purge deletes them'
for file in "$program" "$root/etc/systemd/system/tidegate-edge.service" "$MANAGER/tidegate-edge.enabled"; do
  [ ! -e "$file" ] || no "$file is left"
done
! curl -fsS -m 1 "$edge/healthz" >/dev/null 2>&1 || no "the edge is still running"
exits 0 --role edge --binary "$work/v2" --start
post
grep -q '# mine' "$root/etc/tidegate/edge.toml" || no "the configuration is gone"
ok "uninstalling keeps events and configuration: the next installation continues with event $posted"
exits 0 --role cloud --binary "$work/v2" --service none
exits 0 --role edge --uninstall --purge --start
same "$program" "$work/v2"
[ -e "$root/etc/tidegate/cloud.toml" ] || no "--purge deleted the configuration of a role without a service"
exits 0 --role cloud --uninstall --purge --service none
[ -z "$(find "$root" -type f)" ] || no "files are left: $(find "$root" -type f)"
ok "--purge leaves nothing"

# --- OpenRC: start conditions and log rotation

mkdir -p "$root/etc/tidegate" "$root/etc/periodic/daily" "$root/var/log/tidegate" "$work/no-logrotate"
sed "s|/usr/bin/tidegate|$work/v1|; s|/etc/tidegate|$root/etc/tidegate|g" deploy/openrc/tidegate-edge >"$work/openrc"
# checkpath is provided by openrc-run, so stub it.
# shellcheck disable=SC2016
starts() { sh -c 'checkpath() { :; }; . "$1"; start_pre' sh "$work/openrc" >"$work/out" 2>&1; }
starts || no "a missing configuration prevents OpenRC from starting the gateway"
printf '[identity]\nmode = "required"\ndevices_file = "%s/devices.toml"\n' "$work" >"$root/etc/tidegate/edge.toml"
starts || no "a missing devices file prevents OpenRC from starting the gateway"
echo '[uplnk]' >"$root/etc/tidegate/edge.toml"
! starts || no "OpenRC starts the gateway with an invalid configuration"
ok "OpenRC starts a gateway unless its configuration is invalid"

rm "$root/etc/tidegate/edge.toml"
exits 0 --role edge --binary "$work/small" --service openrc
for tool in sh find gzip; do ln -s "$(command -v $tool)" "$work/no-logrotate/"; done
# Simulate an ordinary user, because this script may run as root and the user tidegate may not exist.
printf '#!/bin/sh\necho 1000\n' >"$work/no-logrotate/id"
printf '#!/bin/sh\necho "$*" >"%s/su"\n' "$work" >"$work/no-logrotate/su"
chmod +x "$work/no-logrotate/id" "$work/no-logrotate/su"
sed -i "s|/var/log|$root/var/log|" "$root/etc/periodic/daily/tidegate"
log=$root/var/log/tidegate/edge.log
echo short >"$log"
PATH=$work/no-logrotate "$root/etc/periodic/daily/tidegate"
[ -s "$log" ] || no "a short log was emptied"
head -c 5M /dev/zero >"$log"
PATH=$work/no-logrotate "$root/etc/periodic/daily/tidegate"
[ ! -s "$log" ] || no "a long log keeps growing without logrotate"
[ "$(gzip -dc "$log.1.gz" | wc -c)" = $((5 << 20)) ] || no "the log's last lines are gone"
printf '#!/bin/sh\necho 0\n' >"$work/no-logrotate/id"
PATH=$work/no-logrotate "$root/etc/periodic/daily/tidegate"
[ "$(cat "$work/su")" = "-s /bin/sh tidegate $root/etc/periodic/daily/tidegate" ] || no "root writes into the service's directory"
exits 0 --role edge --uninstall --purge --service openrc
[ -z "$(find "$root" -type f)" ] || no "files are left: $(find "$root" -type f)"
ok "OpenRC's log is bounded even without logrotate"

# --- a real installation as root, on overlays in a private mount namespace

# Checks whether overlays can be mounted; some containers do not allow it.
covers() {
  mkdir -p "$work/probe"
  # shellcheck disable=SC2016
  unshare -m --propagation private sh -c 'mount -t tmpfs tmpfs "$1" && mkdir "$1/u" "$1/w" &&
    mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/u,workdir=$1/w" /etc' sh "$work/probe" 2>/dev/null
}
if [ "$(id -u)" = 0 ] && covers && ! id tidegate >/dev/null 2>&1; then
  cat >"$work/machine" <<'MACHINE'
set -euo pipefail
# This namespace has copies of the mounts of tests that run beside it. They would keep those disks open.
findmnt -rn -o TARGET | grep -E '/\.tmp|/target/tmp/' | xargs -r umount --lazy 2>/dev/null || true
mount -t tmpfs tmpfs "$1"
for dir in /etc /usr/local /var/lib /var/log; do
  mkdir -p "$1$dir/upper" "$1$dir/work"
  mount -t overlay overlay -o "lowerdir=$dir,upperdir=$1$dir/upper,workdir=$1$dir/work" "$dir"
done
# This machine may have files from its own use of Tidegate. They vanish only from the overlays.
find /etc /usr/local /var/lib /var/log -name '*tidegate*' -prune -exec rm -rf {} +
# Like /tmp on a small gateway: in memory, too small for the binary, and noexec.
mkdir "$1/tmp"
mount -t tmpfs -o noexec,size=1M tmpfs "$1/tmp"
export TMPDIR=$1/tmp
"$3" init --name localhost --dir "$1/server" --port "$6" --local-port "$7" --api-port "$8" >/dev/null
"$3" cloud --config "$1/server/cloud.toml" >"$1/server.log" 2>&1 &
server=$!
trap 'systemctl stop tidegate-edge; kill $server' EXIT
installer() { deploy/install.sh --role edge --service systemd "$@"; }
configure() {
  mkdir -p /etc/tidegate
  printf 'TIDEGATE_HTTP_LISTEN=%s\nTIDEGATE_MQTT_LISTEN="off"\n' "$1" >/etc/tidegate/edge.env
}
post() { curl -fsS -m 30 -H 'content-type: application/json' -d '{"n":1}' "http://$1/v1/devices/d/events"; }
configure "$2"
installer --binary "$3"
id tidegate
[ "$(stat -c %U:%G:%a /etc/tidegate/edge.toml /etc/tidegate/tls /var/lib/tidegate /usr/local/bin/tidegate | xargs)" = \
  "root:tidegate:640 tidegate:tidegate:750 tidegate:tidegate:750 root:root:755" ]
[ "$(stat -c %U "/proc/$(cat "$MANAGER/tidegate-edge.child")" /var/lib/tidegate/outbox | xargs)" = "tidegate tidegate" ]
for _ in $(seq 300); do ! token=$("$3" gateways token create --config "$1/server/cloud.toml" 2>/dev/null) || break; sleep 0.2; done
installer --binary "$3" --join - <<<"$token"
curl -fsS "http://$2/v1/status" | grep -q '"state": *"joined"'
[ "$(stat -c %U:%a /var/lib/tidegate/membership /var/lib/tidegate/broker.token | xargs)" = "tidegate:600 tidegate:600" ]
installer --binary "$3" --join "$token" >"$1/said"
grep -q 'already joined' "$1/said"
result=0
installer --binary "$4" --wait 2 || result=$?
[ $result = 75 ]
cmp "$3" /usr/local/bin/tidegate
installer --binary "$5"
installer --rollback
cmp "$3" /usr/local/bin/tidegate
[ -z "$(ls -A "$TMPDIR")" ]
installer --uninstall --purge
[ -z "$(find /etc /usr/local /var/lib /var/log -name '*tidegate*' -print)" ]
if id tidegate 2>/dev/null; then exit 1; fi

# A first try as root leaves an event in the directory that the service will use.
TIDEGATE_GATEWAY_DATA_DIR=/var/lib/tidegate TIDEGATE_HTTP_LISTEN=$2 TIDEGATE_MQTT_LISTEN=off "$3" edge >"$1/try.log" 2>&1 &
try=$!
trap 'systemctl stop tidegate-edge; kill $server $try' EXIT
for _ in $(seq 300); do ! curl -fs "http://$2/readyz" || break; sleep 0.2; done
post "$2" | grep -q '"last":1}'
kill $try
wait $try
trap 'systemctl stop tidegate-edge; kill $server' EXIT
configure "$2"
installer --binary "$3"
post "$2" | grep -q '"last":2}'
MACHINE
  rm -rf "$MANAGER" && mkdir "$MANAGER" "$work/cover"
  ROOT='' unshare -m --propagation private bash -e "$work/machine" "$work/cover" "${edge#http://}" "$work/v1" "$work/hangs" "$work/v2" \
    "${ports[2]}" "${ports[3]}" "${ports[4]}" >"$work/out" 2>&1 || no "installation as root"
  ok "as root: user, owners and modes are correct; the service runs as that user and joins; a bad upgrade rolls back; --purge leaves nothing; no binary runs from /tmp"
  ok "the service continues with the events of a first try as root"
else
  not_run 'an installation as root' 'it needs root, mount namespaces, and no user tidegate'
fi

# --- scripts/lib/need.sh

if command -v dpkg-query >/dev/null 2>&1; then
  (
    id() { echo 1000; } # a user who cannot install packages
    need_package dpkg || no "a package that is installed counts as missing"
    ! need_package dpkg no-such-package >"$work/out" 2>&1 || no "a missing package counts as installed"
  )
  says 'missing: no-such-package (Debian'
  ok "only missing packages are requested"
else
  not_run 'the search for missing packages' 'it needs dpkg'
fi

# --- static checks

shellcheck -s sh deploy/install.sh
shellcheck -s sh deploy/openrc/tidegate.periodic
shellcheck -s sh -e SC2034,SC1091 deploy/openrc/tidegate-edge # variables read by openrc-run; a sourced file that exists only on the target
shellcheck -x scripts/checks/install.sh
ok "shellcheck"
if command -v systemd-analyze >/dev/null 2>&1; then
  for unit in deploy/systemd/*.service; do
    score=$(systemd-analyze security --offline=true --threshold=20 --no-pager "$unit" | tail -n 1) || no "$unit: $score; at most 2.0"
    ok "$score"
  done
  for role in edge cloud; do exits 0 --role $role --binary "$work/small"; done
  mkdir -p "$root/bin" "$root/usr/lib/systemd"
  cp /bin/sh "$root/bin/"
  cp -r /usr/lib/systemd/system "$root/usr/lib/systemd/" 2>/dev/null || true
  systemd-analyze verify --root="$root" --man=no tidegate-edge.service tidegate-cloud.service >"$work/out" 2>&1 || no "systemd-analyze verify"
  ! grep tidegate "$work/out" || no "systemd-analyze verify"
  ok "systemd recognizes every key of the units"
else
  not_run 'the analysis of the units' 'it needs systemd-analyze'
fi
finish_steps "$checks"
