#!/usr/bin/env bash
# Eclipse Tahu's client for JavaScript and pysparkplug act as Sparkplug B edge nodes.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
npm_install sparkplug-client@3.2.4 sparkplug-payload@1.0.3
pip_install pysparkplug==0.6.1

cat >node.js <<'JS'
const client = require("sparkplug-client").newClient({
  serverUrl: process.argv[2], username: "", password: "", groupId: "plant", edgeNode: "line-1", clientId: "line-1",
});
const timestamp = 1767268800000;
const values = [
  ["Int8", -23], ["Int16", -300], ["Int32", -70000], ["Int64", -5000000000], ["UInt32", 4000000000], ["Float", 21.3],
  ["Double", 0.1], ["Boolean", true], ["String", "007"], ["DateTime", timestamp], ["Bytes", Buffer.from([0, 255])],
  ["DataSet", { numOfColumns: 2, columns: ["n", "s"], types: ["Int32", "String"], rows: [[-1, "a"]] }],
  ["Template", { templateRef: "Motor", isDefinition: false, metrics: [{ name: "Speed", type: "Int16", value: -7 }] }],
];
const byAlias = () => values.map(([type, value], alias) => ({ alias, type, value }));
const properties = { engUnit: { type: "String", value: "°C" }, engLow: { type: "Int32", value: -40 } };

// The node starts without its births, as if the gateway had missed them.
client.on("connect", () => setImmediate(() => client.publishDeviceData("oven", { timestamp, metrics: byAlias().slice(0, 1) })));
client.on("ncmd", ({ metrics: [command] }) => {
  if (command.name !== "Node Control/Rebirth" || command.value !== true) throw new Error(JSON.stringify(command));
  client.publishNodeBirth({ timestamp, metrics: [{ name: "Heat", type: "Float", value: null, properties }] });
  const metrics = byAlias().map((metric) => ({ ...metric, name: `My ${metric.type}` }));
  client.publishDeviceBirth("oven", { timestamp, metrics }, { compress: true, algorithm: "GZIP" });
  client.publishDeviceData("oven", { timestamp: timestamp + 1000, metrics: byAlias() });
  client.publishDeviceData("oven", { timestamp: timestamp + 1000, metrics: byAlias() }, { compress: true });
});
JS

start_gateway <<<$'[[mapping]]\npreset = "sparkplug-b"'
NODE_PATH=$client_dir/node_modules node node.js "tcp://127.0.0.1:$mqtt_port" >node.log 2>&1 &
wait_for_events 5
kill $!
wait_for_events 6
stop_gateway

expect "a node has one subject, and repeats its births when the gateway asks" '[(map(.subject) | unique), map(.data.message)]' \
  '[["plant/line-1"], ["DDATA", "NBIRTH", "DBIRTH", "DDATA", "DDATA", "NDEATH"]]'
expect "only data without a birth is marked, and it keeps its alias" 'map(select(.decodeerror) | .data.metrics)' \
  '[[{"alias": 0, "type": "Int8", "value": -23}]]'
expect "properties and null arrive" '.[1].data.metrics[0]' \
  '{"name": "Heat", "type": "Float", "value": null, "properties": {"engUnit": "°C", "engLow": -40}}'
expect "aliases have their names and values, also in compressed payloads" '.[3:5] | map(.data.metrics | from_entries) | unique' \
  '[{"My Int8": -23, "My Int16": -300, "My Int32": -70000, "My Int64": -5000000000, "My UInt32": 4000000000, "My Float": 21.3,
     "My Double": 0.1, "My Boolean": true, "My String": "007", "My DateTime": 1767268800000, "My Bytes": "AP8=",
     "My DataSet": {"columns": ["n", "s"], "types": ["Int32", "String"], "rows": [[-1, "a"]]},
     "My Template": {"template_ref": "Motor", "is_definition": false, "parameters": [],
                     "metrics": [{"name": "Speed", "type": "Int16", "value": -7}]}}]'
expect "an event has the time of its payload" '.[3].time' '"2026-01-01T12:00:01Z"'

cat >node.py <<'PY'
import signal, sys
import pysparkplug as psp

values = {"INT8": -23, "INT64": -2, "INT8_ARRAY": (-23, 123), "INT32_ARRAY": (-1, 315338746), "UINT16_ARRAY": (30, 52360),
          "FLOAT_ARRAY": (1.23, 89.341), "DOUBLE_ARRAY": (0.1,), "STRING_ARRAY": ("ABC", "hello"),
          "BOOLEAN_ARRAY": (False, False, True, True, False, True, False, False, True)}
metrics = [psp.Metric(timestamp=1767268800000, name=name, datatype=psp.DataType[name], value=value) for name, value in values.items()]
node = psp.EdgeNode("plant", "line-2", metrics)
node.connect("127.0.0.1", port=int(sys.argv[1]))
signal.pause()
PY

start_gateway <<<$'[[mapping]]\npreset = "sparkplug-b"'
"$python" node.py "$mqtt_port" >python.log 2>&1 &
wait_for_events 1
stop_gateway

expect "arrays and negative numbers of pysparkplug keep their values" '.[0].data.metrics | from_entries | del(.bdSeq, ."Node Control/Rebirth")' \
  '{"INT8": -23, "INT64": -2, "INT8_ARRAY": [-23, 123], "INT32_ARRAY": [-1, 315338746], "UINT16_ARRAY": [30, 52360],
    "FLOAT_ARRAY": [1.23, 89.341], "DOUBLE_ARRAY": [0.1], "STRING_ARRAY": ["ABC", "hello"],
    "BOOLEAN_ARRAY": [false, false, true, true, false, true, false, false, true]}'
