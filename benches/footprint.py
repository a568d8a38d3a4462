"""How much memory an edge takes and how long it needs to start: `scripts/bench.sh footprint -- [options]`.

Idle: the default configuration, MQTT on, nothing on disk yet. With --backlog a real Pulsar broker is started after so many
events of 256 bytes have been taken, and the edge is watched until the last of them is confirmed.
"""

import argparse
import http.client
import json
import os
import pathlib
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

BATCH = 5_000  # events per request; max_batch is 10,000
SENDERS = 4
PULSAR = pathlib.Path(__file__).parent.parent / "deploy/pulsar/pulsar.sh"


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


class Edge:
    """A running edge with its data in `directory`."""

    def __init__(self, binary, directory, **variables):
        self.address = ("127.0.0.1", free_port())
        environment = {
            "TIDEGATE_HTTP_LISTEN": f"127.0.0.1:{self.address[1]}",
            "TIDEGATE_MQTT_LISTEN": f"127.0.0.1:{free_port()}",
            "TIDEGATE_GATEWAY_DATA_DIR": f"{directory}/data",
        }
        self.log = open(f"{directory}/edge.log", "a")
        begun = time.monotonic()
        self.process = subprocess.Popen([binary, "edge"], cwd=directory, env=environment | variables, stderr=self.log)
        while not self.answers("/readyz"):
            if self.process.poll() is not None or time.monotonic() - begun > 60:
                sys.exit(f"the edge did not become ready: {open(self.log.name).read()[-2000:]}")
            time.sleep(0.002)
        self.ready_ms = (time.monotonic() - begun) * 1000

    def answers(self, path):
        try:
            return self.get(path)[0] == 200
        except OSError:
            return False

    def get(self, path):
        connection = http.client.HTTPConnection(*self.address, timeout=10)
        connection.request("GET", path)
        answer = connection.getresponse()
        body = answer.read()
        connection.close()
        return answer.status, body

    def memory(self):
        """Resident, in KiB: total, anonymous, and file-backed (mostly the program, which the kernel can reclaim)."""
        lines = open(f"/proc/{self.process.pid}/status").read().splitlines()
        fields = dict(line.split(":", 1) for line in lines)
        return [int(fields[name].split()[0]) for name in ("VmRSS", "RssAnon", "RssFile")]

    def backlog(self):
        return sum(lane["backlog_events"] for lane in json.loads(self.get("/v1/status")[1])["lanes"])

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(30)
        self.log.close()


def idle(binary, rounds):
    """The medians of a few fresh starts: ms until ready, KiB resident."""
    starts, memories = [], []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as directory:
            edge = Edge(binary, directory)
            time.sleep(2)
            starts.append(edge.ready_ms)
            memories.append(edge.memory())
            edge.stop()
    return statistics.median(starts), [statistics.median(column) for column in zip(*memories)]


def fill(edge, events):
    """Posts `events` events in batches over a few connections."""
    event = json.dumps({"device": "press-7", "readings": [17.25] * 8, "text": ""}, separators=(",", ":"))
    event = event[:-2] + "x" * (256 - len(event)) + event[-2:]
    body = "\n".join([event] * BATCH)
    headers = {"content-type": "application/x-ndjson"}
    left = list(range(events // BATCH))
    failed = []

    def send():
        connection = http.client.HTTPConnection(*edge.address, timeout=60)
        while not failed:
            try:
                left.pop()
            except IndexError:
                return
            while True:
                connection.request("POST", "/v1/devices/press-7/events", body, headers)
                answer = connection.getresponse()
                text = answer.read()
                if answer.status == 202:
                    break
                if answer.status not in (429, 503):
                    failed.append(text)
                    return
                time.sleep(0.05)

    senders = [threading.Thread(target=send) for _ in range(SENDERS)]
    for sender in senders:
        sender.start()
    for sender in senders:
        sender.join()
    if failed:
        sys.exit(f"not taken: {failed[0].decode()}")


def draining(binary, events, directory):
    """Fills an outbox, starts a broker and an edge, and watches the edge until all is confirmed."""
    ports = {f"--{name}port": free_port() for name in ("", "web-", "bookie-")}
    options = [str(part) for pair in ports.items() for part in pair]
    pulsar = [PULSAR, "start", "--wait", "300", "--name", "footprint", "--dir", f"{directory}/pulsar"]
    room = {"TIDEGATE_OUTBOX_MAX_BYTES": f"{2 * events * 400 + (1 << 30)}"}
    edge = Edge(binary, directory, **room)
    fill(edge, events)
    waiting = edge.backlog()
    edge.stop()
    subprocess.run(pulsar + options, check=True, stdout=subprocess.DEVNULL)
    try:
        url, admin = (f"{scheme}://127.0.0.1:{ports[port]}" for scheme, port in (("pulsar", "--port"), ("http", "--web-port")))
        with open(f"{directory}/cloud.toml", "w") as file:
            file.write(f'[pulsar]\nservice = "{url}"\nadmin = "{admin}"\nclusters = ["footprint"]\n[[lane]]\nname = "telemetry"\n')
        subprocess.run([binary, "broker", "provision", "--config", file.name], check=True, stdout=subprocess.DEVNULL)
        begun = time.monotonic()
        edge = Edge(binary, directory, TIDEGATE_UPLINK_PULSAR=url, **room)
        seen = []
        while edge.backlog():
            seen.append(edge.memory())
            time.sleep(0.1)
        seconds = time.monotonic() - begun
        edge.stop()
    finally:
        subprocess.run([PULSAR, "kill", "--name", "footprint", "--dir", f"{directory}/pulsar"], check=True, stdout=subprocess.DEVNULL)
    return waiting, seconds, max(seen), statistics.median(m[0] for m in seen)


def main():
    options = argparse.ArgumentParser(prog="scripts/bench.sh footprint --", description=__doc__)
    options.add_argument("--binary", default="target/dist/tidegate", help="the program (%(default)s)")
    options.add_argument("--rounds", type=int, default=5, help="starts of an idle edge (%(default)s)")
    options.add_argument("--backlog", type=int, default=0, metavar="EVENTS", help="also drain so many to a real broker")
    options.add_argument("--dir", help="where the backlog is kept: 700 bytes an event, for outbox and broker (a temporary directory)")
    options.add_argument("--idle-max", type=float, metavar="MB", help="fail when an idle edge takes more")
    options.add_argument("--anonymous-max", type=float, metavar="MB", help="fail when an idle edge has more anonymous memory")
    options.add_argument("--start-max", type=float, metavar="MS", help="fail when it takes longer to become ready")
    options.add_argument("--drain-max", type=float, metavar="MB", help="fail when a draining edge takes more")
    given = options.parse_args()
    binary = os.path.realpath(given.binary)
    failures = []

    def judge(what, value, bound):
        if bound is not None and value > bound:
            failures.append(f"{what}: {value:.1f}, more than {bound}")

    ready, (resident, anonymous, files) = idle(binary, given.rounds)
    print(f"program {os.path.getsize(binary) / 1e6:.1f} MB; ready after {ready:.0f} ms; idle {resident * 1024 / 1e6:.1f} MB resident: "
          f"{anonymous * 1024 / 1e6:.1f} anonymous, {files * 1024 / 1e6:.1f} file-backed (medians of {given.rounds})")
    judge("MB resident when idle", resident * 1024 / 1e6, given.idle_max)
    judge("MB anonymous when idle", anonymous * 1024 / 1e6, given.anonymous_max)
    judge("ms until ready", ready, given.start_max)
    if given.backlog:
        with tempfile.TemporaryDirectory(dir=given.dir) as directory:
            events, seconds, (most, anonymous, files), median = draining(binary, given.backlog, directory)
        print(f"draining {events} events in {seconds:.0f} s: at most {most * 1024 / 1e6:.1f} MB resident ({anonymous * 1024 / 1e6:.1f} anonymous, "
              f"{files * 1024 / 1e6:.1f} file-backed), median {median * 1024 / 1e6:.1f}")
        judge("MB resident while draining", most * 1024 / 1e6, given.drain_max)
    for failure in failures:
        print(f"FAILED: {failure}", file=sys.stderr)
    sys.exit(bool(failures))


main()
