#!/usr/bin/env bash
# Builds a static program and runs it, emulated if necessary. The gateway joins a server, delivers events from HTTP and MQTT, is
# killed with a backlog, and upgrades to a signed release. The official Pulsar client counts the events. The size is checked last.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh

usage() {
  cat <<'HELP'
usage: scripts/checks/static.sh [aarch64|armv7|x86_64] [--full|--inference] [--binary FILE] [--server FILE]

The default is the gateways' program for aarch64.

  --full          the program with the cloud and inference, which is also the server in this check
  --inference     the gateways' program with inference; like the full one, it must pass the models' self-tests
  --binary FILE   do not build; check this program of scripts/build.sh
  --server FILE   a full program for this machine, as the server of the gateways' programs (default: a debug build)

Emulation needs Linux 6.7 and user namespaces, unless qemu is registered in this machine's binfmt_misc.
HELP
}

# Limits for ARM.
readonly EDGE_BYTES_MAX=24000000 FULL_BYTES_MAX=71500000 INFERENCE_BYTES_MAX=40600000
readonly X86_64_PERCENT=125 # its programs were 20% to 25% larger than those for aarch64
readonly EVENTS=150 # per protocol and step
readonly WAIT_SECONDS_MAX=120 ROLLOUT_SECONDS_MAX=600
target=aarch64 binary='' server='' name=tidegate-edge build=(--edge) bytes_max=$EDGE_BYTES_MAX
while [ $# -gt 0 ]; do
  case $1 in
    -h|--help) usage; exit 0 ;;
    --full) name=tidegate build=() bytes_max=$FULL_BYTES_MAX ;;
    --inference) name=tidegate-edge-inference build=(--edge --inference) bytes_max=$INFERENCE_BYTES_MAX ;;
    --binary) binary=${2:?--binary needs a file}; shift ;;
    --server) server=${2:?--server needs a file}; shift ;;
    aarch64|x86_64|armv7) target=$1 ;;
    *) usage >&2; exit 64 ;;
  esac
  shift
done
[ "$target" != x86_64 ] || bytes_max=$((bytes_max * X86_64_PERCENT / 100))
need curl=curl jq=jq python3=python3 mosquitto_pub=mosquitto-clients
. scripts/lib/python.sh
work=$(mktemp -d)
gateway_pid='' server_pid=''
kill_now() { # PID
  kill -9 "$1" 2>/dev/null || true
  wait "$1" 2>/dev/null || true
}
cleanup() {
  [ -z "$gateway_pid" ] || kill_now "$gateway_pid"
  [ -z "$server_pid" ] || kill_now "$server_pid"
  rm -rf "$work"
}
trap cleanup EXIT
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }
no() {
  find "$work" -maxdepth 1 -name '*.log' -exec tail -v -n 20 {} + >&2
  echo "FAILED: $*" >&2
  exit 1
}
# quietly COMMAND…: shows the command's output only if it fails.
quietly() { "$@" >"$work/command.log" 2>&1 || no "$*"; }
# wait_until WHAT COMMAND…
wait_until() {
  local deadline=$((SECONDS + WAIT_SECONDS_MAX))
  until "${@:2}" >"$work/command.log" 2>&1; do
    [ $SECONDS -lt $deadline ] || no "waited $WAIT_SECONDS_MAX s until $1"
    sleep 0.5
  done
}

if [ -z "$binary" ]; then
  scripts/build.sh "$target" "${build[@]}" --dir "$work"
  binary=$work/$name-$target
fi
binary=$(realpath "$binary")

# An upgrade executes other ARM programs, so the kernel itself must hand them to qemu. Since Linux 6.7, a user namespace can have a
# binfmt_misc of its own, which leaves the machine unchanged.
emulate=()
if [ "$target" != "$(uname -m)" ] && ! "$binary" --version >/dev/null 2>&1; then
  emulator=qemu-${target/armv7/arm}
  need "$emulator-static=qemu-user-static"
  # shellcheck disable=SC2016 # the inner shell expands these
  emulate=(unshare --map-root-user --mount sh -ec '
    mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
    cat "$0" >/proc/sys/fs/binfmt_misc/register
    exec "$@"' "/usr/lib/binfmt.d/$emulator.conf")
  "${emulate[@]}" true || no "cannot register $emulator; use Linux 6.7 or later as root, or install the package binfmt-support"
fi
program=("${emulate[@]}" "$binary")

if [ $name = tidegate ]; then
  server_program=("${program[@]}")
elif [ -n "$server" ]; then
  server_program=("$(realpath "$server")")
else
  need_rust
  need protoc=protobuf-compiler cc=build-essential
  cargo build --locked --bin tidegate
  server_program=("${CARGO_TARGET_DIR:-target}/debug/tidegate")
fi

if [ $name != tidegate-edge ]; then
  quietly "${program[@]}" keys signing "$work/author.key"
  for model in tests/data/models/{logistic,regressor,isolation,forest,boosted,mixture,clusters-double}; do
    quietly "${program[@]}" model publish m --out - "$model.onnx" --version 1 --sign "$work/author.key" --self-test "$model.json"
    grep -q 'the self-test passed' "$work/command.log" || no "the program did not run the self-test of $model"
  done
  ok "seven kinds of models pass their self-tests"
fi

read -r http_port mqtt_port api_port tls_port local_port < <(python3 -c '
import socket
listeners = [socket.create_server(("", 0)) for _ in range(5)]
print(*(listener.getsockname()[1] for listener in listeners))')
cat >"$work/edge.toml" <<TOML
[gateway]
data_dir = "$work/data"
[http]
listen = "127.0.0.1:$http_port"
[mqtt]
listen = "127.0.0.1:$mqtt_port"
[downlink]
upgrade_trial = "30s"
TOML
server_config=(--config "$work/server/cloud.toml")
center() { "${server_program[@]}" "$@" "${server_config[@]}"; }
# gateway_status [OPTION OF jq …] FILTER: fails if the gateway does not answer, or the result is false.
gateway_status() { curl -fsS --max-time 30 "http://127.0.0.1:$http_port/v1/status" | jq -e "$@"; }
lane_status() { gateway_status ".lanes[] | select(.name == \"telemetry\") | $1"; }

start_server() {
  "${server_program[@]}" cloud "${server_config[@]}" >>"$work/server.log" 2>&1 &
  server_pid=$!
  wait_until "the server answers" center gateways list
}

start_gateway() {
  "${program[@]}" edge --config "$work/edge.toml" >>"$work/gateway.log" 2>&1 &
  gateway_pid=$!
  wait_until "the gateway is ready" gateway_status .ready
}

# Each payload has the sequence number that its event must get, and count.py compares the two.
last_seq=0
send_events() {
  local n
  for n in $(seq $((last_seq + 1)) $((last_seq + EVENTS))); do
    curl -fsS --max-time 30 -o /dev/null -H 'content-type: application/json' -d "{\"n\":$n}" \
      "http://127.0.0.1:$http_port/v1/devices/press-7/events" || no "event $n by HTTP"
  done
  seq -f '{"n":%.0f}' $((last_seq + EVENTS + 1)) $((last_seq + 2 * EVENTS)) |
    timeout $WAIT_SECONDS_MAX mosquitto_pub -p "$mqtt_port" -i press-7 -q 1 -t devices/press-7/reading -l || no "events by MQTT"
  last_seq=$((last_seq + 2 * EVENTS))
}

wait_delivered() { wait_until "event $last_seq is confirmed" lane_status ".confirmed_seq == $last_seq and .backlog_events == 0"; }

quietly "${server_program[@]}" init --name localhost --dir "$work/server" --port "$tls_port" --api-port "$api_port" --local-port "$local_port"
passphrase=$(grep -om 1 'TIDEGATE_PASSPHRASE=[^ ]*' "$work/command.log") || no "init printed no passphrase"
start_server
join_token=$(center gateways token create 2>"$work/command.log") || no "no join token"
quietly "${program[@]}" join "$join_token" --id gateway --store --config "$work/edge.toml"
start_gateway
send_events
wait_delivered
ok "joined, and delivered $EVENTS events from HTTP and $EVENTS from MQTT"

kill_now "$server_pid"
send_events
quietly lane_status ".backlog_events == $((2 * EVENTS))"
kill_now "$gateway_pid"
start_server
start_gateway
wait_delivered
ok "killed with a backlog of $((2 * EVENTS)) events, and delivered them after the restart"

# The next release is this program with another first digit in its version, which saves a second build.
version=$("${program[@]}" --version | cut -d ' ' -f 2)
next_version=$((${version%%.*} + 1)).${version#*.}
LC_ALL=C sed "s/${version//./\\.}/$next_version/g" "$binary" | install /dev/stdin "$work/next"
[ "$("${emulate[@]}" "$work/next" --version | cut -d ' ' -f 2)" = "$next_version" ] ||
  no "cannot change the version in a copy of $binary"
quietly env "$passphrase" "${server_program[@]}" release publish "$next_version" "$work/next" "${server_config[@]}"
quietly timeout $ROLLOUT_SECONDS_MAX "${server_program[@]}" release rollout "$next_version" --gateway gateway --wait "${server_config[@]}"
# The trial has sent events of its own.
last_seq=$(lane_status ".last_seq | select(. > $last_seq)") || no "the trial sent no event"
quietly gateway_status ".version == \"$next_version\""
send_events
wait_delivered
ok "upgraded from $version to the signed release $next_version, which delivers"

# A release on trial would run as a child. A committed one replaces the installed program in its process.
kill_now "$gateway_pid"
start_gateway
quietly gateway_status ".version == \"$next_version\""
quietly grep -qF "$work/data/programs/" "/proc/$gateway_pid/maps"
send_events
wait_delivered
ok "killed again: the release is committed, starts and delivers"

broker_token=$(center broker access token admin 2>"$work/command.log") || no "no token for the broker"
.work/python/bin/python tests/support/count.py "pulsar://127.0.0.1:$local_port" persistent://tidegate/telemetry/telemetry "$broker_token" \
  >"$work/count.log" || no "count.py"
quietly jq -e "[.messages, .distinct, .highest] == [$last_seq, $last_seq, $last_seq]" "$work/count.log"
quietly jq -e '[.missing, .out_of_order, .altered] == [0, 0, 0]' "$work/count.log"
ok "the official Pulsar client counts $last_seq events, none missing, duplicated, altered or out of order"

bytes=$(stat -c %s "$binary")
if [ "$bytes" -gt $bytes_max ]; then
  echo "FAILED: $binary has $bytes bytes; at most $bytes_max are allowed" >&2
  echo "$checks passed, 1 failed"
  exit 1
fi
ok "$name for $target has $bytes bytes, of at most $bytes_max"
echo "$checks passed, 0 failed"
