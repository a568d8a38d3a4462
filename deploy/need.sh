#!/usr/bin/env bash
# Sourced by the other scripts to check their prerequisites. Installs missing packages when run as root on Debian or Ubuntu;
# otherwise prints what to install.

# need_package PACKAGE …: like need, for packages that provide no command to look for.
need_package() {
  local package missing=()
  for package in "$@"; do
    is_installed "$package" || missing+=("a-command-that-never-exists=$package")
  done
  need "${missing[@]}"
}

# is_installed PACKAGE[:ARCHITECTURE]: defaults to this machine's architecture; dpkg alone would match any.
is_installed() {
  local architecture=${1#*:}
  [ "$architecture" != "$1" ] || architecture=$(dpkg --print-architecture 2>/dev/null)
  dpkg-query -W -f '${db:Status-Status} ${Architecture}\n' "$1" 2>/dev/null | grep -Eqx "installed ($architecture|all)"
}

# need COMMAND=PACKAGE …: installs the PACKAGE of each COMMAND that is not found.
need() {
  local pair missing=()
  for pair in "$@"; do
    command -v "${pair%%=*}" >/dev/null 2>&1 || missing+=("${pair#*=}")
  done
  [ ${#missing[@]} -eq 0 ] && return 0
  if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1; then
    echo "installing Debian packages: ${missing[*]}" >&2
    apt-get update -q >/dev/null 2>&1 || echo "apt-get update failed; trying with the existing package lists" >&2
    DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=600 install -y -q --no-install-recommends "${missing[@]}" >&2
  else
    echo "missing: ${missing[*]} (Debian's package names). Install them, or run this as root, and try again." >&2
    return 64
  fi
}

# need_rust: checks that cargo is installed and recent enough.
need_rust() {
  [ -f "$HOME/.cargo/env" ] && . "$HOME/.cargo/env"
  if ! command -v cargo >/dev/null 2>&1; then
    echo "missing: Rust (cargo). Install it with rustup, see the page 'Install Rust' on rust-lang.org, and try again." >&2
    return 64
  fi
  need_new_rust cargo 'rustup update stable'
}

# need_new_rust CARGO COMMAND: checks the version of CARGO, and suggests COMMAND if it is too old.
need_new_rust() {
  local minor
  minor=$("$1" --version | sed -E 's/^cargo 1\.([0-9]+).*/\1/')
  if [ "$minor" -lt 89 ]; then
    echo "Rust 1.$minor is too old; 1.89 is needed. Run: $2" >&2
    return 64
  fi
}

# need_server PACKAGE: installs a server that the tests start themselves. A temporary policy-rc.d keeps the package from
# starting it on the default port.
need_server() {
  local policy=/usr/sbin/policy-rc.d mine=
  if [ "$(id -u)" = 0 ] && [ ! -e "$policy" ]; then
    printf '#!/bin/sh\nexit 101\n' >"$policy" && chmod +x "$policy" && mine=1
  fi
  local result=0
  need_package "$1" || result=$?
  if [ -n "$mine" ]; then
    rm -f "$policy"
    command -v systemctl >/dev/null 2>&1 && systemctl disable "$1" >/dev/null 2>&1
  fi
  return "$result"
}

# need_mosquitto: the broker for the bridge tests. Debian installs it in /usr/sbin.
need_mosquitto() {
  command -v mosquitto >/dev/null 2>&1 || [ -x /usr/sbin/mosquitto ] || need_server mosquitto
}

# need_postgres: the database for the sink tests. Debian installs it in a versioned directory.
need_postgres() {
  compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || need_server postgresql
}
