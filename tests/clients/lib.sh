# shellcheck shell=bash disable=SC2034 # the scripts that source this file use its variables
# Shared by the scripts in this directory. Each installs a real client and runs it against a gateway; see docs/reference/clients.md.
#
# TIDEGATE_BIN          the program to test [default: target/release/tidegate, else target/debug/tidegate]
# TIDEGATE_CLIENTS_DIR  where the clients are installed and kept [default: .work/clients]
#
# A script gets these variables:
#   $here        this directory
#   $tidegate    the program
#   $client_dir  a directory for the client's packages, named after the script
#   $work        a temporary directory, which is also the current one
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(cd "$here/../.." && pwd)
# shellcheck disable=SC1091
. "$root/scripts/lib/need.sh"
need curl=curl jq=jq python3=python3

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

tidegate=${TIDEGATE_BIN:-$root/target/release/tidegate}
[ -n "${TIDEGATE_BIN:-}" ] || [ -x "$tidegate" ] || tidegate=$root/target/debug/tidegate
[ -x "$tidegate" ] || fail "no program at $tidegate; run cargo build, or set TIDEGATE_BIN"
tidegate=$(realpath "$tidegate")
client_dir=$(realpath -m "${TIDEGATE_CLIENTS_DIR:-$root/.work/clients}/$(basename "$0" .sh)")
unset "${!TIDEGATE_@}" # the gateway would read them as configuration
mkdir -p "$client_dir"
work=$(mktemp -d)
cd "$work"

# Stops the script's background jobs. After a failure, prints the end of every $work/*.log.
clean_up() {
  local status=$? job
  for job in $(jobs -p); do kill "$job" 2>/dev/null || true; done
  wait
  [ "$status" = 0 ] || tail -v -n 15 "$work"/*.log >&2 || true
  rm -rf "$work"
}
trap clean_up EXIT

# pip_install NAME==VERSION...: installs into a virtual environment with the Python of .python-version, and sets $python.
pip_install() {
  python=$client_dir/venv/bin/python
  printf '%s\n' "$@" >"$work/requirements.txt"
  (cd "$root" && need_venv "$client_dir/venv" "$work/requirements.txt")
}

# npm_install NAME@VERSION...: installs into $client_dir/node_modules.
npm_install() {
  need_node
  [ "$(cat "$client_dir/npm-installed" 2>/dev/null)" != "$*" ] || return 0
  npm install --prefix "$client_dir" --loglevel=error --no-audit --no-fund "$@" >/dev/null
  echo "$*" >"$client_dir/npm-installed"
}

# compile_java CLASS: compiles CLASS.java of this directory with the Pulsar client of pom.xml, and sets $class_path.
compile_java() {
  need_java
  need javac=openjdk-25-jdk-headless mvn=maven
  class_path="$work:$work/jars/*"
  mvn -q -B -f "$here/pom.xml" dependency:copy-dependencies -DoutputDirectory="$work/jars" >maven.log 2>&1
  javac -proc:none -cp "$class_path" -d "$work" "$here/$1.java"
}

# install_telegraf PLUGINS: builds $client_dir/telegraf with only these plugins, in a few minutes. Debian has no package.
install_telegraf() {
  local version=1.41.0
  ! go version -m "$client_dir/telegraf" 2>/dev/null | grep "telegraf.v$version" >/dev/null || return 0
  command -v go >/dev/null || fail "go is not installed; install Go 1.27 or later"
  GOBIN=$client_dir CGO_ENABLED=0 go install -ldflags='-s -w' -tags "custom,$1" \
    "github.com/influxdata/telegraf/cmd/telegraf@v$version" >go.log 2>&1
}

# free_ports COUNT: prints that many different unused TCP ports on one line.
free_ports() {
  python3 -c 'import socket, sys
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(int(sys.argv[1]))]
print(*(s.getsockname()[1] for s in sockets))' "$1"
}
read -r http_port mqtt_port mqtts_port < <(free_ports 3)

# wait_for SECONDS COMMAND...: repeats the command until it succeeds.
wait_for() {
  local deadline=$((SECONDS + $1))
  until "${@:2}" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "still failing after $1 s: ${*:2}"
    sleep 0.2
  done
}

# start_gateway <CONFIGURATION: starts a gateway without Pulsar and with an empty outbox, on $http_port and $mqtt_port.
# For TLS, the configuration sets mqtt.tls_listen to "127.0.0.1:$mqtts_port".
start_gateway() {
  { echo "# written by $0" && cat; } >"$work/edge.toml"
  rm -rf "$work/tidegate-data"
  TIDEGATE_HTTP_LISTEN=127.0.0.1:$http_port TIDEGATE_MQTT_LISTEN=127.0.0.1:$mqtt_port TIDEGATE_GATEWAY_DATA_DIR=$work/tidegate-data \
    "$tidegate" edge --config "$work/edge.toml" >"$work/gateway.log" 2>&1 &
  gateway=$!
  wait_for 60 is_ready_or_gone
  kill -0 "$gateway" 2>/dev/null || fail "the gateway did not start"
}

is_ready_or_gone() {
  ! kill -0 "$gateway" || curl -fsS --noproxy '*' "http://127.0.0.1:$http_port/readyz"
}

# stop_gateway: stops the gateway, and writes the events of all lanes to $work/events.json, one CloudEvent per line.
stop_gateway() {
  kill "$gateway"
  wait "$gateway" || fail "the gateway exited with status $?"
  "$tidegate" outbox peek --config "$work/edge.toml" --data-dir "$work/tidegate-data" --json --limit 1000000 >"$work/events.json"
}

# expect STATEMENT JQ_FILTER JSON: fails unless the filter turns the array of all events into that JSON value.
expect() {
  local found wanted
  found=$(jq -csS "$2" "$work/events.json")
  wanted=$(jq -cS . <<<"$3")
  [ "$found" = "$wanted" ] || fail "$1"$'\n'"  expected: $wanted"$'\n'"  found:    $found"
  echo "ok: $1"
}

# wait_for_events COUNT: waits until the gateway has stored that many events, for clients that do not wait for acknowledgments.
wait_for_events() {
  wait_for 90 has_events "$1"
}

has_events() {
  curl -fsS --noproxy '*' "http://127.0.0.1:$http_port/v1/status" | jq -e "[.lanes[].last_seq] | add >= $1"
}
