#!/usr/bin/env bash
# Two devices with ThingsBoard's client for Python send their tokens as user names, and publish to the same topics.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
pip_install tb-mqtt-client==1.13.14 tb-paho-mqtt-client==2.1.2 mmh3==5.3.2

tokens=()
for device in boiler-1 boiler-2; do tokens+=("$("$tidegate" devices add "$device" --file devices.toml 2>>devices.log)"); done
cat >devices.py <<'PYTHON'
import sys, time
from tb_device_mqtt import TBDeviceMqttClient

clients = [TBDeviceMqttClient("127.0.0.1", int(sys.argv[1]), token) for token in sys.argv[2:]]
received = []
for client in clients:
    client.subscribe_to_all_attributes(lambda *message: received.append(message))
    client.set_server_side_rpc_request_handler(lambda *request: received.append(request))
    client.connect()
for number, client in enumerate(clients, 1):
    assert client.send_attributes({"firmware": f"1.{number}"}).get() == 0
    client.send_rpc_call("getTime", {}, lambda *_: None)
    assert client.send_telemetry({"temperature": 60 + number}).get() == 0
    assert client.send_telemetry({"ts": 1767225600000, "values": {"temperature": 70 + number}}).get() == 0
for client in clients:
    client.stop()
    client.disconnect()
assert not received, f"a device's message was taken for one from the server: {received}"
PYTHON

# run_devices IDENTITY_KEYS TOKEN...
run_devices() {
  start_gateway <<<"[identity]"$'\n'"$1"$'\n[[mapping]]\npreset = "thingsboard"'
  timeout 60 "$python" devices.py "$mqtt_port" "${@:2}" 2>device.log
  stop_gateway
}

run_devices 'mode = "required"
devices_file = "devices.toml"
publish = ["v1/devices/me/#"]' "${tokens[@]}"
expect "each token's device is the subject" 'map(.subject)' '["boiler-1", "boiler-1", "boiler-1", "boiler-2", "boiler-2", "boiler-2"]'
expect "attributes and telemetry are stored as JSON" '.[:3] | map([.type, .data])' '[
  ["thingsboard.attributes", {"firmware": "1.1"}],
  ["thingsboard.telemetry", {"temperature": 61}],
  ["thingsboard.telemetry", {"ts": 1767225600000, "values": {"temperature": 71}}]]'
expect "a reading has its own time" '.[2].time' '"2026-01-01T00:00:00Z"'

run_devices '' secret-of-1 secret-of-2
expect "devices that are not listed have different subjects" 'group_by(.subject) | map(length)' '[3, 3]'
expect "no event holds a token" 'tostring | contains("secret")' false
