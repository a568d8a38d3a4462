#!/usr/bin/env bash
# rtl_433 decodes 11 radio messages of a thermometer, and sends them with the two InfluxDB URLs from its help.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
need rtl_433=rtl-433

# A radio with the protocol of rtl_tcp. With a file as its input, rtl_433 does not use the network.
cat >radio.py <<'PY'
import socket, sys, time

def samples(level, microseconds):
    return bytes([level, 128]) * (microseconds // 4)

listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
print("ready", flush=True)
client, quiet = listener.accept()[0], samples(128, 600_000)
client.sendall(b"RTL0" + bytes(8))
for tenths in range(210, 221):
    bits = f"{0xA7:08b}1000{tenths:012b}1111{45:08b}"  # Nexus: ID, flags, temperature, constant, humidity
    row = b"".join(samples(250, 500) + samples(128, 2000 if bit == "1" else 1000) for bit in bits)
    for chunk in [quiet + (row + samples(250, 500) + samples(128, 4000)) * 10, quiet, quiet]:
        client.sendall(chunk)
        time.sleep(0.1)
while True:
    client.sendall(quiet)
    time.sleep(0.1)
PY

token=$("$tidegate" devices add radio --file "$work/devices.toml" 2>devices.log)
for path in "api/v2/write?org=home&bucket=rtl,token=$token" "write?db=rtl&p=$token&u=radio"; do
  start_gateway <<<$'[identity]\nmode = "required"\n'"devices_file = \"$work/devices.toml\""
  read -r port < <(free_ports 1)
  python3 radio.py "$port" >"radio-$port.log" 2>&1 &
  wait_for 60 grep ready "radio-$port.log"
  rtl_433 -R 19 -d "rtl_tcp:127.0.0.1:$port" -F "influx://127.0.0.1:$http_port/$path" >rtl.log 2>&1 &
  wait_for_events 11
  kill $!
  stop_gateway
  expect "${path%%\?*}: all readings arrive" 'map(.data.fields.temperature_C * 10 | round)' '[210, 211, 212, 213, 214, 215, 216, 217, 218, 219, 220]'
  expect "${path%%\?*}: they are the radio's" 'map([.subject, .data.measurement, .decodeerror]) | unique' '[["radio", "Nexus-TH", null]]'
done
