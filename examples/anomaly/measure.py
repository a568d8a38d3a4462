"""Repeats the README's measurements without labels, by the rules of PROTOCOL.md. Call it through run.sh."""

import argparse
import base64
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import uuid
from contextlib import ExitStack, contextmanager
from datetime import datetime, timezone
from pathlib import Path

import numpy as np
import onnx
from numpy.lib.stride_tricks import sliding_window_view

import detector
import range_check
import recordings
from cloud import Stop
from demo import WAIT_SECONDS, expect, post, wait_until
from detector import ALARM_ABOVE

SKAB_TRAINING_ROWS = 400
MODELS_MAX = 8  # [[inference]] tables of one gateway
OTHER_TRAFFIC_BYTES = 78_000_000
OTHER_EVENT_BYTES = 4000
EDGE_CONFIG = """
http.listen = "{address}"
mqtt.listen = "off"
log.level = "error"
"""
INFERENCE = """
[[inference]]
model = "{model}"
device = "*{device}"
latency_max = "10s"    # a replay sends hours of readings at once
"""


class Gateway:
    """A `tidegate standalone` that has a model for each device, and can be restarted."""

    def __init__(self, directory, devices):
        with ExitStack() as sockets:
            listeners = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
            cloud, broker, address = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
        # The caller's variables could send the commands to a real cloud.
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("TIDEGATE_")}
        self.variables |= {"TIDEGATE_CLOUD_HTTP_LISTEN": cloud, "TIDEGATE_BROKER_LISTEN": broker}
        self.url = f"http://{address}/v1/events"
        self.directory = Path(directory)
        self.models = {device: f"model-{number}" for number, device in enumerate(devices)}
        tables = [INFERENCE.format(model=model, device=device) for device, model in self.models.items()]
        config = self.directory / "tidegate-data/edge.toml"
        config.parent.mkdir(mode=0o700)
        config.write_text(EDGE_CONFIG.format(address=address) + "".join(tables))

    def start(self, *arguments, **streams):
        command = [os.environ["TIDEGATE_BIN"], *arguments]
        return subprocess.Popen(command, cwd=self.directory, env=self.variables, text=True, **streams)

    def call(self, *arguments, check=True):
        process = self.start(*arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate()
        expect(process.returncode == 0 or not check, output + errors)
        return output.splitlines()

    def is_online(self):
        if not (self.directory / "tidegate-data/cloud.toml").exists():
            return False
        try:
            post(self.url, [("other", other_reading())])
        except OSError:
            return False
        return any(json.loads(line)["present"] for line in self.call("gateways", "list", "--json", check=False))

    @contextmanager
    def running(self):
        with self.start("standalone", stdout=subprocess.DEVNULL) as process:
            try:
                wait_until("tidegate standalone", self.is_online)
                yield
            finally:
                process.terminate()

    def activate(self, device, columns, model, self_test):
        onnx.save(model, self.directory / "model.onnx")
        (self.directory / "inputs.json").write_text(json.dumps({"columns": columns}))
        (self.directory / "test.json").write_text(json.dumps(self_test))
        name = self.models[device]
        self.call("model", "publish", name, "model.onnx", "--inputs", "inputs.json", "--self-test", "test.json")
        at_once = ["--all", "--waves", "100%", "--soak", "0s"]
        self.call("model", "rollout", name, "1", *at_once, "--wait", "--timeout", f"{WAIT_SECONDS}s")

    def send(self, device, readings):
        post(self.url, [(device, reading) for reading in readings])

    def wait_for_model(self, device, readings):
        """Sends these readings under other names until the last gets a score. Ingest starts before the models do."""

        def is_scored():
            probe = f"{uuid.uuid4()}-{device}"
            self.send(probe, readings)
            return np.isfinite(self.scores(probe, len(readings))[-1])

        wait_until(f"the model of {device}", is_scored)

    def scores(self, device, count):
        """Returns the scores that the gateway wrote into the device's events, or NaN where it wrote none."""
        lines = []

        def is_stored():
            lines[:] = self.call("export", "--device", device, "--format", "ndjson", check=False)
            return len(lines) == count

        wait_until(f"the cloud to store the events of {device}", is_stored)
        return np.array([float(json.loads(line)["extensions"].get("tgscore", "nan")) for line in lines])


def other_reading():
    """Returns a reading that hardly compresses."""
    text = base64.b64encode(os.urandom(OTHER_EVENT_BYTES * 3 // 4)).decode()
    return recordings.Reading(datetime.now(timezone.utc).replace(tzinfo=None), {"text": text}, False)


def rows_of(readings, names, window=detector.WINDOW):
    """Returns the values and their means, from the reading that fills the window on."""
    values = np.array([[reading.values[name] for name in names] for reading in readings])
    means = sliding_window_view(values, window, axis=0).mean(axis=2)
    seconds = np.array([reading.time for reading in readings[window - 1 :]], "datetime64[s]").astype(float)
    return detector.Rows(np.hstack([values[window - 1 :], means], dtype=np.float32), np.zeros(len(means)), seconds)


def faults_of(readings):
    """Returns the number of each reading's fault, or 0."""
    is_faulty = np.array([reading.is_faulty for reading in readings])
    return np.cumsum(is_faulty & ~np.append(False, is_faulty[:-1])) * is_faulty


def print_row(*cells):
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def score_recording(gateway, device, readings):
    """Trains on the start of a SKAB recording, and returns the gateway's scores for the rest."""
    training = readings[:SKAB_TRAINING_ROWS]
    series = {name: [np.array([reading.values[name] for reading in training])] for name in recordings.SKAB_SERIES}
    names, _left_out = detector.choose_series(series)
    healthy = rows_of(training, names)
    model = detector.fit(healthy)
    gateway.activate(device, detector.columns(names), model.to_onnx(), model.self_test(healthy.inputs))
    gateway.send(device, readings)
    score = gateway.scores(device, len(readings))[SKAB_TRAINING_ROWS:]
    expected = model.score(rows_of(readings, names).inputs)[-len(score) :]
    expect(np.allclose(score, expected, atol=1e-3), f"the gateway's scores for {device} differ from Python's")
    return score


def leaderboard(folder):
    devices, scores = recordings.skab(folder), {}
    for start in range(0, len(devices), MODELS_MAX):
        batch = list(devices)[start : start + MODELS_MAX]
        with tempfile.TemporaryDirectory() as directory:
            gateway = Gateway(directory, batch)
            with gateway.running():
                scores |= {device: score_recording(gateway, device, devices[device]) for device in batch}
    print_row("Recordings", "Rows", "F1", "False alarms", "Missed")
    for title, parities in ("Tuning half", [0]), ("Other half", [1]), ("All", [0, 1]):
        chosen = [device for device in devices if int(device[-1]) % 2 in parities]
        is_alarm = np.concatenate([scores[device] for device in chosen]) > ALARM_ABOVE
        is_faulty = np.concatenate([faults_of(devices[device][SKAB_TRAINING_ROWS:]) for device in chosen]) > 0
        f1 = 2 * (is_alarm & is_faulty).sum() / (is_alarm.sum() + is_faulty.sum())
        false, missed = is_alarm[~is_faulty].mean(), 1 - is_alarm[is_faulty].mean()
        print_row(title, f"{len(is_alarm):,}", f"{f1:.3f}", f"{false:.2%}", f"{missed:.2%}")


def mark_first_period(readings):
    """Returns the counts for one line of the table of false alerts, and whether version 2 was activated."""
    rows, fault = rows_of(readings, ["value"]), faults_of(readings)[detector.WINDOW - 1 :]
    start = max(detector.READINGS_MIN, int(0.15 * len(fault)))
    middle = (start + len(fault)) // 2
    first, second = slice(start, middle), slice(middle, None)

    def false_spans(score, period):
        alerts = detector.alerts(rows[period], score[period])
        spans = [(since <= rows.seconds) & (rows.seconds <= until) for _device, since, until in alerts]
        return [span for span in spans if not fault[span].any()]

    old = detector.fit(rows[:start]).score(rows.inputs)
    marks = false_spans(old, first)
    is_marked = np.any([np.zeros(len(fault), bool), *marks], axis=0)
    new = detector.fit(rows[:start], rows[is_marked]).score(rows.inputs)
    is_better, _reason = detector.compare(rows[first], is_marked[first], fault[first], old[first], new[first])
    active = new if is_better else old
    found = detector.found_faults(fault, old)
    lost = found - detector.found_faults(fault, active)
    before, after = len(false_spans(old, second)), len(false_spans(active, second))
    return [len(marks), before, after, len(set(fault[start:]) - {0}), len(found), len(lost)], is_better


def false_alerts(folder):
    print_row("Series", "Marked", "Next period, before", "After", "Faults", "Found", "Lost", "Version 2")
    halves = {"tuning": ["realAWSCloudwatch/*", "realAdExchange/*"], "judged": ["realKnownCause/*", "realTraffic/*"]}
    for half, patterns in halves.items():
        lines = []
        for device, readings in recordings.nab(folder, *patterns).items():
            counts, is_better = mark_first_period(readings)
            print_row(device, *counts, "active" if is_better else "not better")
            lines.append(counts)
        print_row(f"All {len(lines)} {half} series", *np.sum(lines, axis=0), "")


def restart(folder):
    """Scores the last 30% of each series with its range check: undisturbed, and after other traffic and a restart."""
    devices = recordings.nab(folder, "realKnownCause/ambient_*", "realTraffic/*")
    past, rest = {}, {}
    for device, readings in devices.items():
        cut = readings[0].time + 0.7 * (readings[-1].time - readings[0].time)
        past[device] = [reading for reading in readings if reading.time < cut]
        rest[device] = readings[len(past[device]) :]

    def report(gateway, run):
        counts = np.zeros(5, int)
        for device, readings in rest.items():
            gateway.send(f"{run}-{device}", readings)
            score = gateway.scores(f"{run}-{device}", len(devices[device]))[-len(readings) :]
            expect(np.isfinite(score[range_check.WINDOW :]).all(), f"readings of {device} have no score")
            fault = faults_of(readings)
            false_alarms = (score[fault == 0] > ALARM_ABOVE).sum()
            found = detector.found_faults(fault, score)
            counts += [len(score), np.isnan(score).sum(), fault.max(), len(found), false_alarms]
        print_row(run, *counts)
        return counts[-1]

    with tempfile.TemporaryDirectory() as directory:
        gateway = Gateway(directory, devices)
        with gateway.running():
            for device, readings in past.items():
                inputs = rows_of(readings, ["value"], range_check.WINDOW).inputs
                gateway.activate(device, range_check.COLUMNS, *range_check.fit(inputs))
                gateway.send(f"undisturbed-{device}", readings)
                gateway.send(f"restarted-{device}", readings)
            print_row("Run", "Readings", "Without a score", "Faults", "Found", "False alarms")
            undisturbed = report(gateway, "undisturbed")
            gateway.send("other", [other_reading() for _ in range(OTHER_TRAFFIC_BYTES // OTHER_EVENT_BYTES)])
        with gateway.running():
            for device, readings in past.items():
                gateway.wait_for_model(device, readings[: 2 * range_check.WINDOW])
            expect(report(gateway, "restarted") <= undisturbed, "the restart added false alarms")


if __name__ == "__main__":
    measurements = {"leaderboard": leaderboard, "false-alerts": false_alerts, "restart": restart}
    parser = argparse.ArgumentParser(prog="run.sh --measure")
    parser.add_argument("measurement", choices=measurements)
    parser.add_argument("folder", type=Path, help="a clone of SKAB for the leaderboard, and otherwise of NAB")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        measurements[options.measurement](options.folder)
    except ValueError as error:
        parser.error(str(error))
    except Stop as stop:
        sys.exit(f"anomaly: {stop.args[1]}")
