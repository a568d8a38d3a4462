"""Reads the example's data: SKAB's pump, series of the Numenta Anomaly Benchmark (NAB), or a simulation."""

import csv
import json
from dataclasses import dataclass
from datetime import datetime, timedelta

import numpy as np

SKAB_SERIES = ("vibration1", "vibration2", "current", "pressure", "temperature", "fluid_temperature", "voltage", "flow")


@dataclass
class Reading:
    time: datetime
    values: dict[str, float]
    is_faulty: bool


def skab(folder):
    """Returns each recording in a clone of github.com/waico/SKAB as one device."""
    devices = {}
    for path in sorted(folder.glob("data/*/[0-9]*.csv")):
        _header, *rows = csv.reader(path.read_text().splitlines(), delimiter=";")
        devices[f"pump-{path.parent.name}-{path.stem}"] = [
            Reading(datetime.fromisoformat(time), dict(zip(SKAB_SERIES, map(float, values))), float(anomaly) > 0)
            for time, *values, anomaly, _changepoint in rows
        ]
    if not devices:
        raise ValueError(f"{folder} has no data/valve1/0.csv; name a clone of github.com/waico/SKAB")
    return devices


def nab(folder, *patterns):
    """Returns each matching series in a clone of github.com/numenta/NAB as one device."""
    labels = folder / "labels/combined_windows.json"
    if not labels.exists():
        raise ValueError(f"{labels} does not exist; name a clone of github.com/numenta/NAB")
    windows = json.loads(labels.read_text())
    devices = {}
    for path in sorted(path for pattern in patterns for path in folder.glob(f"data/{pattern}.csv")):
        spans = [tuple(map(datetime.fromisoformat, span)) for span in windows[f"{path.parent.name}/{path.name}"]]
        _header, *rows = csv.reader(path.read_text().splitlines())
        rows = sorted((datetime.fromisoformat(time), float(value)) for time, value in rows)
        devices[f"sensor-{path.stem}"] = [
            Reading(time, {"value": value}, any(start <= time <= end for start, end in spans)) for time, value in rows
        ]
    return devices


def simulated():
    """Returns pumps whose fault is smaller than their noise. A window must win here, so this only tests the loop."""
    random, start, devices = np.random.default_rng(1), datetime(2026, 1, 1), {}
    for number in range(18):
        onset = random.integers(60, 180)
        devices[f"pump-{number}"] = readings = []
        for second in range(300):
            is_faulty = bool(onset <= second < onset + 100)
            current = round(random.normal(10 + 0.8 * is_faulty), 3)
            readings.append(Reading(start + timedelta(seconds=second), {"current": current}, is_faulty))
    return devices
