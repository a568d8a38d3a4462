"""Starts `tidegate standalone`, replays recordings through three gateways, and runs loop.py. Call it through run.sh."""

import argparse
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
import uuid
from contextlib import ExitStack, contextmanager
from datetime import datetime, timezone
from pathlib import Path

import numpy as np

import cloud
import deploy
import recordings
import trees
from cloud import Stop, tidegate
from detector import ALARM_ABOVE

MODEL = "anomaly"
LOOP = Path(__file__).resolve().with_name("loop.py")
WAIT_SECONDS = 120
BATCH_EVENTS = 200
GAIN_MIN = 0.4
BASELINE = "30..2000"
GATEWAYS = ("hall-a", "hall-b", "hall-c")
GATEWAY_URLS = []
WAVES = ("--waves", "1%,100%", "--soak", "0s")
EDGE_CONFIG = """
[gateway]
id = "{name}"
data_dir = "$CONFIG_DIR"

[http]
listen = "{address}"

[mqtt]
listen = "off"

[log]
level = "error"

[[inference]]
model = "{model}"
alarm_above = {alarm_above}
latency_max = "10s"    # a replay sends hours of readings at once
"""


def step(text):
    print(f"\n== {text}", flush=True)


def expect(condition, text):
    if not condition:
        raise Stop(cloud.ERROR, text)


def wait_until(what, is_done):
    deadline = time.monotonic() + WAIT_SECONDS
    while not is_done():
        expect(time.monotonic() < deadline, f"waited {WAIT_SECONDS} s for {what}")
        time.sleep(0.5)


@contextmanager
def running(*arguments):
    # In its own session, the process does not get Ctrl-C before the replay has stopped.
    process = subprocess.Popen(["tidegate", *arguments], stdout=subprocess.DEVNULL, start_new_session=True)
    try:
        yield
    finally:
        process.terminate()
        process.wait()


def online():
    listed = subprocess.run(["tidegate", "gateways", "list", "--json"], capture_output=True, check=False)
    return sum(json.loads(line)["present"] for line in listed.stdout.splitlines())


@contextmanager
def plant():
    """Runs `tidegate standalone` in the current directory, and joins two more gateways to it."""
    with ExitStack() as sockets:
        listeners = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2 + len(GATEWAYS))]
        api, broker, *addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    os.environ |= {"TIDEGATE_CLOUD_HTTP_LISTEN": api, "TIDEGATE_BROKER_LISTEN": broker}
    with ExitStack() as processes:
        for number, (name, address) in enumerate(zip(GATEWAYS, addresses)):
            GATEWAY_URLS.append(f"http://{address}/v1/events")
            config = Path(name if number else "tidegate-data", "edge.toml").resolve()
            config.parent.mkdir(mode=0o700)
            config.write_text(EDGE_CONFIG.format(name=name, address=address, model=MODEL, alarm_above=ALARM_ABOVE))
            if number == 0:
                processes.enter_context(running("standalone"))
                wait_until("tidegate standalone", lambda: config.with_name("cloud.toml").exists() and online())
                token = subprocess.check_output(["tidegate", "gateways", "token", "create"], stderr=subprocess.DEVNULL)
                token = token.decode().split()[0]
            else:
                tidegate("join", token, "--config", config)
                processes.enter_context(running("edge", "--config", config))
        wait_until("the gateways to join", lambda: online() == len(GATEWAYS))
        yield


def post(url, readings):
    """Sends pairs of a device and a reading to a gateway."""
    common = {"specversion": "1.0", "source": "replay", "type": "machine.telemetry"}
    events = [
        common | {"id": str(uuid.uuid4()), "subject": device, "time": f"{it.time.isoformat()}Z", "data": it.values}
        for device, it in readings
    ]
    headers = {"content-type": "application/cloudevents-batch+json"}
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for start in range(0, len(events), BATCH_EVENTS):
        body = json.dumps(events[start : start + BATCH_EVENTS]).encode()
        without_proxy.open(urllib.request.Request(url, body, headers), timeout=WAIT_SECONDS).close()


def replay(devices):
    """Deals the devices to the gateways, and waits until the cloud has stored a last event from each gateway."""
    marker = f"marker-{uuid.uuid4()}"
    for url, (device, readings) in zip(itertools.cycle(GATEWAY_URLS), devices.items()):
        post(url, [(device, reading) for reading in readings])
    for url in GATEWAY_URLS:
        post(url, [(marker, recordings.Reading(datetime.now(timezone.utc).replace(tzinfo=None), {}, False))])
    export = ["tidegate", "export", "--device", marker, "--format", "ndjson"]

    def is_stored():
        return len(subprocess.run(export, capture_output=True, check=False).stdout.splitlines()) >= len(GATEWAYS)

    wait_until("the cloud to store the events", is_stored)


@contextmanager
def live_traffic(devices):
    """Sends the recordings under other names during rollouts, because gates need events to measure."""

    def endless(device, readings):
        return ((f"live-{number}-{device}", reading) for number in itertools.count() for reading in readings)

    def send():
        # Each recording starts at another point, so that the faults do not all come at once.
        streams = [
            itertools.islice(endless(device, readings), len(readings) * number // len(devices), None)
            for number, (device, readings) in enumerate(devices.items())
        ]
        while not is_over.wait(1):
            if any(gateway["rollout"] for gateway in cloud.gateways()):
                for number, url in enumerate(GATEWAY_URLS):
                    turns = itertools.cycle(streams[number :: len(GATEWAYS)])
                    post(url, [next(next(turns)) for _ in range(BATCH_EVENTS)])

    is_over, sender = threading.Event(), threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        is_over.set()
        sender.join()


def write_inputs(name, columns):
    Path(name).write_text(json.dumps({"columns": columns}))
    return Path(name)


def write_labels(name, devices, is_shuffled=False):
    """Writes one line for each run of faulty readings."""
    lines, random = ["device,start,end"], np.random.default_rng(1)
    for device, readings in devices.items():
        labels = [reading.is_faulty for reading in readings]
        pairs = zip(readings, random.permutation(labels) if is_shuffled else labels)
        for is_faulty, run in itertools.groupby(pairs, key=lambda pair: pair[1]):
            times = [reading.time.isoformat() for reading, _ in run]
            if is_faulty:
                lines.append(f"{device},{times[0]}Z,{times[-1]}Z")
    Path(name).write_text("\n".join(lines) + "\n")
    return Path(name)


def activate_first_version():
    at_once = ["--waves", "100%", "--soak", "0s"]
    tidegate("model", "rollout", MODEL, 1, "--all", *at_once, "--wait", "--timeout", f"{WAIT_SECONDS}s")


def export(inputs, labels, device):
    return cloud.export_inputs(json.loads(inputs.read_text()), "--labels", labels, "--device", device)


def assigned_versions():
    return {model["version"] for gateway in cloud.gateways() for model in gateway["models"]["assigned"]}


def run_loop(inputs, labels, *options, expected):
    """Runs loop.py as cron would. Checks its exit code, and that only an activation changes what the gateways have."""
    before = assigned_versions()
    command = [sys.executable, LOOP, MODEL, "--inputs", inputs, "--labels", labels, "--yes"]
    code = subprocess.run([*command, "--timeout", "5min", *options, "--", *WAVES], check=False).returncode
    expect(code in expected, f"loop.py exited with code {code}, expected one of {expected}")
    after = assigned_versions()
    expect(len(after) == 1 and (after != before) == (code == cloud.DONE), f"the gateways have the versions {after}")


def improve(devices, is_quick):
    """Starts from a model that sees one event, and lets the loop replace it with one that sees windows."""
    held_out = {device: readings for device, readings in devices.items() if trees.is_held_out(device)}
    training = {device: readings for device, readings in devices.items() if device not in held_out}
    series = list(next(iter(devices.values()))[0].values)
    columns = [f"{kind}({name},{extent})" for name in series for extent in (30, BASELINE) for kind in ("mean", "std")]
    windows = write_inputs("windows.json", columns)
    one_event = write_inputs("one-event.json", series)

    step(f"Train version 1 on single events of {len(training)} devices")
    replay(training)
    rows = export(one_event, write_labels("faults.csv", training), "pump-*")
    deploy.publish(MODEL, trees.train({"columns": series}, rows, 0.8, "reading").to_candidate(rows))
    activate_first_version()
    step(f"Version 1 scores {len(held_out)} held-out devices")
    replay(held_out)

    labels, shuffled = write_labels("faults.csv", devices), write_labels("shuffled.csv", devices, is_shuffled=True)
    step("Run the loop with shuffled labels")
    run_loop(windows, shuffled, "--device", "pump-*", expected=[cloud.NOT_BETTER])
    with live_traffic(training):
        if is_quick:
            step("Run the loop with a gate that the new model cannot meet")
            run_loop(windows, labels, "--device", "pump-*", "--gate-alarms", "1%", expected=[cloud.STOPPED])
        step("Run the loop")
        run_loop(windows, labels, "--device", "pump-*", expected=[cloud.DONE])

    step("The new version scores the held-out recordings, under new names")
    again = {f"again-{device}": readings for device, readings in held_out.items()}
    replay(again)
    old = export(windows, write_labels("old.csv", held_out), "pump-*")
    new = export(windows, write_labels("new.csv", again), "again-*")
    report(old[np.isin(old.device, list(held_out))], new)


def report(old, new):
    """Compares the scores that the gateways wrote for the same readings."""
    expect(np.array_equal(old.inputs, new.inputs), "the two replays have different inputs")
    expect(np.isfinite([old.score, new.score]).all(), "a gateway left readings without a score")
    print(f"{len(new.score):,} readings, {(new.fault > 0).sum():,} of them faulty\n")
    print(f"{'false alarms':<22}{'one event':>10}{'windows':>10}{'change':>8}")
    gains = {}
    for recall in (0.6, 0.7, 0.8, 0.9):
        before, after = (trees.false_alarms_at(recall, rows.score, rows.fault, "reading") for rows in (old, new))
        gains[recall] = (before - after) / max(before, 1)
        print(f"{f'at a recall of {recall}':<22}{before:>10,}{after:>10,}{-gains[recall]:>+8.0%}")
    for rows in (old, new):
        alarms = rows.score > ALARM_ABOVE
        false_alarms, recall = alarms[rows.fault == 0].sum(), alarms[rows.fault > 0].mean()
        print(f"{rows.model[0]} at its built-in threshold: {false_alarms:,} false alarms, recall {recall:.2f}")
    expect(gains[0.8] >= GAIN_MIN, f"the gain at a recall of 0.8 is below {GAIN_MIN:.0%}")


def main():
    parser = argparse.ArgumentParser(prog="run.sh")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("--skab", type=Path)
    source.add_argument("--quick", action="store_true")
    parser.add_argument("--keep", action="store_true")
    options = parser.parse_args()
    try:
        if options.quick:
            devices = recordings.simulated()
        else:
            devices = recordings.skab(options.skab)
    except ValueError as error:
        parser.error(str(error))

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = tempfile.mkdtemp(prefix="tidegate-anomaly-")
    os.chdir(directory)
    Path("tidegate").symlink_to(os.environ["TIDEGATE_BIN"])
    os.environ["PATH"] = directory + os.pathsep + os.environ["PATH"]
    # The caller's variables could send the commands to a real cloud.
    for name in [name for name in os.environ if name.startswith("TIDEGATE_")]:
        del os.environ[name]
    try:
        with plant():
            improve(devices, options.quick)
    except Stop as stop:
        sys.exit(f"anomaly: {stop.args[1]}")
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        if options.keep:
            print(f"\nThe files are in {directory}")
        else:
            shutil.rmtree(directory)


if __name__ == "__main__":
    main()
