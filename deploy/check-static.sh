#!/usr/bin/env bash
# Builds the static ARM binary, checks its size and runs it, emulated if necessary. The gateway accepts events over HTTP and MQTT,
# is killed, restarts and drains to a real broker, where the official Pulsar client counts the events.
# usage: deploy/check-static.sh [--full|--inference] [--binary FILE] [aarch64|x86_64|armv7]
#   The default is the gateways' program for aarch64. --full: the program with the cloud.
#   --inference: the gateways' program with inference, which must also pass the models' self-tests. FILE: built by deploy/build.sh.
set -euo pipefail
cd "$(dirname "$0")/.."
. deploy/need.sh
# Limits for ARM. x86-64 code is about a seventh larger.
readonly EDGE_BYTES_MAX=14000000 FULL_BYTES_MAX=19000000 INFERENCE_BYTES_MAX=21000000
readonly EVENTS=300 # per protocol
target=aarch64 binary='' name=tidegate-edge build=(--edge) bytes_max=$EDGE_BYTES_MAX
while [ $# -gt 0 ]; do
  case $1 in
    --full) name=tidegate build=() bytes_max=$FULL_BYTES_MAX ;;
    --inference) name=tidegate-edge-inference build=(--edge --inference) bytes_max=$INFERENCE_BYTES_MAX ;;
    --binary) binary=${2:-}; shift ;;
    aarch64|x86_64|armv7) target=$1 ;;
    *) sed -n 4,6p "$0" >&2; exit 64 ;;
  esac
  shift
done
need curl=curl python3=python3 mosquitto_pub=mosquitto-clients java=openjdk-17-jre-headless mvn=maven
. deploy/python.sh
work=$(mktemp -d)
pid=''
cleanup() {
  [ -z "$pid" ] || kill -9 "$pid" 2>/dev/null || true
  deploy/pulsar/pulsar.sh kill --dir "$work/pulsar" >/dev/null 2>&1 || true
  rm -rf "$work"
}
trap cleanup EXIT
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }
no() { echo "FAILED: $*" >&2; [ ! -e "$work/edge.log" ] || tail -n 20 "$work/edge.log" >&2; exit 1; }

if [ -z "$binary" ]; then
  deploy/build.sh "$target" "${build[@]}" --dir "$work"
  binary=$work/$name-$target
fi
bytes=$(stat -c %s "$binary")
[ "$bytes" -le $bytes_max ] || no "$binary has $bytes bytes; at most $bytes_max are allowed"
ok "$target: $bytes bytes, static"

run=()
if [ "$target" != "$(uname -m)" ]; then
  emulator=qemu-${target/armv7/arm}-static
  need "$emulator=qemu-user-static"
  run=("$emulator")
fi
if [ $name = tidegate-edge-inference ]; then
  "${run[@]}" "$binary" keys signing "$work/author.key" >"$work/edge.log" 2>&1 || no "keys signing"
  for model in tests/data/models/{logistic,regressor,isolation,forest,boosted}; do
    "${run[@]}" "$binary" model manifest m "$model.onnx" --version 1 --sign "$work/author.key" --self-test "$model.json" \
      >"$work/edge.log" 2>&1 || no "the self-test of $model.onnx"
  done
  ok "five kinds of models pass their self-tests"
fi
free_port() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
http=$(free_port) mqtt=$(free_port) port=$(free_port) web=$(free_port) bookie=$(free_port)
cat >"$work/edge.toml" <<TOML
[gateway]
id = "gateway"
data_dir = "$work/data"
[http]
listen = "127.0.0.1:$http"
[mqtt]
listen = "127.0.0.1:$mqtt"
[uplink]
pulsar = ["pulsar://127.0.0.1:$port"]
TOML
cat >"$work/cloud.toml" <<TOML
[pulsar]
service = "pulsar://127.0.0.1:$port"
admin = "http://127.0.0.1:$web"
clusters = ["static"]
[[lane]]
name = "telemetry"
TOML
start() {
  "${run[@]}" "$binary" edge --config "$work/edge.toml" >>"$work/edge.log" 2>&1 &
  pid=$!
  disown "$pid" # suppresses the shell's message when it is killed
  for _ in $(seq 300); do
    curl -fsS -o /dev/null "http://127.0.0.1:$http/readyz" 2>/dev/null && return
    kill -0 "$pid" 2>/dev/null || no "the edge exited"
    sleep 0.1
  done
  no "the edge is not ready after 30 s"
}
backlog() { curl -fsS "http://127.0.0.1:$http/v1/status" | python3 -c 'import json, sys; print(sum(lane["backlog_events"] for lane in json.load(sys.stdin)["lanes"]))'; }

start
for n in $(seq $EVENTS); do
  printf 'url = "http://127.0.0.1:%s/v1/devices/press-7/events"\nheader = "content-type: application/json"\ndata = "{\\"n\\":%s}"\noutput = /dev/null\nfail\nnext\n' "$http" "$n"
done | sed '$d' | curl -sS -K - || no "HTTP"
seq -f '{"n":%.0f}' $((EVENTS + 1)) $((2 * EVENTS)) | mosquitto_pub -p "$mqtt" -i press-7 -q 1 -t devices/press-7/reading -l || no "MQTT"
[ "$(backlog)" = $((2 * EVENTS)) ] || no "$(backlog) events are in the backlog, but $((2 * EVENTS)) were acknowledged"
kill -9 "$pid"
while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
ok "$EVENTS events by HTTP and $EVENTS by MQTT acknowledged; killed"

deploy/pulsar/pulsar.sh start --wait 300 --name static --dir "$work/pulsar" --port "$port" --web-port "$web" --bookie-port "$bookie" >/dev/null
"${run[@]}" "$binary" broker provision --config "$work/cloud.toml" >"$work/edge.log" 2>&1 || no "provision"
start
for _ in $(seq 300); do
  [ "$(backlog)" != 0 ] || break
  sleep 0.2
done
[ "$(backlog)" = 0 ] || no "$(backlog) events are still in the backlog after a minute"
"$TIDEGATE_TEST_PYTHON" tests/support/count.py "pulsar://127.0.0.1:$port" persistent://tidegate/telemetry/telemetry >"$work/counted"
python3 - "$work/counted" $((2 * EVENTS)) <<'PYTHON' || no "counted: $(cat "$work/counted")"
import json, sys
counted, events = json.load(open(sys.argv[1])), int(sys.argv[2])
wanted = {"messages": events, "distinct": events, "highest": events, "missing": 0, "out_of_order": 0, "altered": 0}
sys.exit({key: counted[key] for key in wanted} != wanted)
PYTHON
ok "restarted and drained: the official Pulsar client counts $((2 * EVENTS)), none missing, duplicated, altered or out of order"
echo "$checks passed, 0 failed"
