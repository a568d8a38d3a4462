#!/bin/sh
# Installs, upgrades or removes the Tidegate service on this machine. See install.sh --help.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
pause=${INSTALL_PAUSE:-1} # seconds between readiness checks; tests lower it
EXIT_USAGE=64   # invalid arguments or unsuitable machine; nothing was changed
EXIT_FAILED=70  # a step failed; the message describes the current state
EXIT_BACK=75    # the new binary did not become ready; the previous one was restored

usage() {
  cat <<'HELP'
usage: install.sh --role edge|cloud --binary FILE [options]     install or upgrade a binary that you built
       install.sh --role edge|cloud --release FILE [options]    install or upgrade a downloaded release
       install.sh --join TOKEN --binary FILE | --release FILE   install a gateway, and join a fleet
       install.sh --binary FILE | --release FILE --init HOST    install a server, and set it up
       install.sh --role edge|cloud --rollback [options]        restore the previous binary
       install.sh --role edge|cloud --uninstall [--purge]       uninstall; keeps data and configuration unless --purge

Installs the binary, the user "tidegate", the configuration directory and a systemd or OpenRC service, then starts the service.
Running it again changes only what differs. An existing configuration is never modified.

  --role edge|cloud   edge: a gateway; cloud: the server
  --binary FILE       the tidegate binary to install
  --release FILE      the archive tidegate-VERSION-TARGET.tar.gz; SHA256SUMS and SHA256SUMS.sig must be in the same directory
  --key FILE          the public key that must have signed the release (default: /etc/tidegate/release.pem, where the first
                      installation saves it; before that, release.pem beside the archive)
  --no-signature      check only the checksum, on a machine without openssl
  --join TOKEN        join with a token from "tidegate gateways token create"; - reads it from standard input. Implies --role edge.
                      With --root, the token is stored, and each copy of the image joins at its first contact
  --init HOST [...]   run "tidegate init --name HOST" with all further options, so write it last. Implies --role cloud
  --root DIR          install under DIR, for packages and images; creates no user and starts nothing
  --prefix DIR        install the binary in DIR/bin (default: /usr/local)
  --service NAME      systemd, openrc or none (default: detected)
  --start, --no-start whether to call the service manager (default: yes, except with --root)
  --wait SECONDS      how long to wait for the service to become ready (default: 60)
  --uninstall         stop and remove the service; keeps the binary if the other role has a service or configuration
  --purge             with --uninstall: also delete configuration, keys and data, including undelivered events
  --rollback          restore the previous binary, with the same checks as an upgrade

Upgrades: nothing is changed unless the new binary runs and accepts the configuration. The old binary is kept as tidegate.previous.
GET /readyz must succeed three times in a row within --wait seconds. Otherwise the old binary is restored and started, and the exit
code is 75. A cloud process that was not ready before the upgrade (Pulsar was down) only has to pass GET /healthz. A stopped service
stays stopped. If an upgrade is interrupted, run it again to complete it or roll it back.

After the first installation on a gateway, without --join:
  nano /etc/tidegate/edge.toml && tidegate config check /etc/tidegate/edge.toml && systemctl restart tidegate-edge
  curl -i -H 'content-type: application/json' -d '{"temperature":21.5}' http://127.0.0.1:8800/v1/devices/sensor-1/events

Files                 edge                                     cloud
  configuration       /etc/tidegate/edge.toml                  /etc/tidegate/cloud.toml
  variables, secrets  /etc/tidegate/edge.env                   /etc/tidegate/cloud.env        NAME=VALUE, optional
  keys, certificates  /etc/tidegate/tls                        /etc/tidegate/cloud
  data                /var/lib/tidegate                        /var/lib/tidegate-cloud
  service             tidegate-edge                            tidegate-cloud

Exit codes: 0 success; 64 invalid arguments or unsuitable machine, nothing was changed; 70 a step failed, see the message;
75 the new binary did not become ready and the previous one was restored.
HELP
}

say() { printf '%s\n' "tidegate: $*"; }
warn() { printf '%s\n' "tidegate: $*" >&2; }
refuse() { warn "$*"; exit $EXIT_USAGE; }
fail() { warn "$*"; exit $EXIT_FAILED; }

# --- arguments

role='' binary='' release='' root='' prefix=/usr/local service='' start='' wait=60 action=install purge='' joins=0 inits=0
key='' signed=1
unset token # an exported variable of this name would pass the token on to every child process
while [ $# -gt 0 ]; do
  case $1 in
    --role | --binary | --release | --root | --prefix | --service | --wait | --join | --key)
      [ $# -ge 2 ] || refuse "$1 needs a value; see install.sh --help"
      case $1 in
        --role) role=$2 ;; --binary) binary=$2 ;; --release) release=$2 ;; --root) root=${2%/} ;;
        --prefix) prefix=${2%/} ;; --service) service=$2 ;; --wait) wait=$2 ;; --join) token=$2 joins=1 ;; --key) key=$2 ;;
      esac
      shift ;;
    --init) inits=1; shift; break ;;
    --start) start=1 ;;
    --no-start) start=0 ;;
    --uninstall) action=uninstall ;;
    --rollback) action=rollback ;;
    --purge) purge=1 ;;
    --no-signature) signed=0 ;;
    -h | --help) usage; exit 0 ;;
    *tgjoin1.*) refuse "write the token after --join and a space; see install.sh --help" ;;
    *) refuse "unknown option $1; see install.sh --help" ;;
  esac
  shift
done
if [ $joins = 1 ]; then
  [ "${role:=edge}-$action" = edge-install ] || refuse "--join installs a gateway; omit --role cloud, --rollback and --uninstall"
  [ "$token" != - ] || read -r token || :
  case $token in tgjoin1.*@*) ;; *) refuse "--join needs a join token; \"tidegate gateways token create\" prints one" ;; esac
fi
if [ $inits = 1 ]; then
  [ "${role:=cloud}-$action-$root" = cloud-install- ] || refuse "--init sets up this machine as a server; omit --role edge, --root, --rollback and --uninstall"
  [ $# -ge 1 ] || refuse "--init needs the server's host name; see install.sh --help"
  [ -n "$binary$release" ] || refuse "missing --binary FILE or --release FILE; write it before --init, which takes all further options"
fi
case $role in edge | cloud) ;; *) refuse "missing or invalid --role; use --role edge (a gateway) or --role cloud" ;; esac
case $service in '' | systemd | openrc | none) ;; *) refuse "--service must be systemd, openrc or none, not $service" ;; esac
case $wait in '' | *[!0-9]*) refuse "--wait must be a number of seconds, not $wait" ;; esac
case $prefix in /*) ;; *) refuse "--prefix must be an absolute path" ;; esac
[ -z "$purge" ] || [ $action = uninstall ] || refuse "--purge requires --uninstall"
[ -z "$binary" ] || [ -z "$release" ] || refuse "--binary and --release exclude each other; use one of them"
[ -z "$key" ] || [ "${release:+1}$signed" = 11 ] || refuse "--key verifies a release; use it with --release, and without --no-signature"
if [ -n "$root" ]; then
  [ -d "$root" ] || refuse "--root $root: no such directory"
  root=$(cd "$root" && pwd)
  : "${start:=0}"
elif [ "$(id -u)" != 0 ]; then
  refuse "run this as root (sudo), or install into a directory with --root DIR"
fi
: "${start:=1}"

if [ -z "$service" ]; then
  if [ -d "$root/run/systemd/system" ]; then service=systemd
  elif [ -d "$root/run/openrc" ]; then service=openrc
  elif [ -n "$root" ]; then service=systemd
  else service=none
  fi
fi
# The prefix is written into the service file, where these characters are special.
case $action-$service-$prefix in install-none-*) ;; install-*[[:space:]\"\'\\%\$\`\;\|\&\<\>\(\)\*\?\#]*)
  refuse "--prefix $prefix: the service file cannot contain this path; choose a directory without spaces, quotes or other special characters" ;;
esac

user=tidegate
name=tidegate-$role
program=$root$prefix/bin/tidegate
untried=$program.untried # exists during an upgrade, and after an interrupted one
share=$root$prefix/share
config=$root/etc/tidegate/$role.toml
env_file=$root/etc/tidegate/$role.env
saved_key=$root/etc/tidegate/release.pem
case $role in
  edge) data=/var/lib/tidegate other=cloud address=127.0.0.1:8800 ;;
  cloud) data=/var/lib/tidegate-cloud other=edge address=127.0.0.1:8900 ;;
esac
case $service in
  systemd) unit=$root/etc/systemd/system/$name.service other_unit=$root/etc/systemd/system/tidegate-$other.service ;;
  openrc)
    [ "$role" = edge ] || refuse "the cloud role has no OpenRC service yet; use --service none and provide your own"
    unit=$root/etc/init.d/$name other_unit=$root/etc/init.d/tidegate-$other ;;
  none) unit='' other_unit='' start=0 ;;
esac

# --- the service manager

stopped='' # PID of the process that a restart stops

manager() { # start | stop | restart | enable | disable | reload-units
  case $service-$1 in
    none-*) ;;
    systemd-enable | systemd-disable) systemctl --quiet "$1" "$name" ;;
    systemd-reload-units) systemctl daemon-reload ;;
    # Without --no-block, systemctl would wait for a binary that may never become ready. "becomes" checks readiness instead.
    systemd-restart)
      stopped=$(process)
      systemctl --no-block restart "$name" ;;
    systemd-*) systemctl "$1" "$name" ;;
    openrc-enable) rc-update --quiet add "$name" default ;;
    openrc-disable) rc-update --quiet del "$name" default ;;
    openrc-reload-units) ;;
    openrc-*) rc-service "$name" "$1" ;;
  esac
}

# Prints "up", "failing" (in a restart loop, or failed) or "down".
state() {
  case $service in
    systemd)
      case $(systemctl is-active "$name" 2>/dev/null || :) in
        active) echo up ;; activating | failed | reloading) echo failing ;; *) echo down ;;
      esac ;;
    openrc)
      if rc-service --quiet "$name" status >/dev/null 2>&1; then echo up
      elif [ $? = 32 ]; then echo failing
      else echo down
      fi ;;
    none) echo down ;;
  esac
}

# Prints the service's PID, to tell one healthy process from several that each responded once and crashed.
process() {
  case $service in
    systemd) systemctl show --property=MainPID --value "$name" ;;
    openrc) cat "/run/openrc/options/$name/child_pid" ;;
  esac 2>/dev/null || :
}

# --- readiness

# Runs a command with the service's environment variables, so that it sees the same configuration as the service.
with_variables() {
  (
    if [ -r "$env_file" ]; then
      # The file is in systemd's format and must not be sourced by a shell. Only quotes need handling here.
      while IFS= read -r line || [ -n "$line" ]; do
        case $line in TIDEGATE_[A-Z]*=*) value=${line#*=} value=${value#[\"\']} value=${value%[\"\']}
          export "${line%%=*}=$value" ;;
        esac
      done <"$env_file"
    fi
    cd "$root$data" 2>/dev/null || cd /
    "$@"
  )
}

http_address() {
  listen=$(with_variables "$program" config check --role "$role" "$config" 2>/dev/null | sed -n 's/^ *http\.listen = "\(.*\)"$/\1/p')
  case ${listen:-$address} in
    0.0.0.0:* | '[::]:'*) echo "127.0.0.1:${listen##*:}" ;;
    *) echo "${listen:-$address}" ;;
  esac
}

answers() { # ADDRESS/PATH: succeeds on 2xx within 2 s. A cloud with a certificate serves only HTTPS, under another name.
  for url in "http://$1" "https://$1"; do
    if command -v curl >/dev/null 2>&1; then
      curl --noproxy '*' -kfsS -m 2 -o /dev/null "$url" 2>/dev/null && return 0
    else
      no_proxy='*' wget --no-check-certificate -q -T 2 -O /dev/null "$url" 2>/dev/null && return 0
    fi
  done
  return 1
}

# PATH: waits up to $wait seconds for three consecutive successful responses from the same process. A single response could come
# from a process that is about to crash, or from the one being stopped.
becomes() {
  # The timeout starts once the old process has exited, which systemd allows 45 s for.
  turns=0
  while [ "${stopped:-0}" != 0 ] && [ "$(process)" = "$stopped" ] && [ $turns -lt 60 ]; do
    turns=$((turns + 1))
    sleep 1
  done
  end=$(($(date +%s) + wait)) good=0 page=$(http_address)$1 which=''
  while :; do
    before_it=$which which=$(process)
    if [ "$(state)" != up ] || [ "$which" = "$stopped" ] || ! answers "$page"; then good=0
    elif [ "$which" = "$before_it" ]; then good=$((good + 1))
    else good=1
    fi
    [ $good -lt 3 ] || return 0
    [ "$(date +%s)" -lt $end ] || return 1
    sleep "$pause"
  done
}

log_hint() {
  case $service in
    systemd) echo "journalctl -u $name -n 50" ;;
    *) echo "tail -n 50 /var/log/tidegate/$role.log" ;;
  esac
}

# --- files

# Sets the mode, and the owner when run as root. Other users can only stage files for a package.
own() { # OWNER MODE PATH
  chmod "$2" "$3"
  if [ "$(id -u)" = 0 ] && { [ -z "$root" ] || id "$user" >/dev/null 2>&1; }; then chown "$1" "$3"; fi
}

directory() { # OWNER MODE PATH
  [ -d "$3" ] || { mkdir -p "$3" && own "$1" "$2" "$3"; }
}

# FROM TO MODE: replaces TO atomically. Returns 1 if TO was already identical.
place() {
  ! cmp -s "$1" "$2" || return 1
  mkdir -p "$(dirname "$2")"
  cp "$1" "$2.new" || { rm -f "$2.new"; fail "cannot write $2.new; nothing was replaced"; }
  chmod "$3" "$2.new"
  sync "$2.new" 2>/dev/null || sync
  mv -f "$2.new" "$2" || fail "cannot write $2; nothing was replaced"
}

make_user() {
  [ -z "$root" ] || return 0
  ! id "$user" >/dev/null 2>&1 || return 0
  if command -v useradd >/dev/null 2>&1; then
    shell=/usr/sbin/nologin
    [ -x $shell ] || shell=/sbin/nologin
    useradd --system --user-group --home-dir /var/lib/tidegate --no-create-home --shell $shell "$user"
  else
    command -v adduser >/dev/null 2>&1 || refuse "useradd or adduser is needed to create the user $user (Debian's package passwd)"
    addgroup -S "$user" 2>/dev/null || :
    adduser -S -D -H -h /var/lib/tidegate -s /sbin/nologin -G "$user" "$user"
  fi
  say "created the user $user"
}

# Creates the directories, and a configuration from the example with data paths that the service can write to.
make_config() {
  directory "root:$user" 0750 "$root/etc/tidegate"
  # tidegate assigns new keys to the owner of their directory.
  directory "$user:$user" 0750 "$root/etc/tidegate/tls"
  directory "$user:$user" 0750 "$root$data"
  # A mounted card, or a first try with sudo. Only systemd would correct the owner of all files itself.
  if [ -z "$root" ] && [ -n "$(find "$data" -prune -type d -user 0)" ]; then
    chown -Rh "$user:$user" "$data" ||
      fail "cannot give $data to the user $user; it needs a writable file system that has owners, such as ext4"
    chmod 0750 "$data"
    say "gave $data to the user $user; it was root's"
  fi
  [ ! -e "$config" ] || return 0
  example=$here/../config/$role.toml
  [ -r "$example" ] || example=$root/usr/share/doc/tidegate/$role.toml
  [ -r "$example" ] || refuse "the example config/$role.toml is missing from the release; unpack the whole release"
  sed -e 's|^#data_dir = "./tidegate-data"|data_dir = "/var/lib/tidegate"|' \
    -e 's|^#data_dir = "./tidegate-cloud-data"|data_dir = "/var/lib/tidegate-cloud"|' "$example" >"$config.new"
  own "root:$user" 0640 "$config.new"
  mv "$config.new" "$config"
  say "created $config from the example"
}

# Installs shell completions and man pages if this machine uses them. Both are optional.
make_help() {
  if [ -d "$root/usr/share/bash-completion" ] && "$program" --completions bash >"$share/words.new" 2>/dev/null; then
    mkdir -p "$share/bash-completion/completions"
    mv "$share/words.new" "$share/bash-completion/completions/tidegate"
  fi
  rm -f "$share/words.new"
  [ ! -d "$root/usr/share/man" ] || "$program" --man "$share/man/man1" >/dev/null 2>&1 || :
}

# Installs the service file. Returns 0 if it changed.
make_unit() {
  [ -n "$unit" ] || return 1
  # A rollback keeps the service file, so it needs no files beside this script.
  [ $action != rollback ] || [ $fresh = 1 ] || return 1
  case $service in systemd) from=$here/systemd/$name.service mode=0644 ;; openrc) from=$here/openrc/$name mode=0755 ;; esac
  [ -r "$from" ] || fail "$from is missing; unpack the whole release"
  scratch=$(mktemp)
  sed "s|/usr/bin/tidegate|$prefix/bin/tidegate|" "$from" >"$scratch"
  changed=1
  ! place "$scratch" "$unit" "$mode" || changed=0
  rm -f "$scratch"
  if [ "$service" = openrc ] && [ -d "$root/etc/logrotate.d" ]; then
    place "$here/openrc/tidegate.logrotate" "$root/etc/logrotate.d/tidegate" 0644 || :
  fi
  if [ "$service" = openrc ] && [ -d "$root/etc/periodic/daily" ]; then
    place "$here/openrc/tidegate.periodic" "$root/etc/periodic/daily/tidegate" 0755 || :
  fi
  return $changed
}

# Checks that the binary runs on this machine and accepts the existing configuration, before anything is replaced.
try_program() {
  if [ ! -f "$1" ] || [ ! -r "$1" ]; then refuse "$1: no such file, or it cannot be read"; fi
  # Test it in the target directory: /tmp may be mounted noexec, or use memory that a small gateway cannot spare.
  trial=$program.new
  [ -d "$(dirname "$trial")" ] || trial=$(mktemp)
  cp "$1" "$trial" || { rm -f "$trial"; refuse "cannot write $trial; nothing was changed"; }
  chmod 0755 "$trial"
  result=0 why=''
  why=$("$trial" --version 2>&1) || result=1
  if [ "$result-$role" = 0-cloud ] && ! "$trial" cloud --help >/dev/null 2>&1; then result=3; fi
  if [ $result = 0 ] && [ -e "$config" ]; then
    why=$(with_variables "$trial" config check --role "$role" "$config" 2>&1) || result=2
  fi
  rm -f "$trial"
  case $result in
    1)
      [ $start = 1 ] || { warn "$1 does not run here ($why); installing it anyway"; return 0; }
      refuse "$1 does not run on this machine, nothing was changed; use the one for $(uname -m):
$why" ;;
    2) refuse "$1 does not accept $config, nothing was changed:
$why" ;;
    3) refuse "this is the program for gateways, nothing was changed; a server needs tidegate-VERSION-TARGET.tar.gz" ;;
  esac
}

verify_signature() { # SHA256SUMS
  command -v openssl >/dev/null 2>&1 || refuse "openssl is needed to verify the release; install it, or pass --no-signature"
  if [ -z "$key" ]; then
    key=$saved_key
    [ -e "$key" ] || key=$(dirname "$1")/release.pem
  fi
  for file in "$1.sig" "$key"; do
    [ -f "$file" ] || refuse "$file: no such file; download it from the release"
  done
  openssl dgst -sha256 -verify "$key" -signature "$1.sig" "$1" >/dev/null 2>&1 ||
    refuse "$1 is not signed with the key $key, nothing was changed; download the release again, or pass its key with --key if you trust it"
}

# Saves the key that has signed this release, so that later releases need the same signer.
save_key() {
  [ -z "$key" ] || ! place "$key" "$saved_key" 0644 ||
    say "later releases must be signed with $saved_key, whose SHA-256 is $(sha256sum <"$saved_key" | cut -d ' ' -f 1)"
}

# Verifies and unpacks the release. Its binary, service files and examples are then installed.
unpack_release() {
  sums=$(dirname "$release")/SHA256SUMS
  for file in "$release" "$sums"; do
    [ -f "$file" ] || refuse "$file: no such file; download the archive and SHA256SUMS into one directory"
  done
  [ $signed = 0 ] || verify_signature "$sums"
  sum=$(sha256sum <"$release") || refuse "cannot compute the checksum of $release; check that it is readable and sha256sum is installed"
  grep -Fqx "${sum%% *}  ${release##*/}" "$sums" ||
    refuse "$release does not match $sums, nothing was changed; download both from the same release again, and keep their names"
  # Not /tmp, which may use memory that a small gateway cannot spare.
  unpacked=$(mktemp -d "${TMPDIR:-/var/tmp}/tidegate.XXXXXX") || refuse "cannot create a temporary directory; set TMPDIR"
  trap 'rm -rf "$unpacked"' EXIT
  tar -xzf - -C "$unpacked" <"$release" || refuse "cannot unpack $release into $unpacked; use a .tar.gz file, and check the free space"
  top=$unpacked/$(basename "$release" .tar.gz)
  binary=$top/tidegate here=$top/deploy
  [ -f "$binary" ] || refuse "$release is not the archive of a release; use tidegate-VERSION-TARGET.tar.gz"
}

# --- install, upgrade, rollback

need_client() {
  [ $start = 0 ] || command -v curl >/dev/null 2>&1 || command -v wget >/dev/null 2>&1 ||
    refuse "curl or wget is needed to check whether the service is ready; install one of them"
}

# Restores the files replaced by this run or an interrupted one, then exits. Returns if there is nothing to restore.
go_back() { # PATH, as for "becomes"
  if [ "$replaced$on_trial" != 00 ] && [ -e "$program.previous" ]; then
    mv -f "$program.previous" "$program"
    rm -f "$untried"
  elif [ $unit_changed = 0 ] || [ $fresh = 1 ]; then
    return 0
  fi
  [ -z "${unit_before:-}" ] || { mv -f "$unit_before" "$unit" && manager reload-units; }
  manager restart || :
  waited=$wait
  [ "$wait" -ge 60 ] || wait=60 # the previous version is known to work, and it is the last resort
  if becomes "$1"; then
    warn "the new installation did not become ready within $waited s; the previous one was restored and is running. See: $(log_hint)"
    exit $EXIT_BACK
  fi
  fail "the new installation did not become ready within $waited s, and the previous one was restored but is not responding either. See: $(log_hint)"
}

# Checks whether the service runs the installed binary; it may not after an interrupted upgrade or an upgrade of the other role.
# Compares contents, because a replaced file no longer has a name. Succeeds if the running binary cannot be read.
is_current() {
  running=/proc/$(process)/exe
  [ ! -r "$running" ] || cmp -s "$running" "$program"
}

install() {
  need_client
  try_program "$binary"
  make_user
  make_config
  before=$(state) fresh=0
  if [ -n "$unit" ] && [ ! -e "$unit" ]; then fresh=1; fi
  # The endpoint that must respond after the installation.
  goal=/readyz
  if [ "$role-$fresh" = cloud-1 ]; then goal=/healthz
  elif [ "$role" = cloud ] || [ "$before" = up ]; then answers "$(http_address)/readyz" || goal=/healthz
  fi
  sound=0 # 1 if the installed binary is running and healthy
  if [ "$before" = up ] && is_current && answers "$(http_address)$goal"; then sound=1; fi
  # The installed binary is unproven after an interrupted upgrade or an upgrade of the other role. The existence of
  # tidegate.previous does not show this, because it also remains after a successful upgrade.
  on_trial=0
  if [ $sound = 0 ] && { [ -e "$untried" ] || cmp -s "/proc/$(process)/exe" "$program.previous"; }; then on_trial=1; fi
  # From here on, finish or roll back even if the terminal connection is lost.
  trap '' HUP
  replaced=0 unit_before=''
  if ! cmp -s "$binary" "$program"; then
    # Never keep an unproven binary as the rollback target.
    if [ -e "$program" ] && { [ ! -e "$program.previous" ] || [ $on_trial = 0 ]; }; then
      ln -f "$program" "$program.previous" 2>/dev/null || cp -p "$program" "$program.previous"
    fi
    [ ! -e "$program.previous" ] || touch "$untried"
    ! place "$binary" "$program" 0755 || replaced=1
  fi
  if [ -n "$unit" ] && [ $fresh = 0 ]; then
    unit_before=$(mktemp)
    cp -p "$unit" "$unit_before"
  fi
  [ $replaced = 0 ] || { mkdir -p "$share" && make_help; }
  unit_changed=0
  ! make_unit || unit_changed=1
  if [ $start = 1 ] && [ $unit_changed = 1 ]; then manager reload-units; fi
  if [ $start = 1 ]; then run; else say "installed $program ($role); nothing was started"; fi
  [ "$service" != none ] || say "no service was created; start Tidegate as the user $user: '$prefix/bin/tidegate' $role --config /etc/tidegate/$role.toml"
  rm -f "$untried"
  [ -z "$unit_before" ] || rm -f "$unit_before"
}

# Starts or restarts the service if needed, and rolls back on failure.
run() {
  if [ $fresh = 1 ]; then
    manager enable
  elif [ "$before" = down ]; then
    say "installed $program; $name was stopped and was not started"
    return
  elif [ $sound = 1 ] && [ $replaced = 0 ] && [ $unit_changed = 0 ]; then
    say "$name is installed and running; nothing to do"
    return
  fi
  manager restart || :
  if ! becomes $goal; then
    go_back $goal
    fail "$name is installed but did not respond to $goal within $wait s. See: $(log_hint)"
  fi
  say "$name is running: http://$(http_address)$goal responds"
  if [ "$role-$fresh-$inits" = cloud-1-0 ] && [ ! -e "$root/etc/tidegate/cloud" ]; then say "set it up with: sudo tidegate init --name HOST"; fi
  if [ $replaced = 1 ] && [ -n "$other_unit" ] && [ -e "$other_unit" ]; then
    say "tidegate-$other uses the same binary; restart it when convenient"
  fi
}

# printf is built into the shell, so the token appears in no child's arguments.
join_fleet() {
  if [ -n "$root" ]; then
    # The binary may be for another machine.
    rm -f "$root$data/join-token"
    (umask 077 && printf '%s\n' "$token" >"$root$data/join-token") || fail "cannot write $root$data/join-token"
    own "$user:$user" 0600 "$root$data/join-token"
    say "stored the token in $root$data/join-token; the gateway joins at its next start"
    return
  fi
  if [ $start = 1 ]; then set --; else set -- --no-start; fi
  printf '%s\n' "$token" | with_variables "$program" join - --config "$config" "$@" ||
    fail "$name is installed, but has not joined; correct the problem above, then run: tidegate join TOKEN"
}

init_server() { # HOST [OPTION …]
  # An interrupted "tidegate init" leaves cloud.toml in .init, and must run again.
  if [ -e /etc/tidegate/cloud ] && [ ! -e /etc/tidegate/.init/cloud.toml ]; then
    say "this server was set up before, so --init is ignored; it keeps its name, its keys and $config"
    return
  fi
  "$program" init --name "$@" ||
    fail "$name is installed, but \"tidegate init --name $*\" has failed; its message above says what to do"
}

rollback() {
  [ -e "$program.previous" ] || refuse "cannot roll back: $program.previous does not exist"
  binary=$program.wanted # the upgrade overwrites tidegate.previous
  trap 'rm -f "$binary"' EXIT
  ln -f "$program.previous" "$binary" 2>/dev/null || cp -p "$program.previous" "$binary"
  install
}

uninstall() {
  # The package's service would keep running, even without its data.
  if [ -e "$root/usr/lib/systemd/system/$name.service" ] && [ ! -e "$unit" ]; then
    refuse "$name was installed as a package, nothing was changed; run: apt remove tidegate (apt purge also deletes all keys and events)"
  fi
  if [ -n "$unit" ] && [ -e "$unit" ]; then
    if [ -z "$root" ] || [ $start = 1 ]; then
      manager stop || :
      [ "$(state)" != up ] || fail "$name did not stop; nothing was removed"
      manager disable || :
    fi
    rm -f "$unit"
    if [ -z "$root" ] || [ $start = 1 ]; then manager reload-units; fi
  fi
  # The other role may use a different service manager or none, so also look for its configuration.
  last=1
  for trace in "/etc/systemd/system/tidegate-$other.service" "/etc/init.d/tidegate-$other" "/etc/tidegate/$other.toml"; do
    [ ! -e "$root$trace" ] || last=0
  done
  if [ $last = 1 ]; then
    rm -f "$program" "$program.previous" "$program.new" "$program.wanted" "$untried" "$root/etc/logrotate.d/tidegate" "$root/etc/periodic/daily/tidegate" \
      "$share/bash-completion/completions/tidegate" "$share/man/man1/tidegate"*.1
  else
    say "kept $program: tidegate-$other still has a service or configuration"
  fi
  if [ -n "$purge" ]; then
    # If the directory is a mount point, it cannot be removed; emptying it is enough.
    rm -rf "$root${data:?}" 2>/dev/null || [ -z "$(ls -A "$root$data")" ] || fail "cannot remove all of $root$data"
    rm -f "$config" "$env_file"
    if [ "$role" = cloud ]; then # what "tidegate init" created
      for entry in cloud offline-keys operators.toml admin.token bundle.json; do rm -rf "$root/etc/tidegate/$entry"; done
    fi
    if [ $last = 1 ]; then
      rm -rf "$root/etc/tidegate" "$root/var/log/tidegate"
      if [ -z "$root" ] && id "$user" >/dev/null 2>&1; then
        if command -v userdel >/dev/null 2>&1; then userdel "$user"; else deluser "$user"; fi
      fi
    fi
    say "removed $name and its data"
  else
    say "removed $name; kept $data and /etc/tidegate (--purge deletes them, including undelivered events)"
  fi
}

case $action in
  install)
    [ -z "$release" ] || unpack_release
    [ -n "$binary" ] || refuse "missing --binary FILE or --release FILE; specify what to install"
    [ -z "$unit" ] || [ -d "$here/$service" ] || refuse "$here/$service is missing; use --release FILE, or the install.sh in the repository"
    install
    save_key
    [ $joins = 0 ] || join_fleet
    [ $inits = 0 ] || init_server "$@" ;;
  rollback) rollback ;;
  uninstall) uninstall ;;
esac
