#!/usr/bin/env bash
# Telegraf reads an OPC UA server, with the configuration in docs/reference/modbus.md, and writes to the gateway.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
install_telegraf inputs.opcua,outputs.influxdb_v2
pip_install asyncua==3.0.1

cat >server.py <<'PY'
import asyncio, sys
from datetime import datetime, timezone
from asyncua import Server, ua

async def main():
    server = Server()
    await server.init()
    server.set_endpoint(f"opc.tcp://127.0.0.1:{sys.argv[1]}")
    space = await server.register_namespace("urn:oven")
    noon = datetime(2026, 1, 1, 12, tzinfo=timezone.utc)
    good, bad = ua.StatusCodes.Good, ua.StatusCodes.BadSensorFailure
    for name, value, status in [("Temperature", 21.7, good), ("Running", True, good), ("Pressure", 1.5, bad)]:
        variant = ua.Variant.from_python(value)
        node = await server.nodes.objects.add_variable_with_id(ua.NodeId(f"Oven.{name}", space), ua.QualifiedName(name, space), variant)
        await server.write_attribute_value(node.nodeid, ua.DataValue(variant, ua.StatusCode(status), noon))
    async with server:
        print("ready", flush=True)
        await asyncio.Future()

asyncio.run(main())
PY
read -r port < <(free_ports 1)
"$python" server.py "$port" >server.log 2>&1 &
wait_for 60 grep ready server.log
sed -n '/^# telegraf.conf/,/^bucket/p' "$root/docs/reference/modbus.md" |
  sed "s/192.168.1.30:4840/127.0.0.1:$port/; s/:8800/:$http_port/" >telegraf.conf
start_gateway </dev/null
NO_PROXY='*' "$client_dir/telegraf" --config telegraf.conf >telegraf.log 2>&1 &
wait_for_events 4
stop_gateway

expect "the events have the machine's name and the server's time" 'map([.subject, .time]) | unique' '[["oven-1", "2026-01-01T12:00:00Z"]]'
expect "each node has its value, and the one with a bad status is left out" 'map(.data.fields | [del(.Quality), (.Quality | test("Good"))]) | unique' \
  '[[{"running": true}, true], [{"temperature": 21.7}, true]]'
