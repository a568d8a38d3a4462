"""Measures an upgrade from the center: the bytes that a gateway downloads, and how long devices cannot connect.

    sudo TIDEGATE=PROGRAM python3 -B upgrade.py OLD NEW

TIDEGATE runs the cloud. OLD and NEW are gateway programs with different versions. They may be for another processor if
binfmt_misc runs them. Each round restarts a new gateway, upgrades it, and rolls it back. WORK names a directory on the
disk to measure; the default is the current one.
"""

import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

from rig import TIDEGATE, at_exit, ports, run, sandbox, start, table

OLD, NEW = map(os.path.abspath, sys.argv[1:3])
WORK = os.path.abspath(os.environ.get("WORK", "."))
ROUNDS = int(os.environ.get("ROUNDS", 9))


def center(*words):
    return run(TIDEGATE, *words, "--config", "server/cloud.toml", stderr=subprocess.DEVNULL)


def eventually(attempt):
    end = time.monotonic() + 60
    while True:
        try:
            return attempt()
        except (OSError, subprocess.CalledProcessError):
            if time.monotonic() > end:
                raise
            time.sleep(0.1)


def post(port):
    with socket.create_connection(("127.0.0.1", port), timeout=30) as client:
        client.sendall(
            b"POST /v1/devices/d/events HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n"
            b"content-type: application/json\r\ncontent-length: 2\r\n\r\n{}"
        )
        if client.recv(12) != b"HTTP/1.1 202":
            raise OSError("not accepted")


def downtime(port, action):
    """Runs `action` while a device posts. Returns the milliseconds between acknowledgments that had a failure between."""
    done, gaps = threading.Event(), []

    def device():
        last, failed = time.monotonic(), False
        while failed or not done.wait(0.002):
            try:
                post(port)
                gaps.append((time.monotonic() - last) * failed)
                last, failed = time.monotonic(), False
            except OSError:
                failed = True
                time.sleep(0.002)

    thread = threading.Thread(target=device, daemon=True)
    thread.start()
    time.sleep(1)
    action()
    time.sleep(1)
    done.set()
    thread.join()
    return 1000 * sum(gaps)


def one_round(name, version, old_version):
    port, data = next(ports), at_exit.enter_context(tempfile.TemporaryDirectory(dir=WORK))
    variables = dict(GATEWAY_DATA_DIR=data, HTTP_LISTEN=f"127.0.0.1:{port}", MQTT_LISTEN="off", DOWNLINK_UPGRADE_TRIAL="3s")
    env = os.environ | {f"TIDEGATE_{key}": value for key, value in variables.items()}
    run(OLD, "join", center("gateways", "token", "create").strip(), "--id", name, "--store", env=env, stderr=subprocess.DEVNULL)
    gateway = [start(name, OLD, "edge", env=env)]
    eventually(lambda: (post(port), center("gateways", "logs", name)))

    def restart():
        gateway[0].terminate()
        gateway[0].wait()
        gateway[0] = start(name, OLD, "edge", env=env)

    def upgrade(to, *options):
        center("release", "rollout", to, "--gateway", name, "--wait", *options)
        assert json.loads(center("gateways", "show", name, "--json"))["software"] == to

    times = downtime(port, restart), downtime(port, lambda: upgrade(version))
    upgrade(old_version, "--rollback")
    center("audit", name)
    gateway[0].terminate()
    gateway[0].wait()
    return times


with sandbox():
    old_version, version = (run(program, "--version").split()[1] for program in (OLD, NEW))
    said = run(TIDEGATE, "init", "--name", "localhost", "--dir", "server", stderr=subprocess.DEVNULL)
    os.environ["TIDEGATE_PASSPHRASE"] = said.split("TIDEGATE_PASSPHRASE=")[1].split()[0]
    start("cloud", TIDEGATE, "cloud", "--config", "server/cloud.toml")
    eventually(lambda: center("gateways", "list"))
    center("release", "publish", version, NEW, "--base", OLD)
    print(center("release", "list"))
    restarts, upgrades = zip(*(one_round(f"gw-{n}", version, old_version) for n in range(ROUNDS)))
    rows = [
        [what, *(f"{figure(times):.0f}" for figure in (statistics.median, min, max))]
        for what, times in (("restart", restarts), ("upgrade", upgrades))
    ]
    table(["Milliseconds without service", "median", "min", "max"], rows)
    print(f"ratio of the medians: {statistics.median(upgrades) / statistics.median(restarts):.2f}")
