#!/usr/bin/env bash
# A Node-RED flow sends objects, text, numbers and buffers with the nodes "mqtt out" and "http request", and reads with "mqtt in".
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
npm_install node-red@5.0.12

start_gateway <<'TOML'
[[mapping]]
topic = "start/#"
upstream = false
TOML

# Each connection's birth message comes back through "mqtt in", and starts its part of the flow.
jq -n --arg mqtt "$mqtt_port" --arg events "http://127.0.0.1:$http_port/v1/devices/{{{topic}}}/events" '
  def broker($id; $version): {$id, type: "mqtt-broker", broker: "127.0.0.1", port: $mqtt, protocolVersion: $version,
    birthTopic: "start/\($id)", birthPayload: "go", birthQos: "1"};
  def node($id; $type; $wires): {$id, $type, z: "flow", x: 0, y: 0, wires: [$wires]};
  def mqtt_in($id; $broker; $topic; $wires): node($id; "mqtt in"; $wires) + {$broker, $topic, qos: "1", datatype: "utf8"};
  def function($id; $func; $wire): node($id; "function"; [$wire]) + {$func, outputs: 1};
  def samples($topic): "return [[{celsius: 21.5}, `ON`, `007`, 21.5, true, Buffer.from([255, 0])]
    .map(payload => ({topic: `\($topic)`, payload, userProperties: {line: `north`},
      headers: payload.celsius ? {} : {\"content-type\": `text/plain`}}))]";
  [ {id: "flow", type: "tab"}, broker("v3"; "4"), broker("v5"; "5"),
    (("v3", "v5") as $v | mqtt_in("start-\($v)"; $v; "start/\($v)"; ["samples-\($v)"]),
      function("samples-\($v)"; samples("plant/\($v)"); "out-\($v)"), node("out-\($v)"; "mqtt out"; []) + {broker: $v, qos: "1"}),
    mqtt_in("start-http"; "v3"; "start/v3"; ["samples-http", "untyped"]),
    function("samples-http"; samples("http"); "post"),
    function("untyped"; "return {topic: `untyped`, payload: `ON`}"; "post"),
    mqtt_in("overlapping"; "v5"; "start/#"; ["report"]),
    function("report"; "return msg.topic == `start/v5` ? {topic: `overlapping`, payload: {}} : null"; "post"),
    node("post"; "http request"; ["response"]) + {method: "POST", url: $events, ret: "txt"},
    function("response"; "return msg.statusCode == 202 ? null : {topic: `rejected`, payload: {[msg.topic]: msg.statusCode}}"; "post") ]' >flows.json
"$client_dir/node_modules/.bin/node-red" --userDir "$work/node-red" -D httpAdminRoot=false -D httpNodeRoot=false --no-telemetry \
  "$work/flows.json" >node-red.log 2>&1 &
wait_for_events 20
stop_gateway

samples='[{"celsius":21.5}, "ON", "007", 21.5, "true", "/wA="]'
for version in v3 v5; do
  expect "mqtt out ($version): values keep their types" "map(select(.subject == \"plant/$version\") | .data // .data_base64)" "$samples"
done
expect "mqtt out (v5): user properties become attributes" 'map(select(.subject == "plant/v5") | .line) | unique' '["north"]'
expect "mqtt in (v5): overlapping filters both get the message" 'map(select(.subject == "overlapping")) | length' 1
expect "http request: values keep their types" 'map(select(.subject == "http") | .data // .data_base64) | sort' "$(jq sort <<<"$samples")"
expect "http request: text without a content type is rejected" 'map(select(.subject == "rejected") | .data)' '[{"untyped":415}]'
