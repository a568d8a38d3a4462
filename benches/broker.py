"""Compares `tidegate standalone` with a Pulsar standalone, in turns: `scripts/bench.sh broker -- [options]`.

The official Go client sends keyed messages of 256 and 1,024 bytes to one topic, without compression, deduplication or
consumers. Both brokers sync before they send a receipt. After a warm-up, they take turns at saturation and at a fixed
rate. The client shares the processor with them, and can limit the throughput of small messages.

The targets are 1.5 times Pulsar's throughput, half its p99 at the fixed rate, a tenth of its memory, and a start in 0.5 s.

The default ports of `tidegate standalone` must be free. A run takes up to four minutes. It writes at most 5.4 GB of
payload to each broker in .work, and deletes it afterward.
"""

import argparse
import collections
import json
import os
import pathlib
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
# The ports stay unused during a restart, so they lie below the range that outgoing connections use.
PORTS = random.sample(range(10_000, 20_000), 4)
SIZES = (256, 1024)
WAIT_SECONDS = 300
# deploy/pulsar/broker.conf keeps a test broker small. These are Pulsar's defaults for 2 GB of direct memory.
FULL_SIZE = [
    "bookkeeperUseV2WireProtocol=true",
    "managedLedgerCacheSizeMB=409",
    "dbStorage_writeCacheMaxSizeMb=512",
    "dbStorage_readAheadCacheMaxSizeMb=512",
    "maxMessagePublishBufferSizeInMB=1024",
    "journalMaxSizeMB=2048",
    "logSizeLimit=1073741824",
]


class Broker:
    """A broker's process, and all that was measured on it."""

    def __init__(self, directory):
        self.directory, self.port, self.pid = directory, PORTS.pop(), None
        self.figures = collections.defaultdict(list)

    def publish(self, size, events, **flags):
        """Runs the client. Returns its figures, and the broker's CPU time per message."""
        flags |= {"service": f"pulsar://127.0.0.1:{self.port}", "topic": "persistent://public/default/bench", "bytes": size}
        flags |= {"events": events, "properties": "false", "delay": options.delay, "pending": options.pending}
        before = self.cpu_seconds()
        command = [options.client, *(f"-{name}={value}" for name, value in flags.items())]
        # Fewer garbage collections leave more of the processor to the brokers.
        result = json.loads(subprocess.check_output(command, env={"GOGC": "800"} | os.environ, timeout=WAIT_SECONDS))
        return result | {"broker_cpu_us": (self.cpu_seconds() - before) * 1e6 / result["events"]}

    def turn(self, size, rate=0):
        os.sync()  # so that the previous turn's writes do not count for this one
        events = int(rate * options.seconds) or options.megabytes * 1_000_000 // size
        return self.publish(size, events, rate=rate, limit="0" if rate else f"{options.seconds}s")

    def time_start(self, figure):
        begun = time.monotonic()
        self.start()
        self.publish(SIZES[0], 1)
        self.figures[figure].append(time.monotonic() - begun)

    def cpu_seconds(self):
        """Returns the user and system time of all threads."""
        fields = pathlib.Path(f"/proc/{self.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def note_memory(self, figure, field):
        status = pathlib.Path(f"/proc/{self.pid}/status").read_text()
        self.figures[figure].append(int(status.split(field + ":")[1].split()[0]) * 1024 / 1e6)


class Tidegate(Broker):
    def start(self):
        log = self.directory / "tidegate.log"
        # The clients send no token, as with the Pulsar that it is compared with.
        environment = {"TIDEGATE_BROKER_LISTEN": f"127.0.0.1:{self.port}", "TIDEGATE_BROKER_ANONYMOUS_ROLE": "admin"}
        with log.open("a") as output:
            command = [options.binary.resolve(), "standalone"]
            self.process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=output, stderr=output)
        self.pid, deadline = self.process.pid, time.monotonic() + WAIT_SECONDS
        # A client that finds the port closed waits 100 ms or more before it tries again.
        while not self.is_listening():
            if self.process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"tidegate standalone did not start: {log.read_text()[-2000:]}")
            time.sleep(0.002)

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def stop(self):
        if self.pid:
            self.process.terminate()
            self.process.wait(WAIT_SECONDS)

    kill = stop


class Pulsar(Broker):
    def __init__(self, directory):
        super().__init__(directory / "pulsar")
        conf = ["journalSyncData=true", "allowAutoTopicCreation=true", *([] if options.small_pulsar else FULL_SIZE)]
        self.arguments = [f"--port={self.port}", f"--web-port={PORTS.pop()}", f"--bookie-port={PORTS.pop()}"]
        self.arguments += [f"--wait={WAIT_SECONDS}", *(f"--conf={line}" for line in conf)]
        self.arguments += [] if options.small_pulsar else ["--heap=2g"]

    def script(self, *arguments):
        command = [ROOT / "deploy/pulsar/pulsar.sh", *arguments, "--dir", self.directory]
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode:
            sys.exit(done.stderr)

    def start(self):
        self.script("start", *self.arguments)
        self.pid = int((self.directory / "pid").read_text())

    def stop(self):
        self.script("stop")

    def kill(self):
        self.script("kill")


def measure(brokers):
    for broker in brokers:
        broker.time_start("first start")
        broker.note_memory("idle", "VmRSS")
    for broker in brokers:
        # Small batches make the JVM compile the code that runs once per batch.
        broker.publish(SIZES[0], int(options.warm_up * options.rate) + 1, rate=options.rate)
    for size in SIZES:
        # Also part of the warm-up. Both brokers must be able to carry the fixed rate.
        rate = int(min(options.rate, *(broker.turn(size)["events_per_s"] / 2 for broker in brokers)))
        for number in range(options.rounds):
            for broker in brokers[:: -1 if number % 2 else 1]:
                full, fixed = broker.turn(size), broker.turn(size, rate)
                for load, result in (("full", full), ("fixed", fixed)):
                    for name, value in result.items():
                        broker.figures[size, load, name].append(value)
                print(f"{size} B, {type(broker).__name__}: {full['events_per_s']}/s, then p99 {fixed['p99_ms']} ms at {rate}/s", flush=True)
    for broker in brokers:
        broker.note_memory("peak", "VmHWM")
        broker.stop()
    for broker in brokers:
        broker.time_start("restart")
        broker.kill()


def report(brokers):
    def row(title, figure, target="", is_met=None):
        ours, theirs = (statistics.median(broker.figures[figure]) for broker in brokers)
        ratio = ours / theirs if theirs else float("nan")
        verdict = f"{target}: {'met' if is_met(ours, ratio) else 'MISSED'}" if target else ""
        ours, theirs = (f"{value:,.{0 if value >= 100 else 2}f}" for value in (ours, theirs))
        print(f"| {title} | {ours} | {theirs} | {ratio:.2f} | {verdict} |")

    print(f"\n| Median of {options.rounds} rounds | Tidegate | Pulsar | Ratio | Target |\n|---|---|---|---|---|")
    for size in SIZES:
        row(f"{size} B, saturated: messages/s", (size, "full", "events_per_s"), "≥ 1.5", lambda _, ratio: ratio >= 1.5)
        row(f"{size} B, saturated: p99, ms", (size, "full", "p99_ms"))
        row(f"{size} B, saturated: broker CPU per message, µs", (size, "full", "broker_cpu_us"))
        row(f"{size} B, saturated: client CPU per message, µs", (size, "full", "cpu_us"))
        row(f"{size} B, fixed rate: messages/s", (size, "fixed", "events_per_s"))
        row(f"{size} B, fixed rate: p50, ms", (size, "fixed", "p50_ms"))
        row(f"{size} B, fixed rate: p99, ms", (size, "fixed", "p99_ms"), "≤ 0.5", lambda _, ratio: ratio <= 0.5)
        row(f"{size} B, fixed rate: broker CPU per message, µs", (size, "fixed", "broker_cpu_us"))
    for title, figure in (("after the first receipt", "idle"), ("at its peak", "peak")):
        row(f"Resident memory {title}, MB", figure, "≤ 0.1", lambda _, ratio: ratio <= 0.1)
    for figure in ("first start", "restart"):
        row(f"{figure.capitalize()} until the first receipt, s", figure, "≤ 0.5 s", lambda seconds, _: seconds <= 0.5)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
parser.add_argument("binary", type=pathlib.Path)
parser.add_argument("client", help="the program built from benches/official-client")
parser.add_argument("--rounds", type=int, default=5, help="turns of each broker, for each size")
parser.add_argument("--seconds", type=float, default=2.5, help="length of a turn")
parser.add_argument("--megabytes", type=int, default=400, help="a saturated turn ends early after this much payload")
parser.add_argument("--rate", type=int, default=20_000, help="messages/s of the turns at a fixed rate")
parser.add_argument("--warm-up", type=float, default=20, help="seconds at the fixed rate before the first turn")
parser.add_argument("--delay", default="1ms", help="the client's longest wait for a batch to fill")
parser.add_argument("--pending", type=int, default=50_000, help="the client's limit of messages without a receipt")
parser.add_argument("--small-pulsar", action="store_true", help="keep the small heap and caches of pulsar.sh")
options = parser.parse_args()
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
# Not in /tmp, which may be in memory.
with tempfile.TemporaryDirectory(prefix="broker-", dir=ROOT / ".work") as work:
    both = [Tidegate(pathlib.Path(work)), Pulsar(pathlib.Path(work))]
    try:
        measure(both)
    finally:
        for one in reversed(both):
            one.kill()
    report(both)
