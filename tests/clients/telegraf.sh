#!/usr/bin/env bash
# Telegraf sends the same metrics through its outputs http, influxdb, influxdb_v2 and mqtt.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"

install_telegraf inputs.file,inputs.mem,parsers.influx,serializers.influx,serializers.json,outputs.http,outputs.mqtt,outputs.influxdb,outputs.influxdb_v2

cat >metrics.txt <<'LINES'
oven,room=hall\ 1,id=12e4 heat=-21.5,count=3i,on=true,note="say \"hi\", 21 °C" 1767268800000000000
oven,room=hall\ 2,id=007 heat=4,count=-3i,on=false,note="" 1767268801000000000
LINES

# send OUTPUT SETTING...: runs Telegraf once, with the file above and the machine's memory as inputs.
send() {
  printf '%s\n' '[agent]' 'hostname = "web-1"' '[[inputs.file]]' 'files = ["metrics.txt"]' 'data_format = "influx"' \
    '[[inputs.mem]]' "[[outputs.$1]]" "${@:2}" >telegraf.conf
  NO_PROXY='*' "$client_dir/telegraf" --config telegraf.conf --once >telegraf.log 2>&1
  ! grep -e ' E! ' -e ' W! .outputs' telegraf.log || fail "Telegraf reported a problem"
  stop_gateway
}

# check NAME SUBJECT: compares the events with the metrics.
check() {
  expect "$1: each metric is an event of its sender" 'map([.subject, .data.measurement, .decodeerror]) | sort' \
    "[[\"$2\", \"mem\", null], [\"$2\", \"oven\", null], [\"$2\", \"oven\", null]]"
  expect "$1: times, tags and fields keep their values" 'map(select(.data.measurement == "oven") | [.time, .data.tags, .data.fields])' \
    '[["2026-01-01T12:00:00Z", {"host": "web-1", "room": "hall 1", "id": "12e4"}, {"heat": -21.5, "count": 3, "on": true, "note": "say \"hi\", 21 °C"}],
      ["2026-01-01T12:00:01Z", {"host": "web-1", "room": "hall 2", "id": "007"}, {"heat": 4, "count": -3, "on": false, "note": ""}]]'
}

url=http://127.0.0.1:$http_port
start_gateway </dev/null
send http "url = \"$url/v1/events\""
check http web-1

start_gateway </dev/null
send http "url = \"$url/v1/events\"" 'data_format = "json"'
expect "http: JSON is one event per batch" 'map(.data.metrics | map(.name) | sort)' '[["mem", "oven", "oven"]]'

start_gateway </dev/null
send influxdb "urls = [\"$url\"]"
check influxdb web-1
expect "influxdb: the database is an attribute" 'map(.influxbucket) | unique' '["telegraf"]'

start_gateway </dev/null
send influxdb_v2 "urls = [\"$url\"]" 'bucket = "plant"'
check influxdb_v2 web-1

token=$("$tidegate" devices add agent-7 --file "$work/devices.toml" 2>devices.log)
start_gateway <<<$'[identity]\nmode = "required"\n'"devices_file = \"$work/devices.toml\""
send influxdb_v2 "urls = [\"$url\"]" 'bucket = "plant"' "token = \"$token\""
check "influxdb_v2 with a token" agent-7

for layout in non-batch batch; do
  start_gateway <<<$'[[mapping]]\npreset = "telegraf"'
  send mqtt "servers = [\"127.0.0.1:$mqtt_port\"]" "topic = 'telegraf/{{ .Tag \"host\" }}/{{ .Name }}'" 'qos = 2' \
    'data_format = "influx"' "layout = \"$layout\""
  check "mqtt, $layout" web-1
done
