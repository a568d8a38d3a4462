#!/usr/bin/env bash
# Home Assistant and Zigbee2MQTT with 320 devices, and no setting on the gateway but the preset.
# Only the Zigbee radio is a stand-in. Needs micromamba, because both programs need newer runtimes than Debian's.
# shellcheck disable=SC1091,SC2154,SC2016 # lib.sh sets the variables, and jq has its own
. "$(dirname "$0")/lib.sh"

# docs/reference/clients.md states its results for these versions. Change both after a run.
# Home Assistant pins the two libraries, and needs Python 3.14.
packages="homeassistant==2027.1.0 paho-mqtt==2.1.0 aiohasupervisor==0.12.0 zigbee2mqtt@2.14.4"
export PATH=$client_dir/runtime/bin:$PATH
if [ "$(cat "$client_dir/installed" 2>/dev/null)" != "$packages" ]; then
  command -v micromamba >/dev/null || fail "micromamba is not installed; see https://mamba.readthedocs.io"
  micromamba create -q -y -p "$client_dir/runtime" -c conda-forge python=3.14 nodejs=26 uv
  # shellcheck disable=SC2086 # several packages
  uv pip install -q --python "$client_dir/runtime/bin/python" ${packages% *}
  npm install --prefix "$client_dir/z2m" --loglevel=error --no-audit --no-fund --ignore-scripts "${packages##* }" >/dev/null
  echo "$packages" >"$client_dir/installed"
fi

start_home_assistant() {
  rm -f ha/states.json
  python "$here/home-assistant/run.py" "$work/ha" "$mqtt_port" "$(free_ports 1)" >>home-assistant.log 2>&1 &
  home_assistant=$!
  wait_for 300 test -e ha/states.json
}

# has_states COUNT JQ_CONDITION: succeeds if that many entities meet the condition.
has_states() {
  jq -e "[to_entries[] | select($2)] | length == $1" ha/states.json
}
is_reading='(.key | test("^sensor.floor_._(thermometer_[0-9]+_temperature|plug_[0-9]+_power)$"))'

# report ROUND: lets every device report, and waits until Home Assistant shows each device's own new value.
report() {
  kill -USR2 "$zigbee2mqtt"
  wait_for 300 has_states 320 "$is_reading"' and (.key | split("_")) as $name
    | ((.value | tonumber? // 0) * (if $name[2] == "plug" then 1 else 100 end) | round) == '"$1"'00 + ($name[3] | tonumber)'
}

start_gateway <<TOML
[[mapping]]
preset = "zigbee2mqtt"
TOML
mkdir ha z2m
touch ha/configuration.yaml
cat >z2m/configuration.yaml <<YAML
version: 5
homeassistant: {enabled: true}
mqtt: {server: "mqtt://127.0.0.1:$mqtt_port"}
devices: devices.yaml
YAML

start_home_assistant
ZIGBEE2MQTT_DATA=$work/z2m NODE_PATH=$client_dir/z2m/node_modules \
  node --require "$here/home-assistant/radio.cjs" "$client_dir/z2m/node_modules/zigbee2mqtt/index.js" >zigbee2mqtt.log 2>&1 &
zigbee2mqtt=$!
wait_for 300 grep -q 'Zigbee2MQTT started' zigbee2mqtt.log
wait_for 300 has_states 320 "$is_reading"' and .value != "unavailable"'
report 1
echo "ok: all 320 devices update in Home Assistant, which has $(jq length ha/states.json) entities"

kill "$home_assistant"
wait "$home_assistant" || true
start_home_assistant
wait_for 300 has_states 320 "$is_reading"' and .value != "unavailable"'
report 2
echo "ok: all 320 update after Home Assistant has restarted and read the retained discovery messages"

kill -USR1 "$home_assistant"
wait_for 300 has_states 160 '(.key | test("^switch.*_plug_")) and .value == "on"'
[ "$(sort -u z2m/switched-on | wc -l)" = 160 ] || fail "not every plug got its command"
echo "ok: Home Assistant switches all 160 plugs"

kill "$zigbee2mqtt" "$home_assistant"
wait "$zigbee2mqtt" "$home_assistant" || true
stop_gateway
expect "catalogs, discovery, logs and commands stay local" 'map(.type) | unique' '["zigbee2mqtt.bridge.state", "zigbee2mqtt.state"]'
expect "each device is one subject, with its two readings in order" '
  map(select(.type == "zigbee2mqtt.state")) | group_by(.subject) | map(
    (.[0].subject | capture("^floor ./(thermometer|plug) (?<n>[0-9]+)$").n | tonumber) as $n
    | map(.data | .power // (.temperature | values | . * 100 | round) | . - $n)
    | . == sort and unique == [100, 200]
  ) | [length, all]' '[320, true]'
