"""Measures an outage in which events arrive one at a time: how many fit, what they write, and how fast they drain.

    sudo TIDEGATE=PROGRAM BEFORE=EARLIER_PROGRAM DATA=FOLDER python3 -B outage.py PART

    capacity [MEBIBYTES]      events until an outbox of 64 MiB is full, beside the estimate of `tidegate config check`
    flash [EVENTS]            bytes that reach a loop device with ext4, for 100,000 events
    drain [EVENTS [ROUNDS]]   events per second until the broker has a backlog of 200,000, in 9 rounds

See sensors.py for DATA, and rig.py for SERVER. Each event is sent as soon as the previous one is acknowledged, so
each has its own commit.
"""

import asyncio
import concurrent.futures
import itertools
import json
import os
import re
import socket
import sys
import time

import rig
from flash import Card
from joined import cpu
from sensors import Device

PROGRAMS = {"before": os.path.abspath(os.environ["BEFORE"]), "now": rig.TIDEGATE}
CLOSED_URL = "pulsar://127.0.0.1:9"
# Packing counts as finished when the size of the outbox has not changed for this long.
SETTLE_SECONDS = 8


class Outage:
    """A gateway that cannot reach its broker, and its devices."""

    def __init__(self, name, program, cloud, **sections):
        self.program, self.events, self.data_bytes = program, 0, 0
        uplink = {"pulsar": [CLOSED_URL]}
        self.gateway = rig.Gateway(name, rig.Host(), f"{name}/data", cloud, program=program, uplink=uplink, **sections)
        self.config = f"{name}.toml"
        self.devices = [Device(n) for n in range(rig.DEVICES)]
        rig.wait(self.gateway.http, "/v1/status", lambda status: status["lanes"])

    def lane(self):
        return json.loads(rig.request(self.gateway.http, "/v1/status"))["lanes"][0]

    def send(self, events=None):
        """Sends that many events, or fewer if the outbox is full. Returns the number of accepted ones."""
        # Each device has its own address, because one sender may not fill the outbox.
        address = ("127.0.0.1", self.gateway.http)
        links = [socket.create_connection(address, 60, (f"127.0.1.{n + 1}", 0)) for n in range(rig.DEVICES)]
        earlier = self.events
        for device, link in itertools.islice(itertools.cycle(zip(self.devices, links)), events):
            data = device.next()
            link.sendall(rig.http_post(device.name, data))
            response = rig.http_response(link)
            if b"outbox-full" in response:
                break
            assert response.startswith(b"HTTP/1.1 202"), response
            self.events += 1
            self.data_bytes += len(data)
        return self.events - earlier

    def settle(self):
        """Waits for packing, and returns the size of the outbox."""
        earlier = None
        while (size := self.lane()["disk_bytes"]) != earlier:
            earlier = size
            time.sleep(SETTLE_SECONDS)
        return size

    def stop(self):
        self.gateway.process.terminate()
        self.gateway.process.wait()

    def end(self, cloud):
        """Starts the stopped gateway with a link. Returns events per second, and its and the broker's µs per event."""
        rig.write(self.config, rig.read(self.config).replace(CLOSED_URL, cloud.url))
        broker_used = cpu(cloud.broker)
        begin = time.monotonic()
        self.gateway.process = rig.start(self.gateway.name, self.program, "edge", "--config", self.config)
        is_drained = lambda status: status["lanes"][0]["confirmed_seq"] >= self.events
        seconds = rig.wait(self.gateway.http, "/v1/status", is_drained, pause=0.01) - begin
        processor_seconds = cpu(self.gateway.process)
        broker_seconds = cpu(cloud.broker) - broker_used
        assert not any(self.lane()["lost"].values())
        self.stop()
        return self.events / seconds, 1e6 * processor_seconds / self.events, 1e6 * broker_seconds / self.events


def capacity(cloud, mebibytes=64):
    rows, events = [], {}
    limit = {"max_bytes": f"{mebibytes}MiB"}
    # Only a lane's limit can be less than 16 MiB.
    sections = {"outbox": limit} if mebibytes >= 16 else {"outbox": {"max_bytes": "16MiB"}, "lane": [{"name": "telemetry", **limit}]}
    for name, program in PROGRAMS.items():
        outage = Outage(name, program, cloud, **sections)
        until_refusal = outage.send()
        # These devices are far faster than real ones, so packing may have to catch up.
        size = outage.settle()
        while outage.send() > rig.DEVICES:
            size = outage.settle()
        outage.stop()
        events[name] = outage.events
        rows.append([name, outage.events, until_refusal, round(outage.data_bytes / outage.events), round(size / outage.events, 1)])
    rig.table(["Program", f"Events in {mebibytes} MiB", "Until the first refusal", "Data bytes each", "Disk bytes each"], rows)
    print(f"events: {events['now'] / events['before']:.2f} times, target at least 4")
    estimate = int(re.search(r"room for about (\d+)", rig.run(rig.TIDEGATE, "config", "check", "--config", "now.toml"))[1])
    print(f"estimate of doctor: {estimate}, or {estimate / events['now']:.2f} times the measurement, target 0.8 to 1.2")


def flash(cloud, events=100_000):
    rows = []
    for name, program in PROGRAMS.items():
        card = Card()
        outage = Outage(card.name, program, cloud)
        outage.settle()
        first = asyncio.run(card.counters())
        assert outage.send(events) == events
        size = outage.settle()
        last = asyncio.run(card.counters())
        outage.stop()
        rows.append([name, round((last[0] - first[0]) / events), round((last[1] - first[1]) / events, 3), round(size / events)])
    rig.table(["Program", "Written bytes per event", "Flushes per event", "Disk bytes per event"], rows)
    print(f"written bytes: {rows[1][1] / rows[0][1]:.3f} times, target at most 1.05")


def drain(cloud, events=200_000, rounds=9):
    def fill(outage):
        assert outage.send(events) == events
        outage.settle()
        outage.stop()

    def stop_broker():
        cloud.broker.terminate()
        cloud.broker.wait()

    # These gateways do not join. Otherwise, each start would wait for the time of the stopped server.
    # Without a synchronized clock, a backlog that is older than five minutes still waits for the true time.
    cloud.ungranted.update(PROGRAMS)
    outages = {name: Outage(name, program, cloud) for name, program in PROGRAMS.items()}
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(fill, outages.values()))
    # The sinks would compete for the processor.
    cloud.leave_only_broker()
    stop_broker()
    # Each turn starts from the same backlog, and from a broker that has not seen it.
    folders = [name for name in os.listdir() if os.path.isdir(name)]
    os.mkdir("saved")
    rig.run("cp", "-a", *folders, "saved")
    results = {name: [] for name in outages}
    for _, name in rig.turns(outages, rounds):
        rig.run("rm", "-r", *folders)
        rig.run("cp", "-a", "saved/.", ".")
        cloud.start_broker()
        results[name].append(outages[name].end(cloud))
        stop_broker()
    figures = [("Events per second", "at least 0.9"), ("Processor µs per event", ""), ("The broker's µs per event", "")]
    rig.compare(figures, **results)


if __name__ == "__main__":
    parts = {"capacity": capacity, "flash": flash, "drain": drain}
    if len(sys.argv) < 2 or sys.argv[1] not in parts:
        sys.exit(__doc__)
    with rig.sandbox():
        parts[sys.argv[1]](rig.Cloud(), *map(int, sys.argv[2:]))
