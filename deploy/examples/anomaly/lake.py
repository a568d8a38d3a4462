"""Reads the cloud's "files" sink: telemetry with the gateways' scores, and fault reports.

A reading is faulty if a report covers its machine and its time. Reports are separate events that arrive later.
"""

import contextlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet

TELEMETRY, REPORT = "machine.telemetry", "machine.report"
IDENTITY = ["gateway", "run", "seq", "position"]
COLUMNS = [*IDENTITY, "id", "source", "type", "subject", "time", "extensions", "data"]
ATTEMPTS_MAX = 20


@dataclass
class Scored:
    """The version (0 if none) and score (NaN if none) of each reading, from the active or the shadow model."""

    version: np.ndarray
    score: np.ndarray


@dataclass
class Readings:
    """Telemetry, one row per reading."""

    machines: np.ndarray
    times: np.ndarray  # seconds since 1970
    rows: np.ndarray  # 32-bit floats, a column for each field
    faults: np.ndarray  # index of the report that covers the reading, or -1
    active: Scored
    shadow: Scored
    gateways: list[str] = field(default_factory=list)

    @property
    def faulty(self) -> np.ndarray:
        """Returns, for each reading, whether a report covers it."""
        return self.faults >= 0


def stored(directory: Path) -> Iterator[dict[str, Any]]:
    """Yields the events in a lane's Parquet files. Those of the open log are not there yet."""
    # The result of a merge lies beside its inputs for a moment.
    rows = {tuple(row[name] for name in IDENTITY): row for table in tables(directory) for row in table.to_pylist()}
    for row in rows.values():
        texts = {name: json.loads(row[name]) for name in ("data", "extensions") if row[name] is not None}
        yield row | texts | {"time": row["time"].isoformat(timespec="milliseconds").replace("+00:00", "Z")}


def tables(directory: Path) -> list[pyarrow.Table]:
    """Reads the Parquet files of a lane, and starts again if the cloud has merged some meanwhile."""
    for _ in range(ATTEMPTS_MAX):
        paths = sorted(directory.glob("date=*/*.parquet"))
        with contextlib.suppress(FileNotFoundError):
            found = [pyarrow.parquet.ParquetFile(path).read(COLUMNS) for path in paths]
            if paths == sorted(directory.glob("date=*/*.parquet")):
                return found
    raise TimeoutError(f"the files in {directory} keep changing")


def once(events: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Removes duplicates, which occur when a machine resends an event after the deduplication window.

    The key includes the time, because a machine may restart its IDs at 1.
    """
    seen: set[tuple[str, str, str]] = set()
    for event in events:
        name = (event["source"], event["id"], event["time"])
        if name not in seen:
            seen.add(name)
            yield event


def seconds(time: str) -> float:
    """Converts an event's time to seconds since 1970."""
    return datetime.fromisoformat(time.replace("Z", "+00:00")).timestamp()


def marked(reports: Iterable[dict[str, Any]], machines: np.ndarray, times: np.ndarray) -> np.ndarray:
    """Returns the index of the report that covers each reading, or -1."""
    faults = np.full(len(machines), -1)
    of_machine = {machine: np.flatnonzero(machines == machine) for machine in set(machines)}
    for number, report in enumerate(reports):
        mine = of_machine.get(report["subject"], np.zeros(0, int))
        begin, end = seconds(report["data"]["from"]), seconds(report["data"]["to"])
        faults[mine[(times[mine] >= begin) & (times[mine] < end)]] = number
    return faults


def readings(events: Iterable[dict[str, Any]], fields: list[str], begins: str = "") -> Readings:
    """Collects and labels the telemetry that has all `fields` and whose ID starts with `begins`."""
    telemetry, reports = [], []
    for event in events:
        if event["type"] == REPORT:
            reports.append(event)
        elif event["type"] == TELEMETRY and event["id"].startswith(begins) and all(f in event["data"] for f in fields):
            telemetry.append(event)
    # Gateways deliver concurrently, so sort to make training reproducible.
    telemetry.sort(key=lambda event: (event["subject"], event["time"], event["id"]))
    machines = np.array([event["subject"] for event in telemetry], dtype=object)
    times = np.array([seconds(event["time"]) for event in telemetry])
    rows = np.array([[event["data"][f] for f in fields] for event in telemetry], np.float32).reshape(-1, len(fields))
    gateways = [event.get("gateway", "") for event in telemetry]
    return Readings(
        machines,
        times,
        rows,
        marked(reports, machines, times),
        scored(telemetry, "tg"),
        scored(telemetry, "tgshadow"),
        gateways,
    )


def scored(telemetry: list[dict[str, Any]], prefix: str) -> Scored:
    """Reads the attributes that gateways added: <prefix>model is name@version, <prefix>score is a number."""
    extensions = [event.get("extensions") or {} for event in telemetry]
    version = [int(e.get(f"{prefix}model", "@0").rpartition("@")[2]) for e in extensions]
    score = [float(e.get(f"{prefix}score", "nan")) for e in extensions]
    return Scored(np.array(version, int), np.array(score))
