"""Loads real labeled series: CSV files of timestamp,value, and a JSON file of anomaly windows.

The format is that of the Numenta Anomaly Benchmark (labels/combined_windows.json). Windows are listed under each
file's name, with or without its directory.

A model sees one event at a time, so each event includes features of the past. They compare the value with the
previous week, hour and day, in units of the series' spread, and give the time of day. No feature looks ahead.

Each series is split by time. The old model trains on the first 40%, the new one on the first 70%, and the last 30%
is held out. Each window is sent as a separate report when it ends.
"""

import bisect
import csv
import json
import math
from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import zip_longest
from pathlib import Path
from typing import Any

import numpy as np

from worth import Each

Event = dict[str, Any]

FIELDS = ("level", "hour_mean", "hour_spread", "step", "day_before", "morning", "evening")
PARTS = {"bench": (0.0, 0.4), "fleet": (0.4, 0.7), "heldout": (0.7, 1.0)}
LABELS = ("anomaly_windows.json", "combined_windows.json")
WEEK, DAY, HOUR = (timedelta(days=7), timedelta(days=1), timedelta(hours=1))
HISTORY_MIN = 12  # readings used only as history, before the first one is sent


class Line:
    """One series, with its readings and anomaly windows."""

    def __init__(self, number: int, path: Path, windows: list[tuple[datetime, datetime]]) -> None:
        self.name, self.windows = f"{number}-{path.stem}"[:64], windows
        with path.open(newline="") as file:
            table = csv.DictReader(file)
            if not {"timestamp", "value"} <= set(table.fieldnames or ()):
                raise ValueError(f"{path}: the header must be timestamp,value")
            rows = [(datetime.fromisoformat(row["timestamp"]), float(row["value"])) for row in table]
        rows.sort()
        if len(rows) < 10 * HISTORY_MIN:
            raise ValueError(f"{path}: too few readings ({len(rows)}); use a longer series")
        self.times = [time for time, _ in rows]
        self.values = np.array([value for _, value in rows])

    def at(self, share: float) -> datetime:
        """Returns the time at this fraction of the series' duration."""
        return (
            self.times[0]
            + share * (self.times[-1] - self.times[0])
            + (timedelta(seconds=1) if share == 1 else timedelta())
        )

    def reading(self, n: int) -> dict[str, float]:
        """Returns the features of reading n, without using later readings."""
        time, value = self.times[n], self.values[n]
        week = self.values[min(bisect.bisect_left(self.times, time - WEEK), n - HISTORY_MIN) : n]
        hour = self.values[bisect.bisect_left(self.times, time - HOUR) : n + 1]
        low, middle, high = np.percentile(week, [25, 50, 75])
        spread = max(high - low, 0.05 * abs(middle), 1e-6)
        before = self.values[min(bisect.bisect_left(self.times, time - DAY), n)]
        turn = 2 * math.pi * (time.hour + time.minute / 60) / 24
        fields = {
            "level": (value - middle) / spread,
            "hour_mean": (hour.mean() - middle) / spread,
            "hour_spread": hour.std() / spread,
            "step": (value - self.values[n - 1]) / spread,
            "day_before": (value - before) / spread,
            "morning": math.sin(turn),
            "evening": math.cos(turn),
        }
        # Clip outliers at ten times the spread.
        return {name: round(float(np.clip(v, -10, 10)), 4) for name, v in fields.items()}


class Series:
    """The data source for real series."""

    fields = FIELDS
    unit = "series"
    each: Each = "fault"  # windows are wide, and most of a window looks like any other time
    trial = "fleet"
    # Alarm rates on real series are unknown, so the gates check only for scoring errors.
    gates = {"shadow": ("--gate-errors", "1%"), "active": ("--gate-errors", "1%")}
    judged = False  # real data has no target

    def __init__(self, files: list[Path], labels: Path | None) -> None:
        for path in files:
            if not path.is_file():
                raise ValueError(f"{path} is not a file")
        labels = labels or next((found for name in LABELS if (found := files[0].parent / name).exists()), None)
        if labels is None:
            raise ValueError(f"no {' or '.join(LABELS)} next to {files[0]}; pass --labels FILE")
        windows = {name.rpartition("/")[2]: spans for name, spans in json.loads(labels.read_text()).items()}
        self.lines = []
        for number, path in enumerate(files):
            if path.name not in windows:
                raise ValueError(f"{labels} has no entry for {path.name}")
            spans = [(datetime.fromisoformat(begin), datetime.fromisoformat(end)) for begin, end in windows[path.name]]
            self.lines.append(Line(number, path, spans))

    def tell(self, name: str) -> str:
        """Describes a phase for the progress output."""
        if name not in PARTS:
            return ""
        begin, end = PARTS[name]
        what = {
            "bench": "training data for version 1",
            "fleet": "collected later; version 1 scores",
            "heldout": "held out; both versions score",
        }
        return f"{len(self.lines)} series, {100 * begin:.0f} to {100 * end:.0f} % of each: {what[name]}"

    def events(self, name: str) -> Iterator[Event]:
        """Yields the events of a phase, alternating between the series."""
        for events in zip_longest(*(of_line(line, name) for line in self.lines)):
            yield from (event for event in events if event)


def of_line(line: Line, name: str) -> Iterator[Event]:
    """Yields one series' readings in a phase, and reports for the windows that end in it."""
    begin, end = (line.at(share) for share in PARTS[name])
    for n, time in enumerate(line.times):
        if begin <= time < end and n >= HISTORY_MIN:
            yield event(name, "telemetry", line, n, time, line.reading(n))
    for n, (since, until) in enumerate(line.windows):
        if begin <= until < end or (name == "heldout" and until >= end):
            # The benchmark's windows include their end time.
            data = {"from": stamp(since), "to": stamp(until + timedelta(seconds=1)), "fault": "anomaly"}
            yield event(name, "report", line, n, until, data)


def stamp(time: datetime) -> str:
    """Formats an event time, without converting time zones."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ")


def event(stretch: str, kind: str, line: Line, n: int, time: datetime, data: dict[str, Any]) -> Event:
    """Builds a CloudEvent. Its ID uses the index, because timestamps can repeat when clocks are set back."""
    return {
        "specversion": "1.0",
        "id": f"{stretch}-{kind}-{n}",
        "source": f"urn:series:{line.name}",
        "type": f"machine.{kind}",
        "subject": line.name,
        "time": stamp(time),
        "data": data,
    }
