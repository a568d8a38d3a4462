"""Measures the seconds from a reading's acknowledgment to its notification at a receiver.

  sudo TIDEGATE=PROGRAM [BEFORE=EARLIER_PROGRAM] python3 -B alerts.py metered | flood

`metered` uses that profile. BEFORE is a program whose cloud judges the readings, with rules in cloud.toml.
`flood` measures a quiet gateway, while another one sends episodes and readings as fast as it can.
"""

import glob
import http.server
import itertools
import json
import os
import queue
import statistics
import sys
import threading
import time
from urllib.request import Request, urlopen

import rig
from rig import Cloud, Gateway, Host, ports, read, request, sandbox, start, table, toml, wait, write

WARM = {"name": "warm", "series": "temp", "above": -15}
ANY = [{"name": f"any-{n}", "series": "s*", "above": 1} for n in range(10)]
ROUNDS = int(os.environ.get("ROUNDS", 10))
arrivals = queue.Queue()


class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        arrivals.put((time.monotonic(), self.rfile.read(int(self.headers["content-length"])).decode()))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


def post(gateway, readings):
    head = {"specversion": "1.0", "source": "/a", "type": "reading"}
    events = [{**head, "id": os.urandom(8).hex(), "subject": device, "data": data} for device, data in readings]
    request(gateway.http, "/v1/events", json.dumps(events))


def start_site(is_before, names, **sections):
    """Returns a cloud that notifies the hook, and its gateways."""
    hook = http.server.HTTPServer(("127.0.0.1", next(ports)), Hook)
    threading.Thread(target=hook.serve_forever, daemon=True).start()
    receiver = {"name": "phone", "url": f"http://127.0.0.1:{hook.server_port}/", "format": "text"}
    cloud = Cloud()
    wait(cloud.http, "/v1/status", lambda status: not status["control"]["reading"])
    if is_before:
        cloud.process.terminate()
        cloud.process.wait()
        write("cloud.toml", read("cloud.toml") + toml({"alert": [WARM], "notify": [receiver]}))
        start("cloud", rig.TIDEGATE, "cloud", "--config", "cloud.toml")
    else:
        token = read(glob.glob("**/local.token", recursive=True)[0]).strip()
        change = json.dumps({"version": 0, "receivers": [receiver]}).encode()
        headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
        urlopen(Request(f"http://127.0.0.1:{cloud.http}/v1/descriptions", change, headers))
        sections["alert"] = [WARM, *ANY]
    gateways = [Gateway(name, Host(), name, cloud, program=rig.TIDEGATE, **sections) for name in names]
    for gateway in gateways:
        wait(cloud.http, f"/v1/gateways/{gateway.name}", lambda view: view["present"])
    return cloud, gateways


def measure(gateway):
    """Returns the median and the maximum."""
    seconds = []
    for n in range(ROUNDS):
        post(gateway, [(f"freezer-{n}", {"temp": -5})])
        begun = time.monotonic()
        while f"freezer-{n} on" not in (arrival := arrivals.get(timeout=300))[1]:
            pass
        seconds.append(arrival[0] - begun)
        time.sleep(1.3)
    return [f"{statistics.median(seconds):.2f}", f"{max(seconds):.2f}"]


def metered():
    rows = []
    for name, program in {"tidegate": rig.TIDEGATE, "before": os.environ.get("BEFORE")}.items():
        if program:
            rig.TIDEGATE = program
            os.mkdir(name)
            os.chdir(name)
            _, [gateway] = start_site(name == "before", ["cold"], uplink={"profile": "metered"})
            # The first event after a start does not linger.
            post(gateway, [("freezer", {"temp": -20})])
            time.sleep(5)
            rows.append([name, *measure(gateway)])
    table(["Program", "Median", "Maximum"], rows)


def flood():
    cloud, [quiet, noisy] = start_site(False, ["quiet", "noisy"])

    def send():
        for n in itertools.takewhile(lambda _: not is_done.is_set(), itertools.count()):
            # Each new device starts and ends 200 episodes.
            readings = [(f"noisy-{n}", {f"s{s}": value for s in range(20)}) for value in (2, 0)]
            post(noisy, readings + [("meter", {"power": n})] * 200)

    def stored(lane):
        return json.loads(request(cloud.http, f"/v1/audit?lane={lane}"))["totals"]["delivered"]

    begun = time.monotonic()
    is_done = threading.Event()
    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    time.sleep(5)
    seconds = measure(quiet)
    rates = [round(stored(lane) / (time.monotonic() - begun)) for lane in ("episodes", "telemetry")]
    is_done.set()
    sender.join()
    table(["Median", "Maximum", "Transitions/s", "Readings/s"], [seconds + rates])


if __name__ == "__main__":
    with sandbox():
        {"metered": metered, "flood": flood}[sys.argv[1]]()
