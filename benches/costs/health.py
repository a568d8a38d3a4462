"""Measures what the proof of health costs, and whether it raises false alerts.

    sudo TIDEGATE=PROGRAM python3 -B health.py idle MINUTES | load MINUTES

`idle` prints the disk writes of a `standalone` and the link bytes of a gateway, while no device sends. To compare two
programs, run it for both at once. `load` sends RATE events a second, and restarts the server or a gateway every four
minutes. It prints each notification, of which there should be none. Keep the processors busy beside it.
"""

import http.server
import itertools
import os
import signal
import sys
import threading
import time

import joined
import rig

RATE = int(os.environ.get("RATE", 1000))
GATEWAYS, DEVICES, RESTART_S, SETTLE_S = 4, 250, 240, 180


def idle(seconds):
    site, shop = rig.Host(new=True), rig.Host(new=True)
    with shop:
        standalone = rig.start("standalone", rig.TIDEGATE, "standalone")
    rig.run("ip", "link", "add", "center", "type", "veth", "peer", "site", "netns", f"/proc/{os.getpid()}/fd/{site.net}")
    bring_up("center", "10.9.0.1")
    server = joined.Server(name="10.9.0.1")
    with site:
        bring_up("site", "10.9.0.2")
        server.join("gateway")
    time.sleep(SETTLE_S)
    written, carried = joined.written(standalone), link_bytes()
    time.sleep(seconds)
    assert standalone.poll() is None and server.get("/v1/sites")["items"][0]["is_online"]
    per_day = 86400 / seconds / 1e6
    print(f"standalone: {(joined.written(standalone) - written) * per_day:.1f} MB written a day")
    print(f"link: {(link_bytes() - carried) * per_day:.3f} MB a day")


def bring_up(interface, address):
    rig.run("ip", "address", "add", f"{address}/24", "dev", interface)
    rig.run("ip", "link", "set", interface, "up")


def link_bytes():
    counters = rig.read("/proc/net/dev").split("center:")[1].split()
    return int(counters[0]) + int(counters[8])


class Phone(http.server.BaseHTTPRequestHandler):
    messages = []

    def do_POST(self):
        self.messages.append(self.rfile.read(int(self.headers["content-length"])).decode())
        print(time.strftime("%X"), self.messages[-1], flush=True)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


def post(gateway, data):
    """Posts one event for each item of `data`, from the devices in turn."""
    events = []
    for number, text in enumerate(data):
        head = f'"specversion":"1.0","id":"{time.time_ns()}","source":"/plant","type":"reading"'
        events.append(f'{{{head},"subject":"dev-{number % DEVICES}","data":{text}}}')
    rig.request(gateway.http, "/v1/events", f"[{','.join(events)}]")
    return len(events)


def restart_gateway(old, stop_signal):
    env = dict(pair.split("=", 1) for pair in rig.read(f"/proc/{old.pid}/environ").split("\0") if pair)
    old.send_signal(stop_signal)
    old.wait()
    new = rig.start("restarted", rig.TIDEGATE, "edge", env=env)
    new.http = old.http
    rig.wait(new.http, "/v1/status", bool)
    return new


def load(seconds):
    phone = http.server.HTTPServer(("127.0.0.1", 0), Phone)
    threading.Thread(target=phone.serve_forever, daemon=True).start()
    server = joined.Server()
    gateways = [server.join(f"gateway-{number}") for number in range(GATEWAYS)]
    for gateway in gateways:
        rig.wait(gateway.http, "/v1/status", bool)
    server.cli("alerts", "receivers", "set", "phone", "--url", f"http://127.0.0.1:{phone.server_port}", "--format", "text")
    server.cli("alerts", "set", "hot", "--series", "temperature", "--above", 80)
    server.cli("alerts", "set", "mute", "--when", "silent", "--for", "5min")
    begun, events, restarts = time.monotonic(), 0, 0
    stop_signals = itertools.cycle([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM, signal.SIGTERM])
    while (now := time.monotonic()) < begun + seconds:
        for gateway in gateways:
            events += post(gateway, [rig.reading(number).decode() for number in range(RATE // GATEWAYS)])
        if now > begun + (restarts + 0.5) * RESTART_S:
            restarts += 1
            if restarts % 2:
                server.process.send_signal(next(stop_signals))
                server.process.wait()
                server.start()
            else:
                gateways.append(restart_gateway(gateways.pop(0), next(stop_signals)))
        time.sleep(max(0, now + 1 - time.monotonic()))
    joined.until(lambda: server.stored() >= events)
    print(f"{events} events, {restarts} restarts, {len(Phone.messages)} false notifications")
    # The silence means something only if a true alert arrives.
    post(gateways[0], ['{"temperature":99}'])
    joined.until(lambda: any("hot" in message for message in Phone.messages))


with rig.sandbox(in_memory=False):
    {"idle": idle, "load": load}[sys.argv[1]](float(sys.argv[2]) * 60)
