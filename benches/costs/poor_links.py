"""Measures the uplink through a carrier that works on packets, beside a mosquitto bridge without TLS.

    sudo TIDEGATE=PROGRAM [BEFORE=EARLIER_PROGRAM] python3 -B poor_links.py burst | alert | clean

`burst` posts 1,000 readings at once on each link. It measures the seconds until the center has them all, and the IP
bytes in both directions. `alert` measures the delay from a reading to its alert during a long backlog. `clean` measures
bytes per event and a backlog's rate on a link without faults. Figures are medians of ROUNDS (5). LINKS is a regular
expression that chooses among the links, and VERBOSE prints each round and the gateways' warnings.
"""

import collections
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import re
import statistics
import subprocess
import sys
import threading
import time

import rig
from joined import Server, cpu, until

CARRIER = os.path.abspath(os.path.join(os.path.dirname(__file__), "../../tests/support/carrier.py"))
CENTER, CENTER_MQTT = "192.0.2.1", 1884
ROUNDS = int(os.environ.get("ROUNDS", 5))
PROGRAMS = {"tidegate": rig.TIDEGATE}
if "BEFORE" in os.environ:
    PROGRAMS["before"] = os.path.abspath(os.environ["BEFORE"])
BURST_READINGS, CLEAN_BACKLOG_READINGS, LONE_READINGS = 1000, 50_000, 100
ALERTS, ALERT_PAUSE = 6, 6

# The carrier's settings while the connection is made and afterward, and the readings of a backlog that outlasts the alerts.
Link = collections.namedtuple("Link", "first then backlog")
FAST = Link("", "", 0)
POOR_LINKS = {
    "64 kbit/s, 2 s": Link("kbit=64 round_trip_ms=2000", "", 30_000),
    "64 kbit/s, 1 s, 5% loss": Link("kbit=64 round_trip_ms=1000 loss_percent=5", "", 30_000),
    "Turns from fast to 20 kbit/s and 3 s": Link("", "kbit=20 round_trip_ms=3000", 10_000),
}
numbers = itertools.count(1)


def readings(count):
    """Returns readings of 40 bytes, the same at each call."""
    dice = random.Random(1)
    return [f'{{"temperature":{dice.gauss(21, 2):.2f},"humidity":{dice.gauss(45, 5):.3f}}}\n' for _ in range(count)]


class Site:
    """A network namespace behind its own carrier."""

    def __init__(self, settings, seed):
        number = next(numbers)
        self.name, self.host = f"site-{number}", rig.Host()
        command = [sys.executable, "-B", CARRIER, str(number), "ip=4", f"seed={seed}", *settings.split()]
        self.carrier = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        rig.children.append(self.carrier)
        self.carrier.stdout.readline()
        self.host.net = os.open(f"/proc/{self.carrier.pid}/ns/net", os.O_RDONLY)

    def change(self, settings=""):
        """Returns the IP bytes so far."""
        print(settings, file=self.carrier.stdin, flush=True)
        return sum(map(int, self.carrier.stdout.readline().split()))

    def settle(self):
        """Waits until the link has been quiet for longer than a round trip, and returns the IP bytes so far."""
        before = None
        while before != (before := self.change()):
            time.sleep(5)
        return before


class Center:
    """The server and a mosquitto. Counts what has arrived, by site and lane."""

    def __init__(self):
        self.server = Server(name=CENTER)
        self.arrived = collections.Counter()
        rig.mosquitto("center", rig.Host(), f"listener {CENTER_MQTT}", "max_queued_messages 0")
        until(lambda: "running" in rig.read("center.log"))
        command = ["mosquitto_sub", "-p", str(CENTER_MQTT), "-t", "#", "-F", "%t"]
        self.subscriber = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        rig.children.append(self.subscriber)
        for watch in (self.watch_audit, self.watch_mosquitto):
            threading.Thread(target=watch, daemon=True).start()

    def watch_audit(self):
        while True:
            with contextlib.suppress(OSError):
                for stream in self.server.get("/v1/audit?limit=1000")["streams"]:
                    self.arrived[stream["gateway"], stream["lane"]] = stream["delivered"]
            time.sleep(0.2)

    def watch_mosquitto(self):
        for topic in self.subscriber.stdout:
            self.arrived[topic.split("/")[0], "telemetry"] += 1

    def wait(self, site, events, lane="telemetry"):
        end = time.monotonic() + 600
        while self.arrived[site.name, lane] < events:
            assert time.monotonic() < end, rig.read(f"{site.name}.log")
            time.sleep(0.05)


class Gateway:
    def __init__(self, server, site, program):
        self.site = site
        with site.host:
            self.process = server.join(site.name, program)

    def wait_for_link(self):
        until(lambda: "link is up" in rig.read(f"{self.site.name}.log"))

    def request(self, method, path, body=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.process.http)
        with self.site.host:
            connection.connect()
        connection.request(method, path, body, {"content-type": "application/x-ndjson"})
        response = connection.getresponse()
        assert response.status <= 202, response.read()
        return json.loads(response.read())

    def send(self, lines, device="sensor"):
        for first in range(0, len(lines), 1000):
            self.request("POST", f"/v1/devices/{device}/events", "".join(lines[first : first + 1000]))

    def backlog(self):
        return sum(lane["backlog_events"] for lane in self.request("GET", "/v1/status")["lanes"])


class Bridge:
    """A mosquitto that forwards with QoS 1. It is not held back by its default of 20 messages in flight."""

    def __init__(self, site):
        self.site = site
        rig.mosquitto(
            site.name, site.host, "listener 1883 127.0.0.1", "max_inflight_messages 0", "max_queued_messages 0",
            f"connection {site.name}", f"address {CENTER}:{CENTER_MQTT}", "notifications false", "cleansession false",
            f"topic {site.name}/# out 1",
        )  # fmt: skip

    def wait_for_link(self):
        until(lambda: f".{self.site.name} " in rig.read("center.log"))

    def send(self, lines):
        with self.site.host:
            rig.run("mosquitto_pub", "-h", "127.0.0.1", "-q", 1, "-t", f"{self.site.name}/t", "-l", input="".join(lines))


def side_by_side(links, names, rounds, measure):
    """Calls `measure` for all links, programs and rounds at once. Returns its results by link and program."""
    links = {title: link for title, link in links.items() if re.search(os.environ.get("LINKS", ""), title)}
    cases = [(title, name, Site(links[title].first, seed)) for seed, name in rig.turns(names, rounds) for title in links]
    center = Center()
    center.server.cli("alerts", "set", "warm", "--device", "freezer-*", "--series", "core", "--above", "0")
    senders = [Gateway(center.server, site, PROGRAMS[name]) if name in PROGRAMS else Bridge(site) for _, name, site in cases]
    all_ready = threading.Barrier(len(cases), timeout=600)

    def run(number):
        title, _, site = cases[number]
        senders[number].wait_for_link()
        # A new gateway tests the broker's deduplication after its first event.
        senders[number].send(readings(1))
        center.wait(site, 1)
        site.settle()
        all_ready.wait()
        # The sites take turns, so that only the links limit them.
        time.sleep(number)
        site.change(links[title].then)
        return measure(center, senders[number], links[title])

    results = collections.defaultdict(list)
    with concurrent.futures.ThreadPoolExecutor(len(cases)) as pool:
        for (title, name, site), result in zip(cases, pool.map(run, range(len(cases)))):
            results[title, name].append(result)
            if os.environ.get("VERBOSE"):
                print(title, name, result, *re.findall(r".*WARN.*retr.*", rig.read(f"{site.name}.log")), file=sys.stderr)
    return results


def burst():
    def measure(center, sender, _):
        before, begin = sender.site.change(), time.monotonic()
        sender.send(readings(BURST_READINGS))
        center.wait(sender.site, 1 + BURST_READINGS)
        seconds = time.monotonic() - begin
        return seconds, (sender.site.settle() - before) / 1000

    results = side_by_side({"Fast": FAST, **POOR_LINKS}, [*PROGRAMS, "mosquitto"], ROUNDS, measure)
    rows = []
    for (title, name), rounds in results.items():
        times, sizes = zip(*rounds)
        seconds, size = statistics.median(times), statistics.median(sizes)
        peer_seconds, peer_size = map(statistics.median, zip(*results[title, "mosquitto"]))
        ratios = [f"{seconds / peer_seconds:.2f}", f"{size / peer_size:.2f}"]
        rows.append([title, name, f"{seconds:.1f}", f"{min(times):.1f} to {max(times):.1f}", f"{size:.0f}", *ratios])
    rig.table(["Link", "Program", "Seconds", "Range", "KB", "Time ratio (target 1)", "Byte ratio (target 0.6)"], sorted(rows))


def alert():
    def measure(center, gateway, link):
        gateway.send(readings(link.backlog))
        delays, first = [], center.arrived[gateway.site.name, "telemetry"]
        begin = time.monotonic()
        for number in range(ALERTS):
            time.sleep(ALERT_PAUSE)
            episodes = center.arrived[gateway.site.name, "episodes"]
            posted = time.monotonic()
            gateway.send(['{"core":1}\n'], f"freezer-{number}")
            center.wait(gateway.site, episodes + 1, "episodes")
            delays.append(time.monotonic() - posted)
        arrived = center.arrived[gateway.site.name, "telemetry"]
        assert arrived < link.backlog, "the backlog has ended before the alerts"
        return statistics.median(delays), max(delays), (arrived - first) / (time.monotonic() - begin)

    rows = []
    for case, rounds in side_by_side(POOR_LINKS, list(PROGRAMS), ROUNDS, measure).items():
        rows.append([*case, *(f"{statistics.median(values):.1f}" for values in zip(*rounds))])
    rig.table(["Link", "Program", "Median alert, s", "Slowest alert, s", "Backlog, events/s"], sorted(rows))


def clean():
    sites = {name: Site("round_trip_ms=60", 1) for name in PROGRAMS}
    server = Server(name=CENTER)
    gateways = {name: Gateway(server, site, PROGRAMS[name]) for name, site in sites.items()}
    for gateway in gateways.values():
        gateway.wait_for_link()
        gateway.send(readings(1))
        gateway.site.settle()
    results = collections.defaultdict(list)
    for _, name in rig.turns(list(PROGRAMS), ROUNDS):
        gateway, site = gateways[name], sites[name]
        before = site.change()
        for line in readings(LONE_READINGS):
            gateway.send([line])
            time.sleep(0.25)
        lone_bytes = site.change() - before

        site.change("loss_percent=100")
        with site.host:
            rig.run("ss", "--kill", "-tn", "dst", CENTER)
        gateway.send(readings(CLEAN_BACKLOG_READINGS))
        before = site.change("loss_percent=0")
        while gateway.backlog() >= CLEAN_BACKLOG_READINGS:
            time.sleep(0.05)
        begin, used = time.monotonic(), cpu(gateway.process)
        while gateway.backlog():
            time.sleep(0.05)
        seconds, used = time.monotonic() - begin, cpu(gateway.process) - used
        totals = [site.settle() - before, used * 1e6]
        per_event = [total / CLEAN_BACKLOG_READINGS for total in totals]
        results[name].append([lone_bytes / LONE_READINGS, *per_event, CLEAN_BACKLOG_READINGS / seconds])
    figures = [("Bytes per lone event", 1.05), ("Backlog: bytes per event", 1.05), ("Backlog: CPU µs per event", "")]
    rig.compare([*figures, ("Backlog: events/s", 0.9)], results.get("before", results["tidegate"]), results["tidegate"])


# A data directory in memory is a problem, which every heartbeat would repeat.
with rig.sandbox(in_memory=False):
    {"burst": burst, "alert": alert, "clean": clean}[sys.argv[1]]()
