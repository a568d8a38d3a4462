#!/usr/bin/env bash
# Sourced by the other scripts to install their prerequisites. On Debian and Ubuntu it installs missing packages, as
# root or with sudo. Elsewhere it prints what to install.

# Programs that need_tool has installed. Debian keeps mosquitto, ip and mkfs in sbin, which is not in a user's PATH.
tools_dir=${XDG_CACHE_HOME:-$HOME/.cache}/tidegate/tools
export PATH="$PATH:$tools_dir/bin:/usr/sbin:/sbin"

has() { command -v "$1" >/dev/null 2>&1; }

# as_root COMMAND …
as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

can_install() { has apt-get && { [ "$(id -u)" = 0 ] || has sudo; }; }

# with_lock NAME COMMAND …: runs the command while no other script of this user runs one under NAME. Calls may nest.
with_lock() {
  if [ "${held_lock:-}" = "$1" ]; then
    "${@:2}"
    return
  fi
  local held_lock=$1
  mkdir -p "$tools_dir"
  # A server that a package starts must not inherit the lock.
  { flock 9; "${@:2}" 9>&-; } 9>"$tools_dir/$1.lock"
}

update_package_lists() {
  with_lock apt as_root apt-get update -q >/dev/null || echo "apt-get update failed; trying with the existing package lists" >&2
}

# is_available PACKAGE: whether apt can install it.
is_available() { can_install && apt-cache policy "$1" 2>/dev/null | grep -q 'Candidate: [0-9]'; }

# is_installed PACKAGE[:ARCHITECTURE]: defaults to this machine's architecture; dpkg alone would match any.
is_installed() {
  local architecture=${1#*:}
  [ "$architecture" != "$1" ] || architecture=$(dpkg --print-architecture 2>/dev/null)
  dpkg-query -W -f '${db:Status-Status} ${Architecture}\n' "$1" 2>/dev/null | grep -Eqx "installed ($architecture|all)"
}

apt_install() {
  with_lock apt as_root env DEBIAN_FRONTEND=noninteractive \
    apt-get -o DPkg::Lock::Timeout=600 install -y -qq --no-install-recommends "$@" >/dev/null
}

# install_packages [PACKAGE …]
install_packages() {
  [ $# -gt 0 ] || return 0
  if can_install; then
    echo "installing Debian packages: $*" >&2
    # An update takes seconds, and the lists are often new enough.
    apt_install "$@" 2>/dev/null && return
    update_package_lists
    apt_install "$@" && return
  fi
  echo "missing: $* (Debian's package names). Install them, and try again." >&2
  return 64
}

# need COMMAND=PACKAGE …: installs the PACKAGE of each COMMAND that is not found.
need() {
  local pair missing=()
  for pair in "$@"; do has "${pair%%=*}" || missing+=("${pair#*=}"); done
  install_packages "${missing[@]}"
}

# need_package PACKAGE …: like need, for packages that provide no command to look for.
need_package() {
  local package missing=()
  for package in "$@"; do is_installed "$package" || missing+=("$package"); done
  install_packages "${missing[@]}"
}

# need_rust: installs Rust if there is none, and checks that it is recent enough.
need_rust() {
  local minor home=${CARGO_HOME:-$HOME/.cargo}
  has cargo || [ -x "$home/bin/cargo" ] || install_rust || return
  has cargo || PATH=$home/bin:$PATH
  minor=$(cargo --version | sed -E 's/^cargo 1\.([0-9]+).*/\1/')
  if [ "$minor" -lt 100 ]; then
    echo "Rust 1.$minor is too old; 1.100 is needed. Run \"rustup update stable\", or install rustup from rust-lang.org." >&2
    return 64
  fi
}

# Installs Rust for this user, with its own installer. Debian's packages are too old.
install_rust() {
  local installer=$tools_dir/rustup-init
  need curl=curl || return
  ! can_install || need_package ca-certificates
  echo "installing Rust with rustup; add ${CARGO_HOME:-$HOME/.cargo}/bin to your PATH to use it yourself" >&2
  curl -fsS --max-time 600 --create-dirs -o "$installer" \
    "https://static.rust-lang.org/rustup/dist/$(uname -m)-unknown-linux-gnu/rustup-init" &&
    chmod +x "$installer" &&
    "$installer" -y --quiet --no-modify-path --profile minimal --component clippy,rustfmt >/dev/null && return
  echo "missing: Rust (cargo). Install it with rustup, see the page 'Install Rust' on rust-lang.org, and try again." >&2
  return 64
}

# try_conda_tool NAME VERSION: installs conda-forge's package for this user, unless the tool is in PATH. Fails without
# micromamba.
try_conda_tool() {
  has "$1" && return
  has micromamba || return
  echo "installing $1 $2 in $tools_dir" >&2
  mkdir -p "$tools_dir/bin"
  with_lock conda micromamba create -y -q -p "$tools_dir/$1" -c conda-forge "$1>=$2" >/dev/null 2>&1 || return
  ln -sf "$tools_dir/$1/bin/$1" "$tools_dir/bin/"
}

# need_tool NAME VERSION: like try_conda_tool, for a tool that cargo can build instead. Debian's packages are missing
# or too old.
need_tool() {
  if ! try_conda_tool "$1" "$2"; then
    echo "building $1 $2 in $tools_dir, which takes a few minutes once" >&2
    # A debug build compiles several times faster, and is fast enough for these tools.
    env -u RUSTFLAGS -u RUSTC_WORKSPACE_WRAPPER -u CARGO_TARGET_DIR -u CARGO_BUILD_BUILD_DIR \
      CARGO_PROFILE_DEV_DEBUG=0 cargo install --quiet --locked --debug --root "$tools_dir" --version "$2" "$1"
  fi
}

# try_helm: installs Helm from conda-forge in .work/helm, unless it is in PATH. Debian has none. Fails without micromamba.
try_helm() {
  has helm && return
  PATH=$PATH:$PWD/.work/helm/bin
  with_lock conda install_helm
}

# Looks again under the lock, because checks run side by side.
install_helm() {
  has helm && return
  has micromamba || return
  micromamba create -y -q -p "$PWD/.work/helm" -c conda-forge kubernetes-helm >/dev/null
}

# need_java: puts Java 25 or later into JAVA_HOME and PATH, if need be from conda-forge. Debian 12 has only 17.
need_java() {
  local home found version=25 own=$tools_dir/java
  for home in "${JAVA_HOME:-}" /usr/lib/jvm/* "$own/lib/jvm"; do
    found=$(sed -nE 's/^JAVA_VERSION="([0-9]+).*/\1/p' "$home/release" 2>/dev/null) || continue
    if [ "${found:-0}" -ge $version ]; then
      export JAVA_HOME=$home PATH=$home/bin:$PATH
      return
    fi
  done
  if is_available openjdk-$version-jre-headless; then
    need_package openjdk-$version-jre-headless
    home=/usr/lib/jvm/java-$version-openjdk-$(dpkg --print-architecture)
  elif has micromamba; then
    echo "installing Java $version in $tools_dir" >&2
    with_lock conda micromamba create -y -q -p "$own" -c conda-forge "openjdk=$version" >/dev/null
    home=$own/lib/jvm
  else
    echo "missing: Java $version. Install it, or micromamba, and try again." >&2
    return 64
  fi
  export JAVA_HOME=$home PATH=$home/bin:$PATH
}

# need_node: puts Node.js 26 or later and its npm into PATH, if need be from conda-forge. Debian 12 has only 18.
need_node() {
  local found version=26
  local own=$tools_dir/node$version
  found=$(node --version 2>/dev/null | sed -E 's/^v([0-9]+).*/\1/') || true
  if [ "${found:-0}" -ge $version ] && has npm; then return; fi
  with_lock conda install_node "$own" $version || return
  export PATH=$own/bin:$PATH
}

# install_node FOLDER VERSION: FOLDER/bin gets only two links, because conda's folder would also replace openssl.
install_node() {
  [ ! -x "$1/bin/npm" ] || return 0
  if ! has micromamba; then
    echo "missing: Node.js $2 with npm. Install it, or micromamba, and try again." >&2
    return 64
  fi
  echo "installing Node.js $2 in $tools_dir" >&2
  micromamba create -y -q -p "$1/conda" -c conda-forge "nodejs=$2" >/dev/null || return
  mkdir -p "$1/bin"
  ln -sf "$1"/conda/bin/{node,npm} "$1/bin/"
}

# need_venv VENV REQUIREMENTS: makes a virtual environment with the packages of this file, unless it has them already.
# Its Python is the one of .python-version, if need be from conda-forge: pulsar-client and YDF have no build for 3.15.
need_venv() {
  local version python
  version=$(<.python-version)
  ! cat .python-version "$2" | cmp -s - "$1/installed" || return 0
  python=python$version
  if ! "$python" -c 'import ensurepip' 2>/dev/null; then
    python=$tools_dir/$python/bin/python
    [ -x "$python" ] || with_lock conda micromamba create -y -q -p "${python%/bin/*}" -c conda-forge "python=$version" >/dev/null || {
      echo "missing: python$version with its module venv. Install it, or micromamba, and try again." >&2
      return 64
    }
  fi
  "$python" -m venv --clear "$1"
  # pip would also compile the packages' own tests, which nothing here imports.
  "$1/bin/pip" install -q --no-compile -r "$2"
  # Like pip, this tolerates files that are meant for another version of Python.
  "$1/bin/python" -m compileall -qq -x '/site-packages/.*/tests?/' "$1/lib" || true
  cat .python-version "$2" >"$1/installed"
}

need_nextest() { need_tool cargo-nextest 0.9.132; }
need_cargo_deny() { need_tool cargo-deny 0.19.0; }

# need_server PACKAGE: installs a server that the tests start themselves. A temporary policy-rc.d keeps the package from
# starting it on the default port. A second argument names the service, if the package does not.
need_server() { with_lock apt install_server "$@"; }

install_server() {
  local policy=/usr/sbin/policy-rc.d mine='' result=0
  if can_install && [ ! -e "$policy" ]; then
    printf '#!/bin/sh\nexit 101\n' | as_root install -m 755 /dev/stdin "$policy" && mine=1
  fi
  need_package "$1" || result=$?
  if [ -n "$mine" ]; then
    as_root rm -f "$policy"
    ! has systemctl || as_root systemctl disable "${2:-$1}" >/dev/null 2>&1 || true
  fi
  return "$result"
}

need_mosquitto() { has mosquitto || need_server mosquitto; }

# need_postgres: Debian installs it in a versioned directory.
need_postgres() { compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || need_server postgresql; }
