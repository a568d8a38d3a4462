#!/usr/bin/env bash
# MicroPython's umqtt.simple logs in with a token, publishes, and leaves a will. It runs on MicroPython's port for Unix.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
micropython=$client_dir/env/bin/micropython
if [ ! -x "$micropython" ]; then
  command -v micromamba >/dev/null || fail "micromamba is not installed; it is needed to install MicroPython from conda-forge"
  micromamba create -q -y -p "$client_dir/env" -c conda-forge micropython=1.29.0
fi
if [ ! -d "$client_dir/umqtt" ]; then
  # The archive has no setup.py, so pip fails after it has unpacked the files.
  pip_install pip==26.3.1
  TMPDIR=$work "$python" -m pip download --no-clean --no-deps micropython-umqtt.simple==1.3.4 >pip.log 2>&1 || true
  cp -r pip-download-*/*/umqtt "$client_dir/"
fi

token=$("$tidegate" devices add esp-1 --file devices.toml 2>devices.log)
start_gateway <<'TOML'
[identity]
mode = "required"
devices_file = "devices.toml"
TOML

cat >main.py <<'PYTHON'
import json, sys
from umqtt.simple import MQTTClient

client = MQTTClient("esp-1", "127.0.0.1", int(sys.argv[1]), user="esp-1", password=sys.argv[2])
client.set_last_will("devices/esp-1/status", "offline")
client.connect()
client.publish("devices/esp-1/reading", json.dumps({"celsius": 21.5}), qos=1)
client.publish("devices/esp-1/reading", str(21.5), qos=1)
client.publish("devices/esp-1/reading", "21 °C".encode(), qos=1)
PYTHON
MICROPYPATH=$client_dir timeout 60 "$micropython" main.py "$mqtt_port" "$token"
wait_for_events 4
stop_gateway

expect "readings and the will keep their types" 'map(.data)' '[{"celsius":21.5}, 21.5, "21 °C", "offline"]'
expect "the device is the subject" 'map(.subject) | unique' '["esp-1"]'
