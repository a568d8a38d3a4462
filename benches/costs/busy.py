"""Measures the memory and the processor time of a busy gateway that has joined, and delivers over TLS.

    sudo TIDEGATE=PROGRAM BEFORE=EARLIER_PROGRAM DATA=FOLDER python3 -B busy.py PART

    memory [SECONDS]         peak anonymous memory in 1,200 s at 100 events per second, with rules and summaries
    batches [SECONDS]        the same in the form of soak.py: four events in five come in batches, and have IDs
    http [EVENTS [ROUNDS]]   processor time per delivered event: 9 rounds of 64,000, from 64 connections
    mqtt [EVENTS [ROUNDS]]   the same with QoS 1: 9 rounds of 200,000, from 50 connections with 20 in flight each

See sensors.py for DATA, and rig.py for SERVER. This script can limit the rate; benches/compare
measures the highest one.
"""

import functools
import itertools
import json
import os
import selectors
import socket
import sys
import time

import rig
from joined import Server, cpu, memory
from sensors import Device

PROGRAMS = {"before": os.path.abspath(os.environ["BEFORE"]), "now": rig.TIDEGATE}
RATE = 100
ANALYTICS = {
    "alert": [{"name": "warm", "series": "temperature", "above": 80}, {"name": "stuffy", "series": "co2", "above": 1000}],
    "summary": [{"device": "pump-*", "every": "1min"}],
}


class HttpDevice:
    in_flight = 1

    def __init__(self, gateway, number):
        self.device, self.port = Device(number), gateway.http

    def connect(self):
        self.link = socket.create_connection(("127.0.0.1", self.port))

    def request(self):
        return rig.http_post(self.device.name, self.device.next())

    def wait(self):
        response = rig.http_response(self.link)
        assert response.startswith(b"HTTP/1.1 202"), response


class BatchSender(HttpDevice):
    """Sends one event with an ID for each of its devices."""

    in_flight = 20

    def __init__(self, gateway):
        self.devices = [Device(n) for n in range(self.in_flight)]
        self.port = gateway.http
        self.sent = 0

    def request(self):
        self.sent += 1
        shared = {"specversion": "1.0", "source": "/busy", "type": "reading", "id": str(self.sent)}
        body = json.dumps([shared | {"subject": device.name, "data": json.loads(device.next())} for device in self.devices])
        head = "POST /v1/events HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/cloudevents-batch+json\r\n"
        return f"{head}content-length: {len(body)}\r\n\r\n{body}".encode()


class MqttDevice:
    def __init__(self, gateway, number, in_flight=20):
        self.device, self.port, self.in_flight = Device(number), gateway.mqtt, in_flight

    def connect(self):
        self.link = socket.create_connection(("127.0.0.1", self.port))
        self.link.sendall(rig.mqtt_packet(0x10, rig.mqtt_text("MQTT") + bytes([4, 2, 0, 0]) + rig.mqtt_text(self.device.name)))
        assert self.link.recv(4, socket.MSG_WAITALL)[3] == 0

    def request(self):
        topic = rig.mqtt_text(f"devices/{self.device.name}/telemetry")
        bodies = (topic + bytes([0, n + 1]) + self.device.next().encode() for n in range(self.in_flight))
        return b"".join(rig.mqtt_packet(0x32, body) for body in bodies)

    def wait(self):
        acknowledgments = self.link.recv(4 * self.in_flight, socket.MSG_WAITALL)
        assert acknowledgments[::4] == b"\x40" * self.in_flight, acknowledgments


def join(server, **settings):
    gateways = {name: server.join(name, program, **settings) for name, program in PROGRAMS.items()}
    wait_for_links(gateways)
    server.leave_only_broker()
    wait_for_links(gateways)
    return gateways


def wait_for_links(gateways):
    for gateway in gateways.values():
        rig.wait(gateway.http, "/v1/status", lambda status: status["lanes"][0]["link"]["state"] == "up")


def lone_events(server, seconds=1200):
    peak_memory(server, seconds, lambda gateway, n: HttpDevice(gateway, n) if n % 5 else MqttDevice(gateway, n, 1))


def batches(server, seconds=1200):
    sender = functools.cache(BatchSender)
    peak_memory(server, seconds, lambda gateway, n: sender(gateway) if n % 2 else MqttDevice(gateway, 20 + n // 2, 5))


def peak_memory(server, seconds, sender_of_turn):
    """Both gateways get the same events at the same time. One event in five uses MQTT."""
    gateways = join(server, CONFIG=rig.write("edge.toml", rig.toml(ANALYTICS)))
    pairs = [[sender_of_turn(gateway, n) for gateway in gateways.values()] for n in range(40)]
    for device in set(itertools.chain(*pairs)):
        device.connect()
    turns = itertools.cycle(pairs)
    sent = 0
    samples, begin = {name: [] for name in gateways}, time.monotonic()
    for n in range(RATE * seconds):
        time.sleep(max(0, begin + n / RATE - time.monotonic()))
        if n >= sent:
            pair = next(turns)
            for device in pair:
                device.link.sendall(device.request())
            for device in pair:
                device.wait()
            sent += pair[0].in_flight
        # Linux records no peak of anonymous memory, and packing is brief.
        for name, gateway in gateways.items():
            samples[name].append(memory(gateway)[0])
    print(f"{RATE * seconds / (time.monotonic() - begin):.0f} events per second")
    for name, gateway in gateways.items():
        lanes = json.loads(rig.request(gateway.http, "/v1/status"))["lanes"]
        print(f"{name}, events by lane:", {lane["name"]: lane["last_seq"] for lane in lanes})
    results = {name: [(max(values), sum(values) / len(values))] for name, values in samples.items()}
    rig.compare([("Anonymous MB, peak", "at most 0.6"), ("Anonymous MB, mean", "")], **results)


def saturate(gateway, devices, events):
    """Returns the processor µs per event until all are delivered, and the acknowledged events per second."""
    in_flight = sum(device.in_flight for device in devices)
    turns = max(1, events // in_flight)
    requests = {device: iter([device.request() for _ in range(turns)]) for device in devices}
    selector = selectors.DefaultSelector()
    for device in devices:
        device.connect()
        selector.register(device.link, selectors.EVENT_READ, device)
    used, begin = cpu(gateway), time.monotonic()
    for device in devices:
        device.link.sendall(next(requests[device]))
    while selector.get_map():
        ready = selector.select(60)
        assert ready, "the gateway does not answer"
        for key, _ in ready:
            device = key.data
            device.wait()
            if request := next(requests[device], None):
                device.link.sendall(request)
            else:
                selector.unregister(device.link)
                device.link.close()
    seconds = time.monotonic() - begin
    rig.wait(gateway.http, "/v1/status", lambda status: not any(lane["backlog_events"] for lane in status["lanes"]))
    wait_until_idle(gateway)
    return 1e6 * (cpu(gateway) - used) / (turns * in_flight), turns * in_flight / seconds


def wait_until_idle(process):
    """Waits for work that the process has put off, such as packing, which starts after a quiet second."""
    time.sleep(1)
    for _ in range(300):
        used = cpu(process)
        time.sleep(0.4)
        if cpu(process) - used < 0.005:
            return
    raise TimeoutError("the process stays busy")


def processor_time(server, kind, connections, events, rounds):
    gateways = join(server)
    devices = {name: [kind(gateway, n) for n in range(connections)] for name, gateway in gateways.items()}
    results = {name: [] for name in gateways}
    for number, name in rig.turns(gateways, 1 + rounds):
        used = cpu(server.process)
        result = (*saturate(gateways[name], devices[name], events), 1e6 * (cpu(server.process) - used) / events)
        print(f"round {number}, {name}: {result[0]:.1f} µs, {result[1]:.0f} per second", file=sys.stderr)
        if number > 0:  # the first round is a warm-up
            results[name].append(result)
    figures = [("Processor µs per event", "at most 0.75"), ("Events per second", ""), ("The broker's µs per event", "")]
    rig.compare(figures, **results)


def http(server, events=64_000, rounds=9):
    processor_time(server, HttpDevice, 64, events, rounds)


def mqtt(server, events=200_000, rounds=9):
    processor_time(server, MqttDevice, 50, events, rounds)


if __name__ == "__main__":
    parts = {"memory": lone_events, "batches": batches, "http": http, "mqtt": mqtt}
    if len(sys.argv) < 2 or sys.argv[1] not in parts:
        sys.exit(__doc__)
    # `memory` waits for each acknowledgment, so a busy disk would lower its rate.
    with rig.sandbox(in_memory=sys.argv[1] == "memory"):
        parts[sys.argv[1]](Server(), *map(int, sys.argv[2:]))
