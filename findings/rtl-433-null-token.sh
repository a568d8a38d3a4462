#!/usr/bin/env bash
# rtl_433 sends the header "Authorization: Token (null)" to InfluxDB 1.
#
# Software: rtl_433 22.11 from Debian 12, which decodes the radio messages of weather stations and meters.
#
# Behavior: With the InfluxDB 1 URL from its own help, which has a user and a password but no token, each write has an
# Authorization header with the word "(null)" as its token.
#
# Expected: No such header. InfluxDB 1 looks at the parameters u and p first, so nobody notices it there.
#
# For gateways: A server or proxy that prefers the header denies every write, although the password is right. Tidegate
# lets the parameters replace the header.
#
# Output on 2026-12-29:
# > POST /write?db=rtl&p=secret&u=radio HTTP/1.1
# > Authorization: Token (null)
#
# usage: findings/rtl-433-null-token.sh    (needs Debian 12 on x86-64 and python3; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq rtl-433=22.11-1 librtlsdr0 libsoapysdr0.8 libusb-1.0-0 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" .; done

seen=$(LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu timeout 60 python3 - <<'PY'
import socket, subprocess, threading

radio, database = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))

def samples(level, microseconds):
    return bytes([level, 128]) * (microseconds // 4)

def broadcast():
    """Serves a thermometer's message with the protocol of rtl_tcp."""
    bits = f"{0xA7:08b}1000{217:012b}1111{45:08b}"
    row = b"".join(samples(250, 500) + samples(128, 2000 if bit == "1" else 1000) for bit in bits)
    client = radio.accept()[0]
    client.sendall(b"RTL0" + bytes(8) + samples(128, 600_000) + (row + samples(250, 500) + samples(128, 4000)) * 10)
    while not threading.Event().wait(0.1):
        client.sendall(samples(128, 600_000))

threading.Thread(target=broadcast, daemon=True).start()
url = f"influx://127.0.0.1:{database.getsockname()[1]}/write?db=rtl&p=secret&u=radio"
command = ["usr/bin/rtl_433", "-R", "19", "-d", f"rtl_tcp:127.0.0.1:{radio.getsockname()[1]}", "-F", url]
receiver = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
request = database.accept()[0].recv(4096).decode()
print(*(line for line in request.splitlines() if line.startswith(("POST", "Authorization"))), sep="\n")
receiver.kill()
PY
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo 'the behavior has changed' >&2; exit 1; }
