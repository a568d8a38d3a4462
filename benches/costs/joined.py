"""A server from `tidegate init` with its default settings, and gateways that join it."""

import collections
import contextlib
import glob
import json
import os
import re
import subprocess
import time

import rig

API = 8900


def cpu(process):
    return rig.usage(process)[0]


def cpu_by_thread(process):
    """Returns the processor seconds of the living threads, by name."""
    seconds = collections.Counter()
    for task in glob.glob(f"/proc/{process.pid}/task/*"):
        try:
            seconds[re.sub(r"[-\d]+$", "", rig.read(f"{task}/comm").strip())] += int(rig.read(f"{task}/schedstat").split()[0]) / 1e9
        except OSError:
            pass
    return seconds


def memory(process):
    """Returns anonymous and resident MB, and the number of threads."""
    status = rig.read(f"/proc/{process.pid}/status")
    anonymous, resident, threads = (int(status.split(f"\n{name}:")[1].split()[0]) for name in ("RssAnon", "VmRSS", "Threads"))
    return round(anonymous * 1024 / 1e6, 1), round(resident * 1024 / 1e6, 1), threads


def written(process):
    """Returns the bytes that a process has sent to the disks."""
    return int(rig.read(f"/proc/{process.pid}/io").split("\nwrite_bytes:")[1].split()[0])


def written_by(process, thread):
    """Returns the part of `written` that is from the living threads with this name."""
    total = 0
    for task in glob.glob(f"/proc/{process.pid}/task/*"):
        with contextlib.suppress(OSError):
            if rig.read(f"{task}/comm").strip() == thread:
                total += int(rig.read(f"{task}/io").split("\nwrite_bytes:")[1].split()[0])
    return total


def size(pattern):
    return sum(os.path.getsize(path) for path in glob.glob(pattern, recursive=True) if os.path.isfile(path))


def until(condition, seconds=300):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        try:
            if condition():
                return
        except OSError:
            pass
        time.sleep(0.25)
    raise TimeoutError


class Server:
    """Only one server can run at a time, because the ports are the defaults."""

    def __init__(self, folder="server", name="127.0.0.1", program=rig.SERVER):
        self.folder, self.config, self.program = folder, f"{folder}/cloud.toml", program
        if not os.path.exists(self.config):
            rig.run(program, "init", "--name", name, "--dir", folder, stderr=subprocess.DEVNULL)
            # The API is opened to this machine, without TLS and tokens. Gateways still use both.
            rig.write(self.config, re.sub(r"\[(http|tls)\]\n.*?\n\n", "", rig.read(self.config), flags=re.S))
        self.start()
        until(lambda: not self.get("/v1/status")["control"]["reading"])
        self.token = self.cli("gateways", "token", "create").strip()

    def start(self):
        self.process = rig.start("cloud", self.program, "cloud", "--config", self.config)
        until(lambda: self.get("/v1/status"))

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def leave_only_broker(self):
        """Stops the sinks and history, which would compete with the gateways for the processor."""
        self.stop()
        self.process = rig.start("broker", self.program, "broker", "run", "--config", self.config)

    def cli(self, *words):
        return rig.run(self.program, *words, "--config", self.config, stderr=subprocess.DEVNULL)

    def get(self, path):
        return json.loads(rig.request(API, path))

    def stored(self):
        return self.get("/v1/audit?limit=1")["totals"]["delivered"]

    def wait_for_history(self):
        now_ms = time.time() * 1000
        until(lambda: (self.get("/v1/devices?name=none")["complete_ms"] or 0) > now_ms, 900)

    def join(self, name, program=None, **settings):
        """Starts a gateway. `settings` are variables without their prefix, such as UPLINK_PROFILE."""
        http, mqtt = next(rig.ports), next(rig.ports)
        settings = {"GATEWAY_DATA_DIR": name, "HTTP_LISTEN": f"127.0.0.1:{http}", "MQTT_LISTEN": f"127.0.0.1:{mqtt}", **settings}
        env = os.environ | {f"TIDEGATE_{key}": value for key, value in settings.items()}
        process = rig.start(name, program or self.program, "join", self.token, "--id", name, "--run", env=env)
        process.http, process.mqtt = http, mqtt
        return process
