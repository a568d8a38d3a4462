"""Measures what the server writes to its disk for events that arrive one at a time, and how long they take.

    sudo TIDEGATE=PROGRAM BEFORE=EARLIER_PROGRAM DATA=FOLDER python3 -B lone_events.py [GATEWAYS [SECONDS]]

The gateways (60) send 300 events per second together, for SECONDS (30). See sensors.py for DATA. The server has its own
ext4 on a loop device, whose counters include the file system's journal. The delay runs from the time that a gateway
gives an event until the event is in the server's live stream. The gateways are BEFORE in both turns.
"""

import collections
import contextlib
import datetime
import glob
import http.client
import json
import os
import random
import re
import socket
import statistics
import sys
import threading
import time

import rig
from joined import API, Server, until
from sensors import Device

GATEWAYS = int(sys.argv[1]) if len(sys.argv) > 1 else 60
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 30
BEFORE = os.path.abspath(os.environ["BEFORE"])
RATE = 300
WARM_UP_SECONDS = 12


def mount(folder):
    """Mounts a new ext4, and returns the name of its device."""
    rig.run("truncate", "-s", "8G", f"{folder}.image")
    rig.run("mkfs.ext4", "-q", "-b", 4096, "-E", "lazy_itable_init=0,lazy_journal_init=0", f"{folder}.image")
    os.mkdir(folder)
    rig.run("mount", "-o", "loop", f"{folder}.image", folder)
    return os.path.basename(rig.run("findmnt", "-n", "-o", "SOURCE", folder).strip())


def connect(port):
    link = socket.create_connection(("127.0.0.1", port))
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.sendall(rig.mqtt_packet(0x10, rig.mqtt_text("MQTT") + bytes([4, 2, 0, 0]) + rig.mqtt_text("devices")))
    assert link.recv(4)[3] == 0
    link.setblocking(False)
    return link


def load(links, seconds):
    """Sends from the gateways in turn, at random moments. Each one has ten devices."""
    dice, devices = random.Random(1), [Device(n) for n in range(10 * len(links))]
    due = time.monotonic()
    for n in range(RATE * seconds):
        due += dice.expovariate(RATE)
        time.sleep(max(0, due - time.monotonic()))
        turn, gateway = divmod(n, len(links))
        device, number = devices[10 * gateway + turn % 10], (turn % 65535 + 1).to_bytes(2, "big")
        with contextlib.suppress(BlockingIOError):
            links[gateway].recv(4096)
        topic = rig.mqtt_text(f"devices/{device.name}/telemetry")
        links[gateway].send(rig.mqtt_packet(0x32, topic + number + device.next().encode()))


def watch(delays):
    """Appends the delay of each event in milliseconds, until the server stops."""
    connection = http.client.HTTPConnection("127.0.0.1", API)
    connection.request("GET", "/v1/stream?lane=telemetry")
    with contextlib.suppress(OSError, http.client.HTTPException):
        for line in connection.getresponse():
            if found := re.search(rb'"time":"([^"]+)Z"', line):
                given = datetime.datetime.fromisoformat(found[1].decode() + "+00:00")
                delays.append((time.time() - given.timestamp()) * 1000)


def counters(server, device):
    """Returns events, bytes and flushes at the device, and the bytes of the pages that each thread has changed."""
    rig.run("sync", "--file-system", server.folder)
    stat = rig.read(f"/sys/block/{device}/stat").split()
    counts = collections.Counter(events=server.stored(), bytes=int(stat[6]) * 512, flushes=int(stat[15]))
    for task in glob.glob(f"/proc/{server.process.pid}/task/*"):
        with contextlib.suppress(OSError):
            name = rig.read(f"{task}/comm").strip()
            counts[f"thread {name}"] += int(rig.read(f"{task}/io").split("\nwrite_bytes:")[1].split()[0])
    return counts


def measure(name, program):
    device = mount(name)
    server = Server(f"{name}/server", program=program)
    gateways = []
    for n in range(GATEWAYS):
        gateways.append(server.join(f"{name}-{n:03}", program=BEFORE))
        until(lambda: n % 10 < 9 or b"link is up" in open(f"{name}-{n:03}.log", "rb").read())
    until(lambda: all(b"link is up" in open(f"{name}-{n:03}.log", "rb").read() for n in range(GATEWAYS)))
    links, delays = [connect(gateway.mqtt) for gateway in gateways], []
    threading.Thread(target=watch, args=[delays], daemon=True).start()
    load(links, WARM_UP_SECONDS)
    first = counters(server, device)
    delays.clear()
    load(links, SECONDS)
    used = counters(server, device) - first
    quantiles = statistics.quantiles(delays, n=100)
    for gateway in gateways:
        gateway.kill()
        gateway.wait()
    server.stop()
    threads = {key[7:]: count // used["events"] for key, count in used.most_common() if key.startswith("thread")}
    print(f"{name}: bytes per event in the pages that each thread changed: {json.dumps(threads)}", flush=True)
    return [used["bytes"] / used["events"], used["flushes"] / SECONDS, quantiles[49], quantiles[98]]


with rig.sandbox():
    before, now = measure("before", BEFORE), measure("now", rig.TIDEGATE)
    rig.table(
        ["Program", "Bytes per event", "Flushes per second", "Delay, median, ms", "Delay, p99, ms"],
        [["Before", *map(round, before)], ["Now", *map(round, now)]],
    )
    print(f"bytes: {now[0] / before[0]:.3f} times, target 0.25; median delay: {now[2] - before[2]:+.0f} ms, target 25")
